"""An outbox on a real database, with direct access to its tables, for the store conformance suite and other tests."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from unittest import mock

from sqlalchemy import Connection, Engine, text

from pillarbox.core.outbox.sql import insert
from pillarbox.core.relay.sql.leases import AcquireRequest, acquire
from pillarbox.core.relay.sql.statements import LeaseTerms
from pillarbox.core.relay.sql.store import SqlStore, statements_for
from pillarbox.core.relay.store import Delivery, DeliveryKey, OrderingKey
from pillarbox.db.clock import after
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.inspection import detect_capabilities
from pillarbox.db.migrations.install import install
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from tests.support.store.harness import ManualRelay, StoreCapabilities, StoredReceipt

SUBTRACT_SECONDS = {
    "postgresql": "{column} - {seconds} * interval '1 second'",
    "mysql": "{column} - INTERVAL {seconds} SECOND",
    "sqlite": "strftime('%Y-%m-%d %H:%M:%f', {column}, '-{seconds} seconds')",
}
TABLES = (
    "pillarbox_ready",
    "pillarbox_parked",
    "pillarbox_receipt",
    "pillarbox_repair",
    "pillarbox_event",
    "pillarbox_hold",
    "pillarbox_relay",
    "pillarbox_stats",
    "pillarbox_attempt",
    "pillarbox_incident",
    "pillarbox_audit",
    "pillarbox_state",
    "pillarbox_broker_partition",
    "pillarbox_broker_message",
    "pillarbox_broker_offset",
    "pillarbox_broker_member",
)
"""The tables that are empty after `init`."""
DEADLINE_COLUMNS = {
    "pillarbox_partition": "leased_until",
    "pillarbox_relay": "alive_until",
    "pillarbox_parked": "due_at",
    "pillarbox_hold": "due_at",
}


class SqlOutbox:
    """A database with the outbox tables installed. Implements StoreUnderTest.

    To mark events as sent, use ``relay = outbox.relay(); relay.settle(sent=relay.read())``. Dead letters and retries
    are created in the same way.
    """

    def __init__(self, url: str, *, table_prefix: str = "") -> None:
        self.url = url
        self.engine: Engine = create_own_engine(url, table_prefix=table_prefix)
        self.dialect = self.engine.dialect.name
        self.relay_engine = create_own_engine(url, pool_size=20, table_prefix=table_prefix)
        self._stores: list[SqlStore] = []
        install(self.engine, ["outbox"])
        with self.engine.connect() as connection:
            server = detect_capabilities(connection)
        self.capabilities = StoreCapabilities(
            sees_open_writers=self.dialect != "sqlite", skips_locked=server.skip_locked
        )

    def close(self) -> None:
        self._close_stores()
        for engine in (self.engine, self.relay_engine):
            engine.dispose()

    def empty(self) -> None:
        """Reset the tables to their state after `install`, which is faster than creating a new database."""
        self._close_stores()
        with self.engine.begin() as connection:
            for table in (*TABLES, "pillarbox_partition"):
                connection.execute(text(f"DELETE FROM {table}"))

    def _close_stores(self) -> None:
        # Keep the pool, because reconnecting would dominate the test time.
        with mock.patch.object(self.relay_engine, "dispose"):
            for store in self._stores:
                store.close()
        self._stores.clear()

    # Relays -----------------------------------------------------------------------------------------------------------

    def store(self, relay_id: str, *, lease: float = 60.0) -> SqlStore:
        store = SqlStore(self.relay_engine, relay_id=relay_id, lease=lease, host="here", version="1.2.3")
        self._stores.append(store)
        return store

    def relay(self, relay_id: str = "a", *, lease: float = 60.0) -> ManualRelay:
        """Return a registered relay that has acquired all free partitions."""
        return ManualRelay(self.store(relay_id, lease=lease), lease).enter()

    # Events -----------------------------------------------------------------------------------------------------------

    def add(self, messages: Sequence[Message], more: Sequence[Destination] = ()) -> list[int]:
        rows = [insert.build_row(message, more) for message in messages]
        with self.engine.begin() as connection:
            return [
                row_id for i in range(0, len(rows), 1_000) for row_id in insert.insert(connection, rows[i : i + 1_000])
            ]

    def schedule(self, message: Message, seconds: float) -> int:
        due = datetime.now(UTC) + timedelta(seconds=seconds)
        with self.engine.begin() as connection:
            return insert.insert(connection, [insert.build_row(message, due=due)])[0]

    def begin(self) -> "Writer":
        return Writer(self.engine.connect())

    def states(self) -> dict[tuple[int, int], str]:
        rows = self.rows(
            "SELECT id, destination_no, 'SENT' FROM pillarbox_receipt"
            " UNION ALL SELECT id, destination_no, state FROM pillarbox_parked"
            " UNION ALL SELECT id, destination_no, 'PENDING' FROM pillarbox_ready"
        )
        return {(row[0], row[1]): row[2] for row in rows}

    def ordered_states(self) -> list[str]:
        """Return the states of all deliveries, ordered by row ID and destination number."""
        return [state for _, state in sorted(self.states().items())]

    def receipts(self) -> dict[tuple[int, int], StoredReceipt]:
        rows = self.rows(
            "SELECT id, destination_no, relay, token, broker_partition, broker_offset FROM pillarbox_receipt"
        )
        return {(row[0], row[1]): StoredReceipt(*row[2:]) for row in rows}

    def parked(self) -> dict[tuple[int, int], tuple[str, int, str]]:
        rows = self.rows(
            "SELECT id, destination_no, state, attempts, error FROM pillarbox_parked ORDER BY id, destination_no"
        )
        return {(row[0], row[1]): (row[2], row[3], row[4]) for row in rows}

    # Direct table access ----------------------------------------------------------------------------------------------

    def run(self, *statements: str) -> None:
        """Run the statements in one transaction."""
        with self.engine.begin() as connection:
            for statement in statements:
                connection.execute(text(statement))

    def rows(self, sql: str) -> list[tuple[object, ...]]:
        with self.engine.begin() as connection:
            return [tuple(row) for row in connection.execute(text(sql))]

    def advance_time(self, seconds: float) -> None:
        for table, column in DEADLINE_COLUMNS.items():
            earlier = SUBTRACT_SECONDS[self.dialect].format(column=column, seconds=seconds).replace(":", "\\:")
            self.run(f"UPDATE {table} SET {column} = {earlier} WHERE {column} > '1971-01-01'")

    def delete_event_row(self, number: int) -> None:
        self.run(f"DELETE FROM pillarbox_event WHERE id = {number}")

    def delete_ready_row(self, key: DeliveryKey) -> None:
        self.run(
            "DELETE FROM pillarbox_ready WHERE "
            + " AND ".join(f"{name} = {value}" for name, value in key._asdict().items())
        )

    def restore_ready_row(self, delivery: Delivery) -> None:
        values = ", ".join(map(str, (*delivery.key, delivery.key_hash)))
        self.run(f"INSERT INTO pillarbox_ready (partition_no, id, destination_no, key_hash) VALUES ({values})")

    def edit_partition(self, number: int, **columns: int) -> None:
        changes = ", ".join(f"{name} = {value:d}" for name, value in columns.items())
        self.run(f"UPDATE pillarbox_partition SET {changes} WHERE partition_no = {number}")

    def set_lease_duration(self, number: int, seconds: float) -> None:
        with self.engine.begin() as connection:
            until = after(connection, str(seconds))
            connection.execute(
                text(f"UPDATE pillarbox_partition SET leased_until = {until} WHERE partition_no = {number}")
            )

    def delete_partition_rows(self) -> None:
        self.run("DELETE FROM pillarbox_partition")

    def set_mode(self, ordering_key: OrderingKey, mode: str) -> None:
        number, key_hash, destination_hash = ordering_key
        self.run(
            f"UPDATE pillarbox_hold SET mode = '{mode}', due_at = NULL"
            f" WHERE partition_no = {number} AND key_hash = {key_hash} AND destination_hash = {destination_hash}"
        )

    @contextmanager
    def acquiring(self, relay_id: str, numbers: Sequence[int]) -> Iterator[list[int]]:
        with self.engine.begin() as connection:
            request = AcquireRequest.for_partitions(numbers, LeaseTerms(relay_id, 60.0))
            acquired = acquire(connection, statements_for(connection), request, set(), skip_locked=True)
            yield [partition.lease.partition_no for partition in acquired]

    @contextmanager
    def broken_receipts(self) -> Iterator[None]:
        self._rename("pillarbox_receipt", "pillarbox_receipt_gone")
        try:
            yield
        finally:
            self._rename("pillarbox_receipt_gone", "pillarbox_receipt")

    def _rename(self, old: str, new: str) -> None:
        self.run(f"ALTER TABLE {old} RENAME TO {new}")


class Writer:
    """An application transaction that stays open until the test ends it."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def add(self, messages: Sequence[Message]) -> list[int]:
        return insert.insert(self.connection, [insert.build_row(message) for message in messages])

    def commit(self) -> None:
        self.connection.commit()
        self.connection.close()

    def rollback(self) -> None:
        self.connection.rollback()
        self.connection.close()
