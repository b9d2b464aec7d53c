"""Settings and events for the tests of crash recovery on an in-memory outbox."""

from pillarbox.events.message import Message
from pillarbox.support.config.retry import RetryPolicy
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.relay_intervals import settings_with_intervals
from tests.support.store.harness import event

SETTINGS = settings_with_intervals(
    lease=6.0,
    broker_timeout=1.0,
    retry=RetryPolicy(base=0.01, cap=0.02, max_attempts=100, jitter=False),
    poll_max=0.02,
    due_interval=0.02,
    probe_interval=0.02,
)


def events_of_key(count: int, key: str = "k") -> list[Message]:
    return [event(key=key)._replace(destination="orders") for _ in range(count)]


def states(outbox: MemoryOutbox) -> list[str]:
    return [state for _, state in sorted(outbox.states().items())]
