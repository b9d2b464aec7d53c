"""Settings, messages and keys for the tests in which an in-memory store or broker fails."""

import itertools
from datetime import UTC, datetime

from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.support.config.retry import RetryPolicy
from tests.support.relay_intervals import settings_with_intervals

OCCURRED_AT = datetime(2026, 1, 1, tzinfo=UTC)
SETTINGS = settings_with_intervals(
    lease=0.5,
    broker_timeout=0.2,
    retry=RetryPolicy(base=0.2, cap=0.2, max_attempts=50, jitter=False),
    poll_max=0.02,
    due_interval=0.02,
    probe_interval=0.02,
)


def message(number: int, key: str = "k") -> Message:
    return Message(f"e-{number}", "t", 1, None, None, key, OCCURRED_AT, None, "text/plain", b"x", "orders", None)


def key_in_partition(partition: int, index: int = 0) -> str:
    keys = (key for key in map(str, itertools.count()) if partition_of(hash_of(key)) == partition)
    return next(itertools.islice(keys, index, None))
