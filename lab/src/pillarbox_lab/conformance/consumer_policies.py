"""Conformance tests for `FailurePolicy`: handler errors, malformed messages and unknown event types.

Handlers write one row per event with `write_effect`. `harness.notes()` returns the texts of the committed rows.
The harness allows three attempts per event by default.
"""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox.consumer import Consumer, Received
from pillarbox.errors import DeserializationError, UnknownEventTypeError
from pillarbox.retry import RetryPolicy
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness, Thing, write_effect


class NoSuchOrder(LookupError):
    """An error that a retry cannot fix."""


class ObsoleteOrder(NoSuchOrder):
    """An error whose event should be dropped instead of dead-lettered."""


class PolicyConformance:
    """Failure policy tests. Requires the `under_test` and `database` fixtures."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        return ConsumerHarness(under_test, database)

    def test_most_specific_exception_type_selects_the_action(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer(on_error={LookupError: "retry", NoSuchOrder: "dead_letter", ObsoleteOrder: "drop"})
        errors = {1: KeyError("x"), 2: NoSuchOrder("y"), 3: ObsoleteOrder("z"), 4: ValueError("w")}

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, str(event.payload.n))
            if event.payload.n in errors:
                raise errors[event.payload.n]

        sent = [harness.message(n, key=f"k{n}") for n in range(6)]
        harness.send(*sent)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 6, WAIT)
        harness.assert_all_acknowledged(consumer)
        assert sorted(harness.notes()) == ["0", "5"]
        assert harness.inbox_count(consumer) == 2
        attempts = {
            letter.headers["id"]: letter.headers[dead_letters.ATTEMPTS]
            for letter in harness.dead_letters(consumer, at_least=3)
        }
        assert attempts == {sent[1].event_id: "3", sent[2].event_id: "1", sent[4].event_id: "3"}
        assert (consumer.stats.dropped, consumer.stats.dead, consumer.stats.retried) == (1, 3, 4)

    def test_attempts_are_counted_across_restarts_and_reset_by_a_replay(self, harness: ConsumerHarness) -> None:
        calls: list[str] = []

        def make_consumer() -> Consumer:
            consumer = harness.consumer("fails", retry=RetryPolicy(base=0.3, cap=0.3, max_attempts=4, jitter=False))

            @consumer.on("thing.happened")
            def handle(event: Received[Thing]) -> None:
                calls.append(event.id)
                if len(calls) < 8:
                    raise ValueError("not yet")

            return consumer

        harness.send(harness.message())
        for restart in range(2):
            with make_consumer().start() as running:
                running.wait_until(lambda earlier_calls=restart: len(calls) > earlier_calls, WAIT)  # type: ignore[misc]
        last = make_consumer()
        with last.start() as running:
            running.wait_until(lambda: last.stats.dead == 1, WAIT)
            assert len(calls) == 4
            with open_dead_letters(harness.under_test.broker, "fails", harness.source) as queue:
                recorded_attempts: list[str] = []
                request = ReplayRequest("ann", "fixed", datetime.now(UTC))
                replay(
                    queue, DeadLetterFilter(), request, on_message=lambda dead: recorded_attempts.append(dead.attempts)
                )
            assert recorded_attempts == ["4"]
            running.wait_until(lambda: last.stats.applied == 1, WAIT)
        assert len(calls) == 8

    def test_skip_policy_skips_malformed_messages_but_dead_letters_a_payload_of_the_wrong_type(
        self, harness: ConsumerHarness
    ) -> None:
        consumer = harness.recording_consumer(on_malformed="skip")
        harness.under_test.send_raw(harness.source, b"\x00\xffhello")
        harness.send(
            harness.message(payload=b"{"),
            harness.message(content_type="text/csv"),
            harness.message(payload=b'{"n":"many"}'),
            harness.message(7),
        )
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 5, WAIT)
        harness.assert_all_acknowledged(consumer)
        (dead,) = harness.dead_letters(consumer)
        assert dead.body == b'{"n":"many"}'
        assert (consumer.stats.skipped, consumer.stats.dead, harness.notes()) == (3, 1, ["7"])

    @pytest.mark.parametrize("workers", [1, 2])
    def test_raise_policy_stops_the_consumer_at_a_malformed_message_without_acknowledging_it(
        self, harness: ConsumerHarness, workers: int
    ) -> None:
        harness.under_test.send_raw(harness.source, b"hello")
        consumer = harness.recording_consumer("strict", on_malformed="raise", workers=workers)
        with pytest.raises(DeserializationError, match="PB-016"), consumer.start() as running:
            running.wait_until(lambda: False, WAIT)  # The wait ends by raising the consumer's error.
        assert consumer.stats.acknowledged == 0
        # Both consumers are named "strict", so the second receives the message that the first did not acknowledge.
        lenient = harness.recording_consumer("strict", on_malformed="skip")
        with lenient.start() as running:
            running.wait_until(lambda: lenient.stats.skipped == lenient.stats.acknowledged == 1, WAIT)

    def test_unknown_event_type_is_dead_lettered_by_default(self, harness: ConsumerHarness) -> None:
        consumer = harness.recording_consumer()
        harness.send(harness.message(event_type="something.else"), harness.message(2))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 2, WAIT)
        (dead,) = harness.dead_letters(consumer)
        assert "PB-048" in dead.headers[dead_letters.REASON]
        assert (consumer.stats.unhandled, consumer.stats.dead, harness.notes()) == (0, 1, ["2"])

    def test_raise_policy_stops_the_consumer_at_an_unknown_event_type_without_acknowledging_it(
        self, harness: ConsumerHarness
    ) -> None:
        harness.send(harness.message(event_type="something.else"))
        consumer = harness.recording_consumer("strict", on_unknown_type="raise")
        with pytest.raises(UnknownEventTypeError, match=r"PB-048.*something\.else"), consumer.start() as running:
            running.wait_until(lambda: False, WAIT)  # The wait ends by raising the consumer's error.
        upgraded = Consumer(
            "strict", database=harness.database, broker=harness.under_test.broker, sources=[harness.source]
        )

        @upgraded.on("something.else")
        def handle(event: Received[Thing], session: Session) -> None:
            write_effect(session, event.id, "handled after the upgrade")

        with upgraded.start() as running:
            running.wait_until(lambda: upgraded.stats.acknowledged == 1, WAIT)
        assert harness.notes() == ["handled after the upgrade"]
