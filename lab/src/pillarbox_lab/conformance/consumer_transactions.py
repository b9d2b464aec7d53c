"""Conformance tests for committing the inbox record and a handler's rows (its *effects*) in one transaction."""

from __future__ import annotations

from contextlib import suppress

import pytest
from sqlalchemy import Connection, Engine, insert, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import (
    WAIT,
    BrokerUnderTest,
    ConsumerHarness,
    Thing,
    unique_names,
    write_effect,
)


class TransactionConformance:
    """Consumer tests that depend on the database. Requires the `under_test` and `database` fixtures."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    def test_failing_handler_is_rolled_back_and_retried(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()
        inbox_counts = list[int]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            inbox_counts.append(harness.inbox_count(consumer))
            write_effect(session, event.id)
            if len(inbox_counts) < 3:
                raise ValueError("not yet")

        message = harness.message()
        harness.send(message)
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 1)

        assert inbox_counts == [0, 0, 0]
        assert (consumer.stats.retried, consumer.stats.applied) == (2, 1)
        assert harness.effects() == [message.event_id]

    def test_database_error_swallowed_by_a_handler_loses_no_event(self, harness: ConsumerHarness) -> None:
        """After a failed statement, PostgreSQL aborts the transaction and silently turns COMMIT into a rollback."""
        consumer = harness.consumer()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id)
            with suppress(SQLAlchemyError):
                session.execute(text("SELECT nothing FROM no_such_table"))

        harness.send(harness.message())
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 1)

        # The event becomes a dead letter if the database aborts the transaction. Otherwise, it is applied.
        assert (consumer.stats.applied, consumer.stats.dead) in {(1, 0), (0, 1)}
        assert len(harness.effects()) == harness.inbox_count(consumer) == consumer.stats.applied

    def test_failed_statement_in_a_savepoint_does_not_fail_the_event(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id)
            with suppress(SQLAlchemyError), session.begin_nested():
                session.execute(text("SELECT nothing FROM no_such_table"))

        harness.send(harness.message())
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)

        assert len(harness.effects()) == harness.inbox_count(consumer) == consumer.stats.applied == 1

    def test_handlers_of_one_type_share_one_inbox_record_and_one_transaction(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()
        attempts = list[int]()

        @consumer.on("thing.happened")
        def first(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, "first")

        @consumer.on("thing.happened")
        def second(connection: Connection, event: Received[Thing]) -> None:
            attempts.append(1)
            if len(attempts) == 1:
                raise ValueError("the first handler's row must be rolled back too")
            connection.execute(insert(unique_names).values(name="second"))

        harness.send(harness.message())
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 1)

        assert harness.notes() == ["first"]
        assert harness.inbox_count(consumer) == 1

    def test_unique_violation_in_a_handler_is_a_failure_and_not_a_duplicate(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id)
            session.execute(insert(unique_names).values(name="the same"))

        first = harness.message(1)
        second = harness.message(2)
        harness.send(first, second)
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 2)

        (dead,) = harness.dead_letters(consumer)
        assert "IntegrityError" in dead.error
        assert len(harness.effects()) == harness.inbox_count(consumer) == 1
        assert {*harness.effects(), dead.event_id} == {first.event_id, second.event_id}
        assert consumer.stats.duplicates == 0

    @pytest.mark.parametrize(
        "ending", ["rollback", "close", "connection begin", "swallowed connection begin", "connection rollback"]
    )
    def test_event_is_dead_lettered_if_its_handler_ends_the_transaction(
        self, harness: ConsumerHarness, ending: str
    ) -> None:
        consumer = harness.consumer()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id)
            try:
                session_or_connection = session.connection() if "connection" in ending else session
                getattr(session_or_connection, ending.split()[-1])()  # calls begin(), rollback() or close()
            except Exception:  # simulates a handler that catches every error
                if "swallowed" not in ending:
                    raise

        harness.send(harness.message())
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 1)

        (dead,) = harness.dead_letters(consumer)
        assert "HandlerEndedTransactionError: [PB-043]" in dead.error
        assert harness.effects() == []
        assert harness.inbox_count(consumer) == 0

    def test_handler_can_release_and_roll_back_savepoints(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, "kept")
            with session.begin_nested():
                write_effect(session, event.id, "released")
            savepoint = session.begin_nested()
            write_effect(session, event.id, "undone")
            savepoint.rollback()

        harness.send(harness.message())
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 1, WAIT)

        assert harness.notes() == ["kept", "released"]
        assert consumer.stats.applied == 1
