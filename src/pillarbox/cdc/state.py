"""What a reader of the log keeps in the tables: its position, ranges, and the events that it hands over to them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from sqlalchemy import Connection, text

from pillarbox.cdc.buffer import Mark
from pillarbox.cdc.source import Logged
from pillarbox.db import clock, modes
from pillarbox.db.dialects import dialect_of
from pillarbox.db.event_rows import count_destinations
from pillarbox.db.ranges import Range
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import sanitize_error
from pillarbox.relay.store import Lease

UNFINISHED: Final = "`pillarbox init --source …` is at work on this outbox, or did not finish."


class State(NamedTuple):
    """The row of ``outbox_log``; see the schema. ``age``: seconds since ``read_to`` was written."""

    epoch: int
    slot: str
    first_id: int
    seen_id: int
    read_to: str
    lost: str
    age: float


class Deposed(Exception):
    """Not all partitions are this reader's any more."""


@dataclass(frozen=True, slots=True)
class Fence:
    """The right to read the log: the leases of all partitions."""

    owner: str
    leases: frozenset[Lease]

    @property
    def holds(self) -> str:
        """SQL, with the owner as its parameter. Each lease has a random nonce, so their sum tells them from others."""
        nonces = sum(one.nonce for one in self.leases)
        return f"(SELECT SUM(nonce) FROM outbox_partition WHERE owner = %s) = {nonces:d}"

    def check(self, connection: Connection) -> None:
        """Raise Deposed unless it holds now, and so has held for all that was read before."""
        if not fetch(connection, f"SELECT {self.holds}", (self.owner,))[0][0]:
            raise Deposed

    def lock(self, connection: Connection) -> None:
        """The same until the transaction ends."""
        sql = "SELECT partition_no, token, nonce, owner FROM outbox_partition ORDER BY partition_no FOR UPDATE"
        if {row[:3] for row in fetch(connection, sql) if row[3] == self.owner} != self.leases:
            raise Deposed


def mode_of(connection: Connection) -> str:
    """One of :mod:`..tables.modes`."""
    found = fetch(connection, "SELECT mode FROM outbox_meta WHERE singleton = 1")
    return str(found[0][0]) if found else modes.POLLING


def load(connection: Connection) -> State | None:
    """None for an outbox that polls."""
    columns = ", ".join([*State._fields[:-1], clock.age(connection, "read_at")])
    found = connection.execute(text(f"SELECT {columns} FROM outbox_log WHERE singleton = 1")).first()
    return None if found is None else State._make([*found[:-1], float(found[-1])])


def highest_id(connection: Connection) -> int:
    """Of the events that are committed."""
    return int(fetch(connection, "SELECT MAX(id) FROM outbox_event")[0][0] or 0)


def stored_mark(connection: Connection) -> Mark:
    """It came with the tables, and so is of this server's past."""
    return Mark(*fetch(connection, "SELECT read_to, seen_id FROM outbox_log WHERE singleton = 1")[0])


def commit_durably(connection: Connection) -> None:
    """Make the current transaction's commit wait for the disk, even with ``synchronous_commit = off``.

    A replication slot is not transactional. If a crash undid the commit, the slot would no longer match the tables.
    """
    if connection.dialect.name == "postgresql":
        is_off = "current_setting('synchronous_commit') = 'off'"
        fetch(connection, f"SELECT set_config('synchronous_commit', 'local', true) WHERE {is_off}")


def store_mark(connection: Connection, mark: Mark) -> None:
    """From here the next reader begins."""
    sql = f"UPDATE outbox_log SET read_to = %s, seen_id = %s, read_at = {clock.now(connection)} WHERE singleton = 1"
    connection.exec_driver_sql(sql, tuple(mark))


def store_loss(connection: Connection, reason: str) -> None:
    """No reader goes on until a relay or `init` has queued the unsent events and taken a new position."""
    connection.exec_driver_sql(
        "UPDATE outbox_log SET lost = %s WHERE singleton = 1 AND lost = ''", (sanitize_error(reason),)
    )


def store_ranges(connection: Connection, relay: str, ranges: Sequence[Range]) -> None:
    """Over those of an attempt whose answer was lost, or of ids that were drawn before."""
    names = ("first_id", "event_id", "sent_at", "relay")
    if connection.dialect.name == "postgresql":
        again = "ON CONFLICT (last_id) DO UPDATE SET " + ", ".join(f"{name} = excluded.{name}" for name in names)
    else:
        again = "ON DUPLICATE KEY UPDATE " + ", ".join(f"{name} = VALUES({name})" for name in names)
    for part in chunked(ranges, 1_000):
        rows = ",".join([f"({last:d},{first:d},%s,{clock.now(connection)},%s)" for first, last, _ in part])
        sql = f"INSERT INTO outbox_range (last_id, {', '.join(names)}) VALUES {rows} {again}"
        connection.exec_driver_sql(sql, tuple(value for one in part for value in (one.event_id, relay)))


def queue(connection: Connection, events: Sequence[Logged], partitions: int) -> None:
    """Make these events what a polling writer would have made them."""
    _make_ready(connection, [(one.id, one.key_hash or 0, one.more_destinations) for one in events], partitions)


def queue_rows(connection: Connection, ids: Sequence[int], partitions: int) -> None:
    """The same for events in the table that were written alone."""
    for part in chunked(ids, 1_000):
        sql = f"SELECT id, log_key_hash, more_destinations FROM outbox_event WHERE id IN ({','.join(map(str, part))})"
        _make_ready(connection, fetch(connection, sql), partitions)


def _make_ready(connection: Connection, events: Iterable[tuple[int, int, str | None]], partitions: int) -> None:
    rows = [
        (key_hash % partitions, row, destination_no, key_hash)
        for row, key_hash, more in events
        for destination_no in range(count_destinations(more) or 1)
    ]
    for part in chunked(sorted(rows), 2_000):
        sql = f"INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) VALUES {','.join(map(str, part))}"
        connection.exec_driver_sql(sql + dialect_of(connection).on_conflict_ignore("key_hash"))
