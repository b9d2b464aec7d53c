"""Conformance tests for `FailurePolicy`: handler errors, malformed messages and unknown event types.

Handlers write one row per event with `write_effect`. `harness.notes()` returns the texts of the committed rows.
The harness allows three attempts per event by default.
"""

from __future__ import annotations

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.errors import DeserializationError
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
            harness.wait_until_finished(running, consumer, 6)

        harness.assert_all_acknowledged(consumer)
        assert sorted(harness.notes()) == ["0", "5"]
        assert harness.inbox_count(consumer) == 2
        attempts = {letter.event_id: letter.attempts for letter in harness.dead_letters(consumer)}
        assert attempts == {sent[1].event_id: 3, sent[2].event_id: 1, sent[4].event_id: 3}
        assert (consumer.stats.dropped, consumer.stats.dead, consumer.stats.retried) == (1, 3, 4)

    def test_replay_gives_a_dead_letter_a_new_set_of_attempts(self, harness: ConsumerHarness) -> None:
        consumer = harness.consumer()
        message = harness.message()
        attempts = list[int]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing]) -> None:
            attempts.append(event.attempt)
            if len(attempts) < 6:
                raise ValueError("not yet")

        harness.send(message)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.dead == 1, WAIT)
            harness.act(consumer, "replay", message.event_id)
            running.wait_until(lambda: consumer.stats.applied == 1, WAIT)

        assert attempts == [1, 2, 3, 1, 2, 3]

    def test_drop_policy_drops_malformed_messages_but_dead_letters_a_payload_of_the_wrong_type(
        self, harness: ConsumerHarness
    ) -> None:
        consumer = harness.recording_consumer(on_malformed="drop")
        harness.under_test.send_raw(harness.source, b"\x00\xffhello")
        harness.send(
            harness.message(payload=b"{"),
            harness.message(content_type="text/csv"),
            harness.message(payload=b'{"n":"many"}', key="other"),
            harness.message(7),
        )
        with consumer.start() as running:
            harness.wait_until_finished(running, consumer, 5)

        harness.assert_all_acknowledged(consumer)
        (dead,) = harness.dead_letters(consumer)
        assert (dead.payload, dead.attempts) == (b'{"n":"many"}', 3)  # It is retried, because a release may fix it.
        assert (consumer.stats.dropped, consumer.stats.dead, harness.notes()) == (3, 1, ["7"])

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
        lenient = harness.recording_consumer("strict", on_malformed="drop")
        with lenient.start() as running:
            running.wait_until(lambda: lenient.stats.dropped == lenient.stats.acknowledged == 1, WAIT)
