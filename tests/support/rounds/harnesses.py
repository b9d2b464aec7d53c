"""The harnesses that rounds run on: an outbox in memory, or an outbox on a real database."""

import json
import threading
import uuid
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, Protocol

from sqlalchemy import Connection, Engine, create_engine

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay.sql.repair.changes import replay
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.store import OrderingKey, Store
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import PARTITIONS, hash_of, key_hash_of, partition_of
from tests.support.databases.mysql_sessions import list_other_sessions
from tests.support.memory_store.outbox import NEVER, MemoryOutbox, MemoryTransaction
from tests.support.memory_store.store import MemoryStore

UNORDERED = "anything"
"""The event type of events that have a key but are added with ``ordered=False``."""

AGGREGATES = ("k6", "k25", "k35", "k0", "k72", "k1")
"""The first three keys share a partition, and so do the next two. A late commit of one key can therefore have a lower
row ID than published events of another key in its partition."""


class Receipt(NamedTuple):
    """The relay and broker position recorded for a published delivery."""

    relay: str
    partition: int | None
    offset: int | None


class Rows(NamedTuple):
    """A snapshot of the outbox tables. Deliveries are keyed by row ID and destination number."""

    events: dict[int, Sequence[Message]]
    ready: set[tuple[int, int]]
    parked: dict[tuple[int, int], str]
    errors: dict[tuple[int, int], str]
    receipts: dict[tuple[int, int], Receipt]
    holds: dict[OrderingKey, str]

    def ordering_key(self, row_id: int, destination_no: int) -> OrderingKey:
        """Return the ordering key of a delivery."""
        first = self.events[row_id][0]
        key_hash = key_hash_of(first.key, first.event_id, ordered=first.event_type != UNORDERED)
        return OrderingKey(partition_of(key_hash), key_hash, hash_of(self.events[row_id][destination_no].destination))


class WriterTransaction(Protocol):
    """A writer's open transaction."""

    def lock(self, keys: Sequence[str]) -> None:
        """Lock aggregates until the end of the transaction, as an application does."""
        ...

    def add(self, messages: Sequence[Message], more: Sequence[Destination]) -> None:
        """Write events."""
        ...


class Harness(Protocol):
    """The outbox operations that a round needs.

    Attributes:
        lease: The lease in seconds. It is as short as a busy server allows.
    """

    lease: float

    def empty(self) -> None:
        """Reset the outbox for the next round."""
        ...

    def writing(self) -> Any:
        """Return a context manager for a transaction, which commits unless the block raises an error."""
        ...

    def store(self, relay_id: str, lease: float) -> Store:
        """Return a store for a new relay."""
        ...

    def get_engine(self, store: Store) -> Engine | None:
        """Return the engine of a store, or None if the store is in memory."""
        ...

    def cut(self) -> int:
        """Terminate all database connections and return their number."""
        ...

    def revoke(self, relay_id: str) -> None:
        """Make the leases and the registration of a running relay expire, as if it had been mistaken for crashed."""
        ...

    def replay_dead(self) -> int:
        """Replay all dead letters and return their number."""
        ...

    def rows(self) -> Rows:
        """Return a snapshot of the tables."""
        ...

    def close(self) -> None:
        """Release all resources."""
        ...


