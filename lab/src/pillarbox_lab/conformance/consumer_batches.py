"""Conformance tests for batches: events share a transaction. If the transaction fails, each event is retried alone.

Handlers write one row per event with `write_effect`. `harness.notes()` returns the texts of the committed rows.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress

import pytest
from sqlalchemy import Engine, insert, text
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox_lab.conformance.consumer_harness import (
    WAIT,
    BrokerUnderTest,
    ConsumerHarness,
    Crash,
    Thing,
    crash_at,
    effect,
    write_effect,
)


class BatchDeliveryConformance:
    """Batch tests that depend on the broker. Requires the `under_test` and `database` fixtures."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    def test_batch_handler_receives_many_events_in_one_transaction(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(batch=50)
        sizes = list[int]()

        @consumer.on_batch("thing.happened")
        def handle(events: list[Received[Thing]], session: Session) -> None:
            sizes.append(len(events))
            rows = [{"event_id": event.id, "note": str(event.payload.n)} for event in events]
            session.execute(insert(effect), rows)

        harness.send(*[harness.message(n, key=f"k{n % 7}") for n in range(100)])
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 100, WAIT)

        harness.assert_all_acknowledged(consumer)
        assert sum(sizes) == harness.inbox_count(consumer) == consumer.stats.applied == 100
        assert 10 < max(sizes) <= 50
        for key_number in range(7):
            applied = [int(note) for note in harness.notes() if int(note) % 7 == key_number]
            assert applied == list(range(key_number, 100, 7))

    @pytest.mark.parametrize("point", ["consumer.after-handler", "consumer.after-commit"])
    def test_batch_is_applied_atomically_and_once_despite_a_crash(self, harness: ConsumerHarness, point: str) -> None:
        consumer = harness.recording_consumer(batch=10)
        harness.send(*[harness.message(n) for n in range(5)])
        with crash_at(point), pytest.raises(Crash), consumer.start() as running:
            running.wait_until(lambda: False, WAIT)
        assert len(harness.effects()) == harness.inbox_count(consumer)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 5, WAIT)

        harness.assert_all_acknowledged(consumer)
        assert sorted(harness.notes()) == [str(n) for n in range(5)]


