"""A temporary broker for one test of the fault lab: the database broker, in a SQLite file of its own.

The separate file makes it commit independently of the application's database, as any other broker does.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from pillarbox.brokers.database.sql.topics import PARTITIONS, Topics, lock_partitions
from pillarbox.events.destination import Destination, Topic
from pillarbox_lab.model import EventId, NotVisible, Record
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes.reservations import temporary_folder

_LEASE_SECONDS: Final = 3.0  # seconds until another consumer takes over the partitions of a killed one

_POSITIONS_SQL: Final = (
    "SELECT p.partition_no, p.next_offset, o.next_offset FROM pillarbox_broker_partition p"
    " LEFT JOIN pillarbox_broker_offset o ON o.partition_id = p.id AND o.consumer = ? WHERE p.topic = ? ORDER BY 1"
)


@dataclass(slots=True)
class DatabaseBrokerSandbox:
    """A `BrokerSandbox` backed by one file."""

    path: Path
    topic: str
    name: str = "database"
    address: Address | None = None  # a file has no network address

    @property
    def url(self) -> str:
        return f"database+sqlite:///{self.path.as_posix()}"

    @property
    def destination(self) -> Destination:
        """The test's only topic."""
        return Topic(self.topic)

    def source(self, consumer: str) -> str:
        """Return the topic, which all consumer groups share."""
        return self.topic

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        """Return consumer options with a short lease, so that a killed consumer's partitions are reassigned quickly."""
        return {"lease": _LEASE_SECONDS}

    def url_through_proxy(self, port: int) -> str | NotVisible:
        """Return the reason why a proxy cannot be used."""
        return NotVisible("the broker is a SQLite file, so there is no network connection to intercept")

    def records(self) -> tuple[Record, ...]:
        """Return all records by partition and offset."""
        with Topics(self.url) as topics:
            records = topics.records(self.topic)

        return tuple(
            Record(
                EventId(record.headers.get("id", f"{record.topic}[{record.partition}]@{record.offset}")),
                f"{record.topic}[{record.partition}]@{record.offset}",
                dict(record.headers),
            )
            for record in records
        )

    def state(self) -> Mapping[str, Any]:
        """Return the partitions and their end offsets."""
        ends = {number: end for number, end, _ in self._positions("")}
        return {
            "topic": self.topic,
            "partitions": len(ends),
            "replication_factor": 1,
            "min_insync_replicas": NotVisible("a SQLite file has no replicas"),
            "in_sync_replicas": NotVisible("a SQLite file has no replicas"),
            "end_offsets": ends,
            "records": sum(ends.values()),
        }

    def consumer_position(self, consumer: str) -> Mapping[str, Any]:
        """Return the group's committed offset and the end offset of each partition, and the total lag."""
        rows = self._positions(consumer)
        return {
            "group": consumer,
            "committed": {number: committed for number, _, committed in rows},
            "ends": {number: end for number, end, _ in rows},
            "lag": sum(end - (committed or 0) for _, end, committed in rows),
        }

    def settings(self) -> Mapping[str, Any]:
        """Return the fixed settings: each append is one SQLite transaction that is synced to disk."""
        return {
            "broker": self.name,
            "server_version": f"SQLite {sqlite3.sqlite_version}",
            "acknowledged": "after the transaction is synced to disk (synchronous=FULL)",
            "transactions": False,
        }

    def clock_offset(self) -> float | NotVisible:
        """Return 0, because SQLite uses the local clock."""
        return 0.0

    @contextmanager
    def write_lock(self) -> Iterator[None]:
        """Hold the file's only write lock, so that no other process can be writing while the block runs."""
        with closing(sqlite3.connect(self.path, timeout=30.0, isolation_level=None)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            yield

    def _positions(self, group: str) -> list[tuple[int, int, int | None]]:
        """Return the number, the end offset and the group's committed offset of each partition."""
        with closing(sqlite3.connect(self.path, timeout=5.0)) as connection:
            connection.execute("PRAGMA query_only = ON")
            return connection.execute(_POSITIONS_SQL, (group, self.topic)).fetchall()


@contextmanager
def database_broker_sandbox(cell: str) -> Iterator[DatabaseBrokerSandbox]:
    """Create a broker in a temporary folder, and delete it on exit. `cell` is the test's name."""
    with temporary_folder(cell) as folder:
        sandbox = DatabaseBrokerSandbox(folder / "broker.db", folder.name)
        with Topics(sandbox.url) as topics:
            topics.database.create_file()
            topics.database.write(lambda connection: lock_partitions(connection, sandbox.topic, range(PARTITIONS)))
        yield sandbox
