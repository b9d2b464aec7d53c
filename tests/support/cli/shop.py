"""A sample application's database and broker, with helpers that add events and settle them as a relay does."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime

from sqlalchemy import text

from pillarbox import Event, Outbox, install
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import parking
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import FailureCause
from pillarbox.db.connections.engines import create_own_engine
from pillarbox_lab.brokers import open_publisher
from tests.support.store.harness import ManualRelay, park


def parked_event(
    event_id: str,
    key: str | None,
    error: str = "",
    *,
    delay: float | None = None,
    event_type: str = "order.created",
    source: str = "orders",
    body: bytes = b'{"n": 1}',
) -> parking.NewEvent:
    """Return a dead letter. With ``delay`` it waits for a retry instead, and without ``error`` it is only held."""
    key_hash = parking.hash_event_id(event_id) if key is None else parking.hash_key(source, key)
    failure = Failure(error, 3, delay, f'File "shop.py", line 7\n{error}') if error else None
    return parking.NewEvent(
        key_hash, event_id, source, "0/1", key, {"id": event_id, "eventType": event_type}, body, failure
    )


@dataclass(frozen=True)
class Shop:
    """The URLs of a database and a broker, and helpers that read and change the outbox."""

    database: str
    broker: str
    table_prefix: str = ""

    @classmethod
    def create(cls, database: str, broker: str, table_prefix: str = "") -> Shop:
        engine = create_own_engine(database)
        install(engine, table_prefix=table_prefix)
        engine.dispose()
        if broker.startswith("database+sqlite:"):
            open_publisher(broker).close()  # creates the broker's file, as `pillarbox init` does
        return cls(database, broker, table_prefix)

    @property
    def env(self) -> dict[str, str]:
        return {"PILLARBOX_DATABASE": self.database, "PILLARBOX_BROKER": self.broker}

    def add_events(
        self, count: int, *, event_type: str = "order.created", to: str = "orders", available_at: datetime | None = None
    ) -> list[str]:
        """Commit ``count`` events and return their IDs."""
        engine = create_own_engine(self.database)
        outbox = Outbox(bind=engine, table_prefix=self.table_prefix)
        with engine.begin() as connection:
            queued = [
                outbox.add(
                    connection,
                    Event({"n": n}, type=event_type, aggregate=("order", n)),
                    to=to,
                    available_at=available_at,
                )
                for n in range(count)
            ]
        engine.dispose()
        return [str(event.id) for event in queued]

    def park(self, *events: parking.NewEvent, consumer: str = "stock") -> None:
        """Park events as a consumer does. See `parked_event`."""
        engine = create_own_engine(self.database)
        with engine.begin() as connection:
            parking.park(connection, consumer, events)
        engine.dispose()

    def dead_letter_all(self, reason: str = "unroutable: no queue is bound", cause: FailureCause = "rejected") -> None:
        """Turn every ready event into a dead letter."""
        with self._relay() as relay:
            relay.settle(
                parked=[
                    park(delivery, "DEAD", error=reason)._replace(attempts=3, cause=cause) for delivery in relay.read()
                ]
            )

    def send_all(self) -> None:
        """Record every ready event as published."""
        with self._relay() as relay:
            relay.settle(sent=relay.read())

    @contextmanager
    def _relay(self) -> Iterator[ManualRelay]:
        """Yield a hand-driven relay that owns all partitions. Replayed events are made ready first."""
        engine = create_own_engine(self.database, table_prefix=self.table_prefix)
        relay = ManualRelay(SqlStore(engine, relay_id="by hand", lease=60.0)).enter()
        relay.store.move_due(relay.leases, 10_000)
        yield relay
        relay.leave()
        relay.store.close()  # also disposes of the engine

    def execute(self, sql: str) -> None:
        """Execute a statement. Write table names without their prefix."""
        engine = create_own_engine(self.database, table_prefix=self.table_prefix)
        with engine.begin() as connection:
            connection.execute(text(sql))
        engine.dispose()

    def rows(self, sql: str) -> list[tuple[object, ...]]:
        """Return the rows of a query. Write table names without their prefix."""
        engine = create_own_engine(self.database, table_prefix=self.table_prefix)
        try:
            with engine.connect() as connection:
                return [tuple(row) for row in connection.execute(text(sql))]
        finally:
            engine.dispose()
