"""An outbox that is sent from the log, its application, and relays with a broker in memory."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sqlalchemy import Connection, create_engine

from pillarbox import Event, Outbox, RelaySettings, relay_for
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.cdc.switching import use_log
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.migrations.install import install
from pillarbox.ops.status import Monitor
from pillarbox.relay import Relay
from pillarbox.retry import RetryPolicy

QUICK: dict[str, Any] = {
    "poll_max": 0.05,
    "due_interval": 0.05,
    "probe_interval": 0.05,
    "retry": RetryPolicy(0.01, 0.05),
}


class World:
    """Events are numbered from 1 on, in their payloads."""

    def __init__(self, url: str, prefix: str = "") -> None:
        self.url = url
        self.prefix = prefix
        self.app = create_engine(url, pool_pre_ping=True)
        self.engine = relay_engine(url, timeouts=Timeouts(statement=100, lock=1), table_prefix=prefix)
        self.outbox = Outbox(table_prefix=prefix, max_payload_bytes=20 << 20, max_bytes=40 << 20, max_events=10_000)
        self.broker = MemoryPublisher()
        self.added = 0

    def add(
        self, count: int = 1, key: str = "k", to: Any = "orders", on: Connection | None = None, **more: Any
    ) -> None:
        events = [
            Event(b"%d" % (self.added + n), type="t", content_type="text/plain", key=key) for n in range(1, count + 1)
        ]
        self.added += count
        if on is not None:
            self.outbox.add_all(on, events, to, **more)
            return
        with self.app.begin() as connection:
            self.outbox.add_all(connection, events, to, **more)

    def relay(self, *, keep_sent: bool = True, **settings: Any) -> Relay:
        found = RelaySettings(**QUICK | settings)
        return relay_for(self.url, self.broker, found, keep_sent=keep_sent, table_prefix=self.prefix)

    def drain(self, **settings: Any) -> list[int]:
        """Run a relay until nothing is left; all that has arrived so far."""
        self.relay(**settings).run(until_empty=True)
        return self.arrived

    @property
    def arrived(self) -> list[int]:
        return [int(one.payload) for one in self.broker.arrived]

    def check_all_arrived_in_order(self) -> None:
        by_key: dict[object, dict[int, None]] = defaultdict(dict)
        for one in self.broker.arrived:
            by_key[one.destination, one.key][int(one.payload)] = None
        assert set(self.arrived) == set(range(1, self.added + 1))
        assert all([*numbers] == sorted(numbers) for numbers in by_key.values())

    def sql(self, *statements: str) -> Sequence[Any]:
        """Each committed by itself; the rows of the last."""
        with self.app.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            *_, last = [connection.exec_driver_sql(one.replace("%", "%%")) for one in statements]
            return last.all() if last.returns_rows else []

    def count(self, table: str) -> int:
        return int(self.sql(f"SELECT COUNT(*) FROM {self.prefix}{table}")[0][0])

    def states(self) -> dict[str, int]:
        return dict(Counter(row[0] for row in self.sql(f"SELECT status FROM {self.prefix}outbox_status")))

    @property
    def slot(self) -> str:
        return str(self.sql(f"SELECT slot FROM {self.prefix}outbox_log")[0][0])


@contextmanager
def world_at(url: str, *, log: bool = True, prefix: str = "") -> Iterator[World]:
    world = World(url, prefix)
    try:
        install(url, ["outbox"], table_prefix=prefix)
        if log:
            use_log(world.engine)
        yield world
    finally:
        world.app.dispose()
        world.engine.dispose()


def findings(world: World) -> dict[str, str]:
    """The evidence, by cause."""
    return {one.cause: " ".join(one.evidence) for one in Monitor(world.engine).status().findings}


def check_loss_is_said_and_cured(world: World, words: str) -> None:
    """The relay recovers on its own and publishes every event in order, and status names the cause."""
    world.drain()
    assert re.search(words, findings(world)["log-recovered"])
    world.add()
    world.drain()
    world.check_all_arrived_in_order()
    assert findings(world).keys() <= {"no-relay", "log-failover", "log-recovered"}
