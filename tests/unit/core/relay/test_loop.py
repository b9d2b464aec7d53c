"""When the relay's loop may start a batch, and what it does with the batches in flight after an error or a stop."""

import threading
from collections import Counter
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from pillarbox.brokers.publishing import Unavailable
from pillarbox.core.relay.run_state import RunState
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sender import PublishedBatch, Sender
from pillarbox.core.relay.sql.broker_registry import BrokerRegistry
from pillarbox.core.relay.sql.wakeup import CommitWatcher
from pillarbox.errors import BrokerMismatchError, BrokerUnavailableError, DatabaseUnavailableError
from pillarbox.events.message import Message
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER
from tests.support.fake_clock import FakeClock
from tests.support.instances import record_instances
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.relay.failures import key_in_partition
from tests.support.relay.in_memory import make_relay, message, running, settings
from tests.support.relay.outbox_forms import TASK_QUEUE, OutboxForm
from tests.support.threads import NewThreads


class ScriptedRelay:
    """A relay with a fake clock and batches of one event. The store's methods in `failing` raise an error."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = FakeClock()
        self.outbox = MemoryOutbox(self.clock)
        self.publisher = MemoryPublisher()
        self.failing: set[str] = set()
        self.errors: Counter[str] = Counter()
        self._monkeypatch = monkeypatch

    def add_to_partitions(self, *numbers: int) -> None:
        self.outbox.add([message(key_in_partition(number), number) for number in numbers])

    def run(self, script: Iterator[float], **parts: object) -> None:
        """Continue the script whenever the relay pauses, until it ends. The script yields the seconds to let pass."""
        run_states = record_instances(self._monkeypatch, RunState)
        store = MemoryStore(self.outbox, lease=FOREVER, fault=self._fail)
        self.runner = RelayRunner(store, self.publisher, settings(lease=FOREVER, batch=1), self.clock, **parts)

        def continue_script(_: float) -> None:
            seconds = next(script, None)
            if seconds is None:
                self.runner.stop()
            else:
                self.clock.advance(seconds)

        run_states[0].sleep = continue_script
        self.runner.run(outage_timeout=100 * FOREVER)  # With this argument, the relay raises the script's errors.

    def _fail(self, name: str, when: str) -> None:
        if name in self.failing:
            self.errors[name] += 1
            raise DatabaseUnavailableError("The server is restarting.")


@pytest.fixture
def scripted(monkeypatch: pytest.MonkeyPatch) -> ScriptedRelay:
    return ScriptedRelay(monkeypatch)


@pytest.mark.parametrize("reason", ["old leases", "database error"])
def test_relay_publishes_nothing_until_it_has_renewed_its_leases(scripted: ScriptedRelay, reason: str) -> None:
    def script() -> Iterator[float]:
        scripted.failing = {"renew", "read"} if reason == "database error" else {"renew"}
        scripted.add_to_partitions(0)
        yield 1 if reason == "database error" else 0.7 * FOREVER

        scripted.failing = {"renew"}
        yield from [1, 1, 1]
        assert scripted.publisher.arrived == []
        wait_until(lambda: scripted.errors["renew"], what="the renewal that the relay has requested")

    scripted.run(script())


def test_relay_publishes_nothing_from_a_partition_whose_lease_ends_after_the_read(scripted: ScriptedRelay) -> None:
    def script() -> Iterator[float]:
        scripted.outbox.tables.partitions[0].token += 1
        scripted.add_to_partitions(0, 1)
        yield 1
        assert [published.payload for published in scripted.publisher.arrived] == [b"1"]
        assert scripted.runner.stats.revoked == 1

    scripted.run(script())


def test_idle_relay_drops_a_partition_whose_lease_its_heartbeat_cannot_renew() -> None:
    outbox = MemoryOutbox()
    relay = make_relay(outbox, MemoryPublisher(), lease=0.6, broker_timeout=0.1)

    with running(relay):
        wait_until(lambda: relay.stats.acquired)
        with outbox.tables.lock:
            outbox.tables.partitions[0].token += 1

        wait_until(lambda: relay.stats.revoked)


def test_relay_with_the_wrong_broker_acquires_no_partition(scripted: ScriptedRelay) -> None:
    registry = Mock(BrokerRegistry, has_changed_topics=lambda: False)
    registry.check.side_effect = BrokerMismatchError("The outbox publishes to another broker.")

    scripted.run(iter([1, 1]), broker_registry=registry)

    assert scripted.runner.stats.acquired == 0


def test_task_behind_an_event_is_sent_while_the_broker_for_events_is_unavailable() -> None:
    key = key_in_partition(0)
    outbox = MemoryOutbox()
    outbox.add([message(key, 1), message(key, 2, TASK_QUEUE)])
    events = MemoryPublisher()
    events.open = Mock(side_effect=BrokerUnavailableError("The broker is down."))
    events.answer = lambda _: Unavailable("The broker is down.")
    relay = OutboxForm("events-after-a-task").apply(make_relay(outbox, events))

    with running(relay):
        wait_until(lambda: outbox.states()[2, 0] == "SENT")


def test_relay_checks_its_broker_between_acquiring_a_partition_and_reading_it(scripted: ScriptedRelay) -> None:
    registry = Mock(BrokerRegistry, has_changed_topics=lambda: False)
    registry.check.side_effect = [frozenset(), BrokerMismatchError("The outbox was switched to another broker.")]
    scripted.add_to_partitions(0)

    def script() -> Iterator[float]:
        stats = scripted.runner.stats
        assert (stats.acquired, stats.released, stats.submitted) == (16, 16, 0)
        yield from ()

    scripted.run(script(), broker_registry=registry)


def test_batch_behind_one_that_cannot_be_settled_is_abandoned_too(
    scripted: ScriptedRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_published = Sender.take_published

    def take_two_batches_together(sender: Sender, timeout: float) -> list[PublishedBatch]:
        if sender.in_flight < 2:
            return []

        published: list[PublishedBatch] = []
        while sender.in_flight:
            published += take_published(sender, 1.0)

        scripted.failing = {"settle", "renew"}
        return published

    def script() -> Iterator[float]:
        while not scripted.runner.stats.unrecorded:
            yield FOREVER
        assert (scripted.runner.stats.unrecorded, scripted.runner.stats.revoked) == (2, 2)

    monkeypatch.setattr(Sender, "take_published", take_two_batches_together)
    scripted.add_to_partitions(0, 1)

    scripted.run(script())

    assert set(scripted.outbox.states().values()) == {"PENDING"}


def test_stopping_relay_settles_all_batches_in_flight_before_it_releases_its_partitions() -> None:
    outbox, is_shutting_down = MemoryOutbox(), threading.Event()
    outbox.add([message(key_in_partition(number), number) for number in range(3)])

    def confirm_during_the_shutdown(_: Message) -> None:
        is_shutting_down.wait(FOREVER)
        if publisher.arrived:  # The two batches must not finish together.
            wait_until(lambda: relay.stats.sent)

    publisher = MemoryPublisher(confirm_during_the_shutdown)
    watcher = Mock(CommitWatcher, stop=is_shutting_down.set)
    relay_settings = settings(lease=FOREVER, broker_timeout=FOREVER / 10, batch=1)
    relay = RelayRunner(MemoryStore(outbox, lease=FOREVER), publisher, relay_settings, create_watcher=lambda _: watcher)

    with running(relay):
        wait_until(lambda: relay.stats.submitted == 2)

    assert Counter(outbox.states().values()) == {"SENT": 2, "PENDING": 1}
    assert not any(row.owner or row.in_flight_max_id for row in outbox.tables.partitions.values())


def test_queued_batch_is_not_published_once_its_partition_is_released() -> None:
    outbox, is_released = MemoryOutbox(), threading.Event()
    outbox.add([message(key_in_partition(number), number) for number in range(2)])
    sender_thread = NewThreads("pillarbox-sender")

    def confirm_after_the_release(_: Message) -> None:
        is_released.wait(FOREVER)

    def let_the_sender_continue(name: str, when: str) -> None:
        if (name, when) == ("release", "after"):
            is_released.set()
            sender_thread.wait_until_ended()

    publisher = MemoryPublisher(confirm_after_the_release)
    store = MemoryStore(outbox, lease=FOREVER, fault=let_the_sender_continue)
    relay = RelayRunner(store, publisher, settings(lease=FOREVER, broker_timeout=0.1, batch=1))

    with running(relay):
        wait_until(lambda: relay.stats.submitted == 2 and publisher.calls)

    assert len(publisher.arrived) == 1
