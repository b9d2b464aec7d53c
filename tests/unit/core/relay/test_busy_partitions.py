"""The relay's periodic tasks also run for a partition that has a batch in flight whenever they become due."""

from collections.abc import Callable, Collection, Sequence
from unittest.mock import Mock

import pytest

from pillarbox.brokers.publishing import Outcome, Rejected
from pillarbox.core.relay import RelaySettings, housekeeping
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.wakeup import CommitWatcher
from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.support.config.retry import RetryPolicy
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER
from tests.support.fake_clock import FakeClock
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.relay.in_memory import message, running

BATCH_SECONDS = 0.05
DUE_AT = 0.2
DEADLINE = DUE_AT + 2 + BATCH_SECONDS
BUSY_PARTITION = partition_of(hash_of("busy"))
NEIGHBOR = next(key for key in map(str, range(1_000)) if partition_of(hash_of(key)) == BUSY_PARTITION)


class SteadyTraffic(MemoryPublisher):
    """A slow broker. The fake clock moves only during a batch, in which the key "busy" also gets its next event."""

    def __init__(self) -> None:
        super().__init__()
        self.clock = FakeClock()
        self.outbox = MemoryOutbox(self.clock)
        self.store = Mock(wraps=MemoryStore(self.outbox, relay_id="a", lease=FOREVER), relay_id="a")
        self.when_due: list[Callable[[], object]] = []

    def run_until_deadline(self, settings: RelaySettings) -> None:
        self.outbox.add([message("busy", 0)])
        settings = settings.model_copy(update={"lease": FOREVER})
        self._relay = RelayRunner(self.store, self, settings, self.clock, create_watcher=self._create_watcher)
        with running(self._relay):
            wait_until(lambda: self.clock.monotonic() >= DEADLINE)

    def _create_watcher(self, wake: Callable[[bool], None]) -> CommitWatcher:
        self._wake = wake
        return Mock(CommitWatcher)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        self.clock.advance(BATCH_SECONDS)
        if self.when_due and self.clock.monotonic() >= DUE_AT:
            self.when_due.pop()()
        if self.clock.monotonic() >= DEADLINE:
            self._relay.stop()
        else:
            self.outbox.add([message("busy", 0)])
            self._wake(False)
            reads = self.store.read.call_count
            wait_until(lambda: self.store.read.call_count >= reads + 2)  # The relay has now seen the new time.
        return super().publish(messages, unordered)

    def reject_once(self, event: Message) -> None:
        rejections = {event.event_id: Rejected("not now", scope="event", certain=False)}
        self.answer = lambda published: rejections.pop(published.event_id, None)


def test_a_scheduled_event_is_published_while_its_partition_is_busy() -> None:
    traffic, event = SteadyTraffic(), message("busy", 1)
    traffic.outbox.add([event], available_in=DUE_AT)
    traffic.run_until_deadline(RelaySettings())
    assert event in traffic.arrived


@pytest.mark.parametrize("keep_order", [True, False])
def test_a_retry_is_published_while_its_partition_is_busy(keep_order: bool) -> None:
    traffic, event = SteadyTraffic(), message(NEIGHBOR, 1)
    traffic.reject_once(event)
    traffic.outbox.add([event])
    retry = RetryPolicy(base=DUE_AT - BATCH_SECONDS, cap=60, max_attempts=10, jitter=False)
    traffic.run_until_deadline(RelaySettings(retry=retry, keep_order=keep_order))
    assert event in traffic.arrived


def test_a_replayed_dead_letter_is_published_while_its_partition_is_busy() -> None:
    traffic, event = SteadyTraffic(), message(NEIGHBOR, 1)
    traffic.reject_once(event)
    (row_id,) = traffic.outbox.add([event])
    traffic.when_due.append(lambda: traffic.outbox.replay(row_id))
    traffic.run_until_deadline(RelaySettings(retry=RetryPolicy(base=1, cap=60, max_attempts=1)))
    assert event in traffic.arrived


def test_a_busy_partition_is_searched_for_events_below_its_watermark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "SWEEP_INTERVAL", 2 * DUE_AT)
    traffic = SteadyTraffic()
    search = traffic.store.find_stragglers
    traffic.when_due.append(search.reset_mock)
    traffic.run_until_deadline(RelaySettings())
    assert BUSY_PARTITION in {span.partition_no for call in search.call_args_list for span in call.args[0]}