class MemoryHarness:
    """An outbox in memory."""

    lease = 0.5

    def __init__(self) -> None:
        self.empty()

    def empty(self) -> None:
        self.outbox = MemoryOutbox()
        self._locks: dict[str, threading.Lock] = defaultdict(threading.Lock)

    @contextmanager
    def writing(self) -> Iterator[WriterTransaction]:
        with ExitStack() as locks, self.outbox.transaction() as transaction:
            yield _InMemoryTransaction(transaction, locks, self._locks)
            transaction.commit()  # commit before the locks are released

    def store(self, relay_id: str, lease: float) -> Store:
        return MemoryStore(self.outbox, relay_id=relay_id, lease=lease)

    def get_engine(self, store: Store) -> None:
        return None

    def cut(self) -> int:
        return 0

    def revoke(self, relay_id: str) -> None:
        tables = self.outbox.tables
        with tables.lock:
            tables.relays.pop(relay_id, None)
            for row in tables.partitions.values():
                if row.owner == relay_id:
                    row.leased_until = NEVER

    def replay_dead(self) -> int:
        dead = [row_id for row_id, state in self.outbox.states().items() if state == "DEAD"]
        for row_id, destination_no in dead:
            self.outbox.replay(row_id, destination_no)
        return len(dead)

    def rows(self) -> Rows:
        tables = self.outbox.tables
        with tables.lock:
            return Rows(
                dict(tables.events),
                {(key.id, key.destination_no) for key in tables.ready},
                {(key.id, key.destination_no): row.state for key, row in tables.parked.items()},
                {(key.id, key.destination_no): row.error for key, row in tables.parked.items()},
                {k: Receipt(r.relay, r.partition, r.offset) for k, r in self.outbox.receipts().items()},
                {ordering_key: row.mode for ordering_key, row in tables.holds.items()},
            )

    def close(self) -> None:
        """Do nothing, because there are no connections."""


class _InMemoryTransaction:
    def __init__(self, transaction: MemoryTransaction, stack: ExitStack, locks: dict[str, threading.Lock]) -> None:
        self._transaction = transaction
        self._stack = stack
        self._locks = locks

    def lock(self, keys: Sequence[str]) -> None:
        for key in sorted(keys):
            self._stack.enter_context(self._locks[key])

    def add(self, messages: Sequence[Message], more: Sequence[Destination]) -> None:
        for message in messages:
            self._transaction.add([message], more, ordered=message.event_type != UNORDERED)


_TABLES_TO_EMPTY = (
    "pillarbox_ready",
    "pillarbox_parked",
    "pillarbox_receipt",
    "pillarbox_repair",
    "pillarbox_hold",
    "pillarbox_relay",
)


