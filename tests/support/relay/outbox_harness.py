"""An outbox, an application that writes to it, and relays with an in-memory broker."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, create_engine

from pillarbox import Event, Outbox, RelaySettings, relay_for
from pillarbox.core.relay import Relay
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.migrations.install import install
from pillarbox.db.naming import Naming
from pillarbox.ops.status.monitor import Monitor
from pillarbox.support.config.retry import RetryPolicy
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.outbox.state_query import DELIVERIES
from tests.support.relay_intervals import with_intervals

FAST_SETTINGS: dict[str, Any] = {
    "poll_max": 0.05,
    "retry": RetryPolicy(base=0.01, cap=0.05, max_attempts=10),
}


class OutboxHarness:
    """An outbox and its in-memory broker. The payload of each event is its sequence number, starting at 1."""

    def __init__(self, url: str, prefix: str = "") -> None:
        self.url = url
        self.prefix = prefix
        self.app = create_engine(url, pool_pre_ping=True)
        self.engine = create_own_engine(url, timeouts=Timeouts(statement=100, lock=1), table_prefix=prefix)
        self.outbox = Outbox(
            table_prefix=prefix, max_payload_bytes=20 << 20, max_transaction_bytes=40 << 20, max_events=10_000
        )
        self.broker = MemoryPublisher()
        self.added = 0

    def add(
        self, count: int = 1, key: str = "k", to: Any = "orders", on: Connection | None = None, **options: Any
    ) -> None:
        events = [
            Event(b"%d" % (self.added + n), type="t", content_type="text/plain", key=key) for n in range(1, count + 1)
        ]
        self.added += count
        if on is not None:
            self.outbox.add_all(on, events, to, **options)
            return
        with self.app.begin() as connection:
            self.outbox.add_all(connection, events, to, **options)

    def relay(self, **settings: Any) -> Relay:
        relay_settings = RelaySettings(**FAST_SETTINGS | settings)
        relay = relay_for(self.url, self.broker, relay_settings, retention=None, table_prefix=self.prefix)
        return with_intervals(relay, due_interval=0.05, probe_interval=0.05)

    def drain(self, **settings: Any) -> list[int]:
        """Run a relay until the outbox is empty, and return the numbers of all events published so far."""
        self.relay(**settings).run(until_empty=True)
        return self.arrived

    @property
    def arrived(self) -> list[int]:
        return [int(message.payload) for message in self.broker.arrived]

    def assert_all_arrived_in_order(self) -> None:
        by_key: dict[object, dict[int, None]] = defaultdict(dict)
        for message in self.broker.arrived:
            by_key[message.destination, message.key][int(message.payload)] = None
        assert set(self.arrived) == set(range(1, self.added + 1))
        assert all([*numbers] == sorted(numbers) for numbers in by_key.values())

    def sql(self, *statements: str) -> Sequence[Any]:
        """Run the statements in autocommit mode and return the rows of the last one."""
        with self.app.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            *_, last = [connection.exec_driver_sql(statement.replace("%", "%%")) for statement in statements]
            return last.all() if last.returns_rows else []

    def count(self, table: str) -> int:
        return int(self.sql(f"SELECT COUNT(*) FROM {Naming(self.prefix).name(table)}")[0][0])

    def states(self) -> dict[str, int]:
        return dict(Counter(row[0] for row in self.sql(Naming(self.prefix)(f"SELECT status FROM {DELIVERIES}"))))


@contextmanager
def open_outbox_harness(url: str, *, prefix: str = "") -> Iterator[OutboxHarness]:
    harness = OutboxHarness(url, prefix)
    try:
        install(url, ["outbox"], table_prefix=prefix)
        yield harness
    finally:
        harness.app.dispose()
        harness.engine.dispose()


def findings(harness: OutboxHarness) -> dict[str, str]:
    """Return the evidence of each status finding, keyed by its cause."""
    return {finding.cause: " ".join(finding.evidence) for finding in Monitor(harness.engine).status().findings}
