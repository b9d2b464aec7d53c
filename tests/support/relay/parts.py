"""The parts of a relay on an in-memory outbox, for tests that run each step themselves and start no thread."""

from collections.abc import Sequence

from pillarbox.core.relay import RelaySettings
from pillarbox.core.relay.batch import Batch
from pillarbox.core.relay.housekeeping import Housekeeping
from pillarbox.core.relay.leases import HeartbeatThread, Rebalancer
from pillarbox.core.relay.partitions import OwnedPartitions
from pillarbox.core.relay.reader import BatchReader
from pillarbox.core.relay.retries import FailureRules, decide
from pillarbox.core.relay.run_state import RunState
from pillarbox.core.relay.settling import Settler
from pillarbox.events.destination import Topic
from pillarbox.support.config.retry import RetryPolicy
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.deadlines import FOREVER
from tests.support.fake_clock import FakeClock
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.relay.failures import key_in_partition
from tests.support.relay.in_memory import message

RETRY_DELAY = 2.0
"""Seconds until a failed event or an unavailable destination is tried again."""

MAX_BYTES = 1 << 20

KEY = key_in_partition(0)
NEIGHBOR = key_in_partition(0, index=1)
SECOND_PARTITION_KEY = key_in_partition(1)


class RelayParts:
    """The parts of a relay that owns all partitions. `KEY`, `NEIGHBOR` and the sample deliveries are in `partition`."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.clock.advance(100)  # A real monotonic clock does not start at 0.
        self.outbox = MemoryOutbox(self.clock)
        self.store = MemoryStore(self.outbox, relay_id="a")
        self.publisher = MemoryPublisher()

        retry = RetryPolicy(base=RETRY_DELAY, cap=RETRY_DELAY, max_attempts=10, jitter=False)
        self.rules = FailureRules(retry, keep_order=True, rng=lambda: 0.0, probe_delay=lambda _: RETRY_DELAY)
        self._start()

    @property
    def now(self) -> float:
        return self.clock.monotonic()

    def restart(self) -> None:
        """Forget everything that is not stored in the outbox."""
        self.rebalancer.release_all()
        self._start()

    def add(self, *keys: str, also_to: Sequence[str] = (), available_in: float | None = None) -> list[int]:
        """Add one event for each key, and return the row IDs. Each payload is the event's row ID."""
        row_ids = []
        for key in keys:
            event = message(key, len(self.outbox.tables.events) + 1)
            row_ids += self.outbox.add([event], [Topic(name) for name in also_to], available_in=available_in)
        return row_ids

    def read(self, limit: int = 100) -> Batch | None:
        """Read the next batch. It counts as in flight until it is settled."""
        batch = self.reader.next_batch(limit, MAX_BYTES, self.now, alone=False)
        if batch is not None:
            batch.set_busy(True)
        return batch

    def publish(self, batch: Batch) -> None:
        """Publish and settle a batch."""
        outcomes = self.publisher.publish([delivery.message for delivery in batch.deliveries])
        self.settle(batch, decide(batch, outcomes, self.rules))

    def work(self, seconds: float = 0.0, limit: int = 100) -> None:
        """Let time pass, run the periodic tasks that are due, and publish all batches that are available."""
        self.clock.advance(seconds)
        self.housekeeping.run_due_tasks(self.now)

        for _ in range(50):
            batch = self.read(limit)
            if batch is None:
                return
            self.publish(batch)

        raise AssertionError("The relay reads the same rows again and again.")

    def list_states(self) -> list[str]:
        """Return the state of each delivery, in the order of the row IDs."""
        return [state for _, state in sorted(self.outbox.states().items())]

    def list_published(self, key: str = KEY, destination: str = "orders") -> list[int]:
        """Return the payloads of a key's messages in the broker."""
        arrived = self.publisher.arrived
        return [int(item.payload) for item in arrived if (item.key, item.destination) == (key, destination)]

    def _start(self) -> None:
        store = self.store
        store.register(FOREVER)
        self.run_state = run_state = RunState(RelaySettings(lease=FOREVER), self.clock)
        self.stats = run_state.stats
        self.partitions = OwnedPartitions()

        self.heartbeat = HeartbeatThread(store, run_state, lambda _: None)
        self.rebalancer = Rebalancer(store, self.partitions, self.heartbeat, run_state.settings, self.stats)
        self.housekeeping = Housekeeping(store, self.partitions, run_state.settings, self.stats)
        self.reader = BatchReader(store, self.partitions, self.housekeeping.reset_watermarks)
        self.settle = Settler(store, self.rebalancer, run_state).settle

        self.rebalancer.rebalance_if_due(self.now)
        self.partition = self.partitions.by_number[0]
