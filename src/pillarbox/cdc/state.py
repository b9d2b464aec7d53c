"""The database state of the relay that reads the transaction log: its checkpoint, and which events it has published.

The relay can also hand an event over to polling, by inserting ready rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.cdc.interface import Checkpoint, LoggedEvent
from pillarbox.db import clock, modes
from pillarbox.db.dialects import dialect_of
from pillarbox.db.queries.event_rows import IDS_PER_STATEMENT, count_destinations
from pillarbox.db.queries.ranges import Range
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import sanitize_error
from pillarbox.relay.store import Lease

SWITCH_UNFINISHED: Final = "`pillarbox init --source …` is still running on this outbox, or did not finish."


class LogState(NamedTuple):
    """The single row of ``outbox_cdc``.

    Attributes:
        slot: The name of the replication slot. Empty on MySQL and MariaDB.
        connector: The name of the Debezium connector, if there is one.
        first_id: An exclusive lower bound. Only events with higher row IDs can still await publishing from the log.
        seen_id: The highest row ID that was read up to the checkpoint.
        log_position: The checkpointed log position. A change of mode empties it, so that relays stop publishing.
        lost: Why that position can no longer be used. Empty if it can.
        age: Seconds since the checkpoint was written.
    """

    slot: str
    connector: str | None
    first_id: int
    seen_id: int
    log_position: str
    lost: str
    age: float


class StepDownError(Exception):
    """The relay must stop reading the log, because it has lost a lease or its position in the log."""


@dataclass(frozen=True, slots=True)
class Fence:
    """The leases on all partitions. A relay may read the log only while it holds exactly these leases."""

    owner: str
    leases: frozenset[Lease]

    @property
    def condition(self) -> str:
        """A SQL condition that is true while the leases are held. Its only parameter is the owner."""
        # Each lease has a random number (its nonce), so the sum of the nonces identifies this set of leases.
        nonce_sum = sum(lease.nonce for lease in self.leases)
        return f"(SELECT SUM(nonce) FROM outbox_partition WHERE owner = %s) = {nonce_sum:d}"

    def check(self, connection: Connection) -> None:
        """Raise StepDownError if a lease was lost. Otherwise the leases were held during earlier reads too."""
        if not fetch(connection, f"SELECT {self.condition}", (self.owner,))[0][0]:
            raise StepDownError

    def lock(self, connection: Connection) -> None:
        """Lock the leases until the transaction ends. Raise StepDownError unless they are still held."""
        sql = "SELECT partition_no, token, nonce, owner FROM outbox_partition ORDER BY partition_no FOR UPDATE"
        if {row[:3] for row in fetch(connection, sql) if row[3] == self.owner} != self.leases:
            raise StepDownError


def read_mode(connection: Connection) -> str:
    """Return the outbox's mode, which is one of the constants in `pillarbox.db.modes`."""
    rows = fetch(connection, "SELECT mode FROM outbox_meta WHERE singleton = 1")
    return str(rows[0][0]) if rows else modes.POLLING


def read_log_state(connection: Connection) -> LogState | None:
    """Return the row of ``outbox_cdc``, or None if the outbox uses polling."""
    columns = f"slot, connector, first_id, seen_id, log_position, lost, {clock.age(connection, 'read_at')}"
    rows = fetch(connection, f"SELECT {columns} FROM outbox_cdc WHERE singleton = 1")
    # The absolute age reveals a stopped reader even if the clock was set back.
    return LogState._make([*rows[0][:-1], abs(float(rows[0][-1]))]) if rows else None


def read_checkpoint(connection: Connection) -> Checkpoint:
    """Return the stored checkpoint. It is in the same database as the events, so both agree after a failover."""
    return Checkpoint(*fetch(connection, "SELECT log_position, seen_id FROM outbox_cdc WHERE singleton = 1")[0])


def write_checkpoint(connection: Connection, checkpoint: Checkpoint) -> None:
    """Store the checkpoint at which the next reader starts."""
    sql = (
        f"UPDATE outbox_cdc SET log_position = %s, seen_id = %s, read_at = {clock.now(connection)} WHERE singleton = 1"
    )
    connection.exec_driver_sql(sql, tuple(checkpoint))


def write_heartbeat(connection: Connection) -> bool:
    """Update a timestamp in order to add a transaction to the log. Return False if ``outbox_cdc`` has no row."""
    sql = f"UPDATE outbox_cdc SET read_at = {clock.now(connection)} WHERE singleton = 1"
    return bool(connection.exec_driver_sql(sql).rowcount)


def record_lost_position(connection: Connection, reason: str) -> None:
    """Mark the log position as unusable. Relays stop reading the log until the unpublished events have been queued."""
    sql = "UPDATE outbox_cdc SET lost = %s WHERE singleton = 1 AND lost = ''"
    connection.exec_driver_sql(sql, (sanitize_error(reason),))


def write_ranges(connection: Connection, relay_id: str, ranges: Sequence[Range]) -> None:
    """Record that the events in these ranges of consecutive row IDs were published.

    An existing range with the same last ID is overwritten. This happens if a commit is retried after its reply was
    lost, or if row IDs were reused.
    """
    dialect, columns = dialect_of(connection), ("first_id", "event_id", "sent_at", "relay")
    on_conflict = dialect.on_conflict_update("last_id", columns)
    for part in chunked(ranges, 1_000):
        rows = ",".join([f"({last:d},{first:d},%s,{dialect.now},%s)" for first, last, _ in part])
        sql = f"INSERT INTO outbox_receipt_range (last_id, {', '.join(columns)}) VALUES {rows}{on_conflict}"
        connection.exec_driver_sql(sql, tuple(value for _, _, event_id in part for value in (event_id, relay_id)))


def enqueue_events(connection: Connection, events: Sequence[LoggedEvent], partitions: int) -> None:
    """Insert the ready rows that the application would have inserted for these events in polling mode."""
    rows = [(event.id, event.key_hash or 0, event.more_destinations) for event in events]
    _insert_ready_rows(connection, rows, partitions)


def enqueue_ids(connection: Connection, ids: Sequence[int], partitions: int) -> None:
    """Insert ready rows for the events with these row IDs. The events must have been written without ready rows."""
    for part in chunked(ids, IDS_PER_STATEMENT):
        sql = f"SELECT id, log_key_hash, more_destinations FROM outbox_event WHERE id IN ({','.join(map(str, part))})"
        _insert_ready_rows(connection, fetch(connection, sql), partitions)


def _insert_ready_rows(connection: Connection, events: Iterable[tuple[int, int, str | None]], partitions: int) -> None:
    rows = [
        (key_hash % partitions, row_id, destination_no, key_hash)
        for row_id, key_hash, more_destinations in events
        for destination_no in range(count_destinations(more_destinations) or 1)
    ]
    for part in chunked(sorted(rows), 2_000):
        sql = f"INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash) VALUES {','.join(map(str, part))}"
        connection.exec_driver_sql(sql + dialect_of(connection).on_conflict_ignore("key_hash"))
