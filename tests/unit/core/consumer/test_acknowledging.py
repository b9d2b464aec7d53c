"""When the polling thread acknowledges finished messages."""

from collections.abc import Sequence

import pytest

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.scheduling.jobs import Done
from pillarbox.core.consumer.threads.polling import EMPTY_POLL_ACK_DELAY_SECONDS, MAX_ACK_DELAY_SECONDS, Acknowledger
from tests.support.consumer.queue_harness import QueueHarness


class AckHarness(QueueHarness):
    """A queue with some messages. It also acts as their source."""

    def __init__(self, messages: int) -> None:
        super().__init__(capacity=8)
        self.acknowledged: list[object] = []
        self.acknowledger = Acknowledger("stock", self.queue, self.stats, self.clock.monotonic)
        self.clock.advance(100)
        self.put(*[None] * messages)

    def acknowledge(self, messages: Sequence[IncomingMessage]) -> None:
        self.acknowledged += [message.position for message in messages]

    def finish_one(self, *, broker_may_wait: bool = False) -> int:
        """Finish the next message, and return how many messages have been acknowledged."""
        self.settle(Done())
        self.acknowledger.acknowledge_if_due(self, broker_may_wait=broker_may_wait)
        return len(self.acknowledged)


def test_half_of_the_buffer_is_acknowledged_at_a_time() -> None:
    harness = AckHarness(messages=8)
    assert [harness.finish_one() for _ in range(8)] == [0, 0, 0, 4, 4, 4, 4, 8]
    assert harness.stats.acknowledged == 8


@pytest.mark.parametrize(
    ("broker_may_wait", "max_delay"), [(False, MAX_ACK_DELAY_SECONDS), (True, EMPTY_POLL_ACK_DELAY_SECONDS)]
)
def test_later_messages_do_not_extend_the_delay_of_an_acknowledgment(broker_may_wait: bool, max_delay: float) -> None:
    harness = AckHarness(messages=8)
    for expected in (0, 0, 3):
        assert harness.finish_one(broker_may_wait=broker_may_wait) == expected
        harness.clock.advance(0.6 * max_delay)


def test_idle_consumer_acknowledges_immediately() -> None:
    assert AckHarness(messages=1).finish_one(broker_may_wait=True) == 1


def test_messages_of_a_closed_source_are_not_acknowledged_to_the_next_one() -> None:
    harness = AckHarness(messages=2)
    harness.finish_one()
    harness.acknowledger.acknowledge_all(None)
    harness.acknowledger.discard_pending()
    harness.finish_one(broker_may_wait=True)
    assert harness.acknowledged == [1]
