"""Failed events that wait at the broker: their key goes on, they come again to this consumer with their attempts."""

from __future__ import annotations

import pytest
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox.brokers import dead_letters
from pillarbox.consumer import Received
from pillarbox.retry import RetryPolicy
from pillarbox_lab.conformance.consumer_harness import WAIT, BrokerUnderTest, ConsumerHarness, Thing, write_effect

SHORT = RetryPolicy(base=0.5, cap=0.5, max_attempts=3, jitter=False)
LONG = RetryPolicy(base=3.0, cap=3.0, max_attempts=3, jitter=False)  # longer than a stop takes


class RetryInBrokerConformance:
    """Needs the fixtures of :class:`~.consumer.ConsumerConformance`."""

    @pytest.fixture
    def harness(self, under_test: BrokerUnderTest, database: Engine) -> ConsumerHarness:
        """The broker, the database and a source of this test's own."""
        return ConsumerHarness(under_test, database)

    @pytest.mark.parametrize("batch", [1, 10])
    def test_a_failed_event_comes_again_as_it_was_and_its_key_does_not_wait(
        self, harness: ConsumerHarness, batch: int
    ) -> None:
        consumer, seen = harness.consumer(retry=SHORT, retry_mode="non_blocking", batch=batch), list[Received[Thing]]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            if event.payload.n == 1:
                seen.append(event)
            write_effect(session, event.id, str(event.payload.n))
            if event.payload.n == 1 and len(seen) <= 1 + consumer.stats.batches_split:
                raise ConnectionError("once")

        message = harness.message(1, headers='{"trace":"t-1"}', key="k")
        harness.send(message, *[harness.message(n, key="k") for n in (2, 3)])
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 4, WAIT)
        harness.assert_all_acknowledged(consumer)
        assert harness.notes() == ["2", "3", "1"]
        again = seen[-1]
        assert (again.id, again.key, again.source) == (message.event_id, "k", harness.source)
        assert (again.payload, again.headers["trace"]) == (Thing(1), "t-1")
        assert (consumer.stats.received, consumer.stats.retried, consumer.stats.applied) == (4, 1, 3)

    def test_attempts_are_counted_across_returns_and_the_dead_letter_tells_all(self, harness: ConsumerHarness) -> None:
        consumer, tries = harness.consumer(retry=SHORT, retry_mode="non_blocking"), list[int]()

        @consumer.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            tries.append(1)
            raise ConnectionError("never")

        message = harness.message(1)
        harness.send(message)
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged == 3, WAIT)
        harness.assert_all_acknowledged(consumer)
        (dead,) = harness.dead(consumer)
        assert (dead.headers["id"], dead.headers[dead_letters.ATTEMPTS], len(tries)) == (message.event_id, "3", 3)
        assert dead.headers[dead_letters.SOURCE] == harness.source
        assert (consumer.stats.retried, consumer.stats.dead) == (2, 1)

    def test_what_waits_at_the_broker_outlives_the_consumer(self, harness: ConsumerHarness) -> None:
        name, message = harness.consumer_of_things().name, harness.message(1)
        first = harness.consumer(name, retry=LONG, retry_mode="non_blocking")

        @first.on("thing.happened")
        def handle(event: Received[Thing], session: Session) -> None:
            raise ConnectionError("not here")

        harness.send(message)
        with first.start() as running:
            running.wait_until(lambda: first.stats.retried == 1, WAIT)
        second = harness.consumer_of_things(name, retry=SHORT, retry_mode="non_blocking")
        with second.start() as running:
            running.wait_until(lambda: second.stats.acknowledged == 1, WAIT)
        assert harness.effects() == [message.event_id]