class SqlHarness:
    """An outbox in its own database, which is reused for consecutive rounds."""

    lease = 1.0

    def __init__(self, url: str) -> None:
        if url.startswith("mysql"):
            url += "?ssl_disabled=true"  # a round opens many connections, and PyMySQL's TLS takes 30 ms of CPU for each
        self.url = url
        # Pre-ping detects terminated connections. Connecting for every use would take longer than the rounds.
        self.engine: Engine = create_engine(url, pool_pre_ping=True)
        self.writers: Engine = create_own_engine(url, pool_size=8)
        install(self.engine, ["outbox", "inbox"])
        self._relay_engines: dict[Store, Engine] = {}
        with self.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE aggregate (name VARCHAR(20) PRIMARY KEY, version INT NOT NULL)")
            for name in AGGREGATES:
                connection.exec_driver_sql(f"INSERT INTO aggregate VALUES ('{name}', 0)")
            connection.exec_driver_sql(
                "CREATE TABLE effect (consumer VARCHAR(60), event_id VARCHAR(36), at_offset INT)"
            )

    @property
    def is_postgres(self) -> bool:
        return self.engine.dialect.name == "postgresql"

    def empty(self) -> None:
        """Reset the tables to their state after ``install``. Row IDs are not reset."""
        for engine in self._relay_engines.values():
            engine.dispose()
        self._relay_engines.clear()
        with self.engine.begin() as connection:
            for table in (*_TABLES_TO_EMPTY, "pillarbox_inbox_event", "effect", "pillarbox_event"):
                connection.exec_driver_sql(f"DELETE FROM {table}")
            connection.exec_driver_sql(
                "UPDATE pillarbox_partition SET owner = '', leased_until = '1970-01-01 00:00:00', low_watermark = 0,"
                " in_flight_max_id = 0, recovery_max_id = 0, crashes = 0"
            )

    @contextmanager
    def writing(self) -> Iterator[WriterTransaction]:
        with self.writers.begin() as connection:
            yield _SqlTransaction(connection)

    def store(self, relay_id: str, lease: float) -> Store:
        engine = create_own_engine(self.url, pool_size=3)
        store = SqlStore(engine, relay_id=relay_id, lease=lease)
        self._relay_engines[store] = engine
        return store

    def get_engine(self, store: Store) -> Engine:
        return self._relay_engines[store]

    def cut(self) -> int:
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            if self.is_postgres:
                sql = (
                    "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
                    " WHERE datname = current_database() AND pid <> pg_backend_pid()"
                )
                return int(connection.exec_driver_sql(sql).scalar_one())
            return sum([_kill_connection(connection, session.Id) for session in list_other_sessions(connection)])

    def revoke(self, relay_id: str) -> None:
        expired = "'1970-01-01 00:00:00'"
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            connection.exec_driver_sql(
                f"UPDATE pillarbox_relay SET alive_until = {expired} WHERE relay_id = '{relay_id}'"
            )
            for number in range(PARTITIONS):  # One row at a time cannot deadlock with the relay.
                connection.exec_driver_sql(
                    f"UPDATE pillarbox_partition SET leased_until = {expired}"
                    f" WHERE partition_no = {number} AND owner = '{relay_id}'"
                )

    def replay_dead(self) -> int:
        with self.engine.begin() as connection:
            dead = connection.exec_driver_sql(
                "SELECT DISTINCT e.event_id FROM pillarbox_parked p JOIN pillarbox_event e ON e.id = p.id"
                " WHERE p.state = 'DEAD'"
            ).all()
            return replay(connection, [row[0] for row in dead], by="test", reason="test") if dead else 0

    def rows(self) -> Rows:
        with self.engine.begin() as connection:

            def fetch_all(sql: str) -> Sequence[Any]:
                return connection.exec_driver_sql(sql).all()

            parked = fetch_all("SELECT id, destination_no, state, error FROM pillarbox_parked")
            receipts = fetch_all(
                "SELECT id, destination_no, relay, broker_partition, broker_offset FROM pillarbox_receipt"
            )
            holds = fetch_all("SELECT partition_no, key_hash, destination_hash, mode FROM pillarbox_hold")
            return Rows(
                dict(_parse_event_row(row) for row in fetch_all(_SELECT_EVENTS)),
                {(row[0], row[1]) for row in fetch_all("SELECT id, destination_no FROM pillarbox_ready")},
                {(row[0], row[1]): row[2] for row in parked},
                {(row[0], row[1]): row[3] for row in parked},
                {(row[0], row[1]): Receipt(*row[2:]) for row in receipts},
                {OrderingKey(*row[:3]): row[3] for row in holds},
            )

    def close(self) -> None:
        for engine in (self.engine, self.writers, *self._relay_engines.values()):
            engine.dispose()


class _SqlTransaction:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def lock(self, keys: Sequence[str]) -> None:
        for key in sorted(keys):
            self._connection.exec_driver_sql(f"UPDATE aggregate SET version = version + 1 WHERE name = '{key}'")

    def add(self, messages: Sequence[Message], more: Sequence[Destination]) -> None:
        rows = [insert.build_row(message, more, ordered=message.event_type != UNORDERED) for message in messages]
        insert.insert(self._connection, rows)


def _kill_connection(connection: Connection, connection_id: int) -> bool:
    try:
        connection.exec_driver_sql(f"KILL {connection_id:d}")
    except Exception as error:
        if "1094" not in str(error):  # the connection has already closed
            raise
        return False
    return True


_SELECT_EVENTS = (
    "SELECT id, event_id, event_type, event_key, occurred_at, payload, destination, more_destinations"
    " FROM pillarbox_event"
)


def _parse_event_row(row: Any) -> tuple[int, Sequence[Message]]:
    row_id, event_id, event_type, key, occurred_at, payload, destination, more = row
    first = Message(
        event_id, event_type, 1, None, None, key, occurred_at, None, "text/plain", bytes(payload), destination, None
    )
    return row_id, [first, *(first._replace(destination=name) for name, _ in json.loads(more or "[]"))]


def new_id() -> str:
    """Return a new event ID."""
    return str(uuid.uuid4())