class BatchConformance(BatchDeliveryConformance):
    """Adds the batch tests that depend on neither the broker nor the database."""

    def test_single_event_handlers_share_the_transaction_of_their_batch(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(batch=20)
        transactions = set[object]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            transactions.add(session.connection().get_transaction())
            write_effect(session, event.id, str(event.payload.n))

        harness.send(*[harness.message(n) for n in range(20)])
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 20, WAIT)

        assert harness.notes() == [str(n) for n in range(20)]
        assert len(transactions) < 20

    def test_failing_event_fails_its_batch_once_and_is_then_retried_individually(
        self, harness: ConsumerHarness
    ) -> None:
        consumer = harness.consumer(batch=20, workers=1)
        calls = Counter[int]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            calls[event.payload.n] += 1
            write_effect(session, event.id, str(event.payload.n))
            if event.payload.n == 5:
                raise ValueError("never")  # This event fails on every attempt.

        harness.send(*[harness.message(n, key=f"k{n}") for n in range(10)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 10)

        harness.assert_all_acknowledged(consumer)
        assert sorted(harness.notes()) == [str(n) for n in range(10) if n != 5]
        (dead,) = harness.dead_letters(consumer)
        assert dead.attempts == 3
        assert harness.inbox_count(consumer) == consumer.stats.applied == 9
        assert consumer.stats.batches_split <= 1
        # Event 5 is attempted three times alone. If it first failed in a batch, the handler was called once more.
        assert calls.pop(5) == 3 + consumer.stats.batches_split
        assert max(calls.values()) <= 1 + consumer.stats.batches_split

    def test_later_events_of_a_key_wait_for_a_failing_event(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(batch=20)
        failures = list[int]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, f"{event.key} {event.payload.n}")
            if event.payload.n == 3 and len(failures) < 2:
                failures.append(event.payload.n)
                raise ConnectionError("twice")

        harness.send(*[harness.message(n, key="odd" if n % 2 else "even") for n in range(10)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 10)

        by_key = defaultdict[str, list[str]](list)
        for note in harness.notes():
            by_key[note.split()[0]].append(note.split()[1])
        assert by_key == {"even": list("02468"), "odd": list("13579")}

    def test_duplicates_are_detected_within_a_batch_and_across_batches(self, harness: ConsumerHarness) -> None:
        consumer = harness.recording_consumer(batch=10)
        repeated = harness.message(1)
        harness.send(repeated, harness.message(2), repeated, harness.message(3), *[repeated] * 97)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 101, WAIT)
        harness.assert_all_acknowledged(consumer)
        assert sorted(harness.notes()) == ["1", "2", "3"]
        assert (consumer.stats.applied, consumer.stats.duplicates) == (3, 98)

    def test_events_of_one_key_and_different_types_are_handled_in_order(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(batch=50)

        def write(events: Sequence[Received[Thing]], session: Session) -> None:
            for event in events:
                write_effect(session, event.id, f"{event.key} {event.payload.n}")

        @consumer.on_batch("thing.happened")
        def happened(events: list[Received[Thing]], session: Session) -> None:
            write(events, session)

        @consumer.on_batch("thing.ended")
        def ended(session: Session, events: Sequence[Received[Thing]]) -> None:
            write(events, session)

        kinds = ["thing.happened", "thing.ended"]
        harness.send(*[harness.message(n, key=f"k{n % 3}", event_type=kinds[n // 5 % 2]) for n in range(40)])
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 40, WAIT)

        for key_number in range(3):
            assert [int(note[3:]) for note in harness.notes() if note.startswith(f"k{key_number}")] == list(
                range(key_number, 40, 3)
            )

    def test_undecodable_message_does_not_fail_its_batch(self, harness: ConsumerHarness) -> None:
        consumer = harness.recording_consumer(batch=10)
        consumer.ignore("other")
        undecodable = harness.message(payload=b"{", key="another")  # It holds its own key.
        harness.send(harness.message(1), undecodable, harness.message(event_type="other"), harness.message(4))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 4, WAIT)

        assert sorted(harness.notes()) == ["1", "4"]
        assert (consumer.stats.dead, consumer.stats.unhandled, consumer.stats.batches_split) == (1, 1, 0)


class BatchTransactionConformance:
    """Batch tests that depend on the database. Requires the `under_test` and `database` fixtures."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    def test_failing_event_is_rolled_back_and_the_rest_of_its_batch_is_applied(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(batch=20)

        @consumer.on_batch("thing.happened")
        def handle(events: list[Received[Thing]], session: Session) -> None:
            for event in events:
                write_effect(session, event.id, str(event.payload.n))

            if any(event.payload.n == 3 for event in events):
                raise ValueError("never")  # This event fails on every attempt.

        repeated = harness.message(0)
        harness.send(repeated, *[harness.message(n, key=f"k{n}") for n in range(1, 8)], repeated)
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 9)

        assert sorted(harness.notes()) == list("0124567")
        assert (harness.inbox_count(consumer), consumer.stats.dead, consumer.stats.duplicates) == (7, 1, 1)

    @pytest.mark.parametrize("ending", ["rollback", "close"])
    def test_only_the_event_whose_handler_ends_the_batch_transaction_is_dead_lettered(
        self, harness: ConsumerHarness, ending: str
    ) -> None:
        consumer = harness.consumer(batch=20)

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            if event.payload.n == 2:
                getattr(session, ending)()

        harness.send(*[harness.message(n, key=f"k{n}") for n in range(5)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 5)

        (dead,) = harness.dead_letters(consumer)
        assert "HandlerEndedTransactionError: [PB-043]" in dead.error
        assert sorted(harness.notes()) == list("0134")
        assert harness.inbox_count(consumer) == 4

    def test_database_error_swallowed_by_a_handler_in_a_batch_loses_no_event(self, harness: ConsumerHarness) -> None:
        """After a failed statement, PostgreSQL aborts the transaction and silently turns COMMIT into a rollback."""
        consumer = harness.consumer(batch=20)

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            if event.payload.n == 2:
                with suppress(SQLAlchemyError):
                    session.execute(text("SELECT nothing FROM no_such_table"))

        harness.send(*[harness.message(n, key=f"k{n}") for n in range(5)])
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 5)

        # If the database aborts the transaction, event 2 becomes a dead letter. Otherwise all events are applied.
        assert (consumer.stats.applied, consumer.stats.dead) in {(5, 0), (4, 1)}
        assert len(harness.effects()) == harness.inbox_count(consumer) == consumer.stats.applied
