"""Create and run relays with an in-memory store and broker."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from uuid import uuid4

from pillarbox.core.relay import RelaySettings
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.events.message import Message
from pillarbox.support.config.retry import RetryPolicy
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.relay_intervals import settings_with_intervals

FAST_RETRY = RetryPolicy(base=0.01, cap=0.02, max_attempts=3, jitter=False)


def settings(**overrides: object) -> RelaySettings:
    defaults: dict[str, object] = {
        "lease": 3.0, "broker_timeout": 1.0, "batch": 50, "retry": FAST_RETRY, "poll_max": 0.05,
        "due_interval": 0.02, "probe_interval": 0.02,
    }  # fmt: skip
    return settings_with_intervals(**{**defaults, **overrides})


def message(key: str | None, number: int, destination: str = "orders") -> Message:
    now = datetime.now(UTC)
    return Message(
        str(uuid4()), "t", 1, None, None, key, now, None, "text/plain", str(number).encode(), destination, None
    )


def messages(keys: int, each: int, destination: str = "orders") -> list[Message]:
    return [message(f"k{number % keys}", number, destination) for number in range(keys * each)]


def make_relay(outbox: MemoryOutbox, publisher: MemoryPublisher, name: str = "a", **overrides: object) -> RelayRunner:
    relay_settings = settings(**overrides)
    return RelayRunner(MemoryStore(outbox, relay_id=name, lease=relay_settings.lease), publisher, relay_settings)


@contextmanager
def running(*relays: RelayRunner) -> Iterator[None]:
    threads = [threading.Thread(target=relay.run) for relay in relays]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        for relay in relays:
            relay.stop()
        for thread in threads:
            thread.join(10)
        assert not any(thread.is_alive() for thread in threads)
