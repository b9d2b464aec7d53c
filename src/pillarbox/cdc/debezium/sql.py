"""An outbox that Debezium reads: where its table is, what the server keeps for the connector, and receipts for it.

In this mode ``outbox_log.slot`` is the connector's name, and ``first_id`` the id up to which events are settled.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.brokers.consuming import StoredRecord
from pillarbox.cdc import state
from pillarbox.cdc.mysql.position import as_number
from pillarbox.db import clock, modes
from pillarbox.db import incidents as notes
from pillarbox.db.inspection import can_be_synchronous, detect_capabilities
from pillarbox.db.naming import add_prefix, naming_of
from pillarbox.db.raw_sql import fetch
from pillarbox.db.status_view import range_column
from pillarbox.db.tls import Tls, tls_in_use
from pillarbox.errors import InvalidUrlError, SourceMismatchError

HEARTBEAT: Final = "SELECT pg_logical_emit_message(true, 'debezium-heartbeat', '')"

Offset = Mapping[str, Any]
"""As Kafka Connect stores it for Debezium."""

_PAGE: Final = 2_000
_EVENT_ID: Final = re.compile(r"[!-~]{1,36}")
_UNSENT: Final = (
    f"NOT EXISTS (SELECT 1 FROM outbox_receipt r WHERE r.id = e.id) AND ({range_column('last_id')}) IS NULL"
    " AND NOT EXISTS (SELECT 1 FROM outbox_parked p"
    " WHERE p.state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD', 'DISCARDED') AND p.id = e.id)"
)
_SNAPSHOT: Final = f"SELECT e.* FROM outbox_event e WHERE {_UNSENT} ORDER BY e.id"
_PLACE_ON_POSTGRES: Final = (
    "SELECT current_database(), n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace"
    " WHERE c.oid = 'outbox_event'::regclass"
)
_SLOT: Final = (
    "SELECT active, wal_status, pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn), EXISTS (SELECT 1"
    " FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid"
    " WHERE p.pubname = slot_name AND p.pubinsert AND r.prrelid = 'outbox_event'::regclass"
    " AND to_jsonb(r) ->> 'prqual' IS NULL)"
    " FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()"
)


@dataclass(frozen=True, slots=True)
class CapturedTable:
    """On MySQL and MariaDB ``schema`` is the database. ``snapshot`` selects what a connector without offset sends.

    ``tls``: the options of the application's connections; None if they are unknown.
    """

    server: str
    database: str
    schema: str
    name: str
    snapshot: str
    tls: Tls | None


@dataclass(frozen=True, slots=True)
class LogKept:
    """``lost``: why the connector cannot go on. ``behind``: bytes of log it needs. ``read``: is its slot in use?"""

    lost: str = ""
    behind: int | None = None
    read: bool | None = None


class Unsettled(NamedTuple):
    """An event without a receipt. ``id`` is its row ID."""

    id: int
    event_id: str
    topic: str
    recorded_at: datetime


@dataclass(frozen=True, slots=True)
class Skipped:
    """The number of events that the connector has passed but that are not in Kafka, and the range of their row IDs."""

    events: int
    first_id: int
    last_id: int


def captured_table(connection: Connection) -> CapturedTable:
    """Where the event table is. Raises InvalidUrlError (PB-002) for SQLite."""
    server, naming = detect_capabilities(connection).server, naming_of(connection.engine)
    if server == "SQLite":
        raise InvalidUrlError("Debezium cannot read SQLite.", fix="Run `pillarbox relay`.")
    place = _PLACE_ON_POSTGRES if server == "PostgreSQL" else "SELECT DATABASE(), DATABASE()"
    ((database, schema),) = fetch(connection, place)
    front = f"{connection.dialect.identifier_preparer.quote_identifier(schema)}.{naming.prefix}"
    snapshot = add_prefix(_SNAPSHOT, front)
    return CapturedTable(server, database, schema, naming.name("outbox_event"), snapshot, tls_in_use(connection))


def registered(connection: Connection) -> state.State | None:
    """None unless a connector has the outbox."""
    return state.load(connection) if state.mode_of(connection) == modes.CDC else None


def needs_relay(connection: Connection) -> bool:
    """Whether there is work that Debezium will not do: parked events, second destinations, replays."""
    settled = found.first_id if (found := registered(connection)) else 0
    parked = "SELECT 1 FROM outbox_parked WHERE state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD') LIMIT 1"
    ready = f"SELECT 1 FROM outbox_ready WHERE destination_no > 0 OR id <= {settled:d} LIMIT 1"
    return bool(fetch(connection, parked) or fetch(connection, ready))


def position_of(offset: Offset | None) -> int | None:
    """The connector has passed all that was committed before this position. None until a snapshot is over."""
    if offset is None or offset.get("snapshot"):
        return None
    return as_number(offset["file"], offset["pos"]) if "file" in offset else offset.get("lsn_commit")


def counts_as_standby(connection: Connection) -> bool:
    """Whether PostgreSQL may count the connector as a synchronous standby. On MySQL a client has to ask for that."""
    if connection.dialect.name != "postgresql":
        return False
    return can_be_synchronous(fetch(connection, "SHOW synchronous_standby_names")[0][0], "Debezium Streaming")


def log_kept(connection: Connection, name: str, offset: Offset | None) -> LogKept:
    """What the server says of the connector of this name; Connect calls one RUNNING whose slot is lost."""
    if connection.dialect.name == "postgresql":
        return _slot(connection, name, has_begun=offset is not None)
    if offset is None:
        return LogKept()
    sizes = {file: size for file, size, *_ in fetch(connection, "SHOW BINARY LOGS")}
    if sizes.get(offset["file"], -1) < offset["pos"]:
        return LogKept(f"The server no longer has {offset['file']}:{offset['pos']}; its log begins with {min(sizes)}.")
    later = sum(size for file, size in sizes.items() if as_number(file, 0) >= as_number(offset["file"], 0))
    return LogKept(behind=later - offset["pos"])


def _slot(connection: Connection, name: str, *, has_begun: bool) -> LogKept:
    rows = fetch(connection, _SLOT, (name,))
    if not rows:
        return LogKept(f"The slot {name} is gone: dropped, or left behind by a failover." if has_begun else "")
    ((active, status, behind, published),) = rows
    if status == "lost":
        return LogKept(f"The server has invalidated the slot {name} (max_slot_wal_keep_size).")
    return LogKept("" if published else f"The publication {name} leaves out the events.", int(behind or 0), active)


def stir(connection: Connection) -> None:
    """Write something to the log: on an idle MySQL server a connector's offset stays before the last transaction."""
    connection.exec_driver_sql(f"UPDATE outbox_log SET read_at = {clock.now(connection)} WHERE singleton = 1")


def unsettled_page(connection: Connection, after: int, highest: int) -> tuple[list[Unsettled], int | None]:
    """The events without a receipt among the next rows up to ``highest``, and the ``after`` of the following page."""
    after = max(after, _registered(connection).first_id)
    page = f"SELECT id FROM outbox_event WHERE id > {after:d} AND id <= {highest:d} ORDER BY id LIMIT {_PAGE}"
    ((last,),) = fetch(connection, f"SELECT MAX(id) FROM ({page}) p")
    return ([], None) if last is None else (_unsettled(connection, f"e.id > {after:d} AND e.id <= {last:d}"), last)


def overdue_sample(connection: Connection, seconds: float) -> list[Unsettled]:
    """The newest events without a receipt that were written more than ``seconds`` ago; at most one page of them."""
    after = _registered(connection).first_id
    old = f"SELECT id FROM outbox_event WHERE id > {after:d} AND {clock.age(connection, 'recorded_at')} > {seconds:f}"
    ((first, last),) = fetch(connection, f"SELECT MIN(id), MAX(id) FROM ({old} ORDER BY id DESC LIMIT {_PAGE}) p")
    return [] if last is None else _unsettled(connection, f"e.id BETWEEN {first:d} AND {last:d}")


def store_receipts(connection: Connection, topic: str, records: Sequence[StoredRecord], highest: int) -> int:
    """Write a receipt for each unsettled event up to ``highest`` that is among these records. Returns how many."""
    _lock_registration(connection)
    # Other producers may write to the topic, with IDs that the database cannot compare with its ASCII column.
    by_id = {record.event_id: record for record in reversed(records) if _EVENT_ID.fullmatch(record.event_id)}
    if not by_id:
        return 0
    rows = fetch(
        connection,
        f"SELECT e.id, e.event_id, e.destination FROM outbox_event e"
        f" WHERE e.event_id IN ({', '.join(['%s'] * len(by_id))}) AND {_UNSENT}",
        tuple(by_id),
    )
    matches = {row: by_id[event_id] for row, event_id, destination in rows if destination == topic and row <= highest}
    if not matches:
        return 0
    values = ", ".join(
        f"({row:d}, 0, {clock.now(connection)}, 'debezium', 0, {record.partition:d}, {record.offset:d})"
        for row, record in sorted(matches.items())
    )
    connection.exec_driver_sql(  # ready rows of applications that had not yet followed the switch
        "DELETE FROM outbox_ready WHERE partition_no IN (SELECT partition_no FROM outbox_partition) AND destination_no = 0"
        f" AND id IN ({', '.join(map(str, matches))})"
    )
    connection.exec_driver_sql(
        f"INSERT INTO outbox_receipt (id, destination_no, sent_at, relay, token, broker_partition, broker_offset) VALUES {values}"
    )
    return len(matches)


def store_progress(connection: Connection, highest: int, skipped: Skipped | None) -> None:
    """Record the result of a settlement. ``first_id`` stays below skipped events, so they remain PENDING."""
    _lock_registration(connection)
    settled = skipped.first_id - 1 if skipped else highest
    connection.exec_driver_sql(f"UPDATE outbox_log SET first_id = {settled:d} WHERE first_id < {settled:d}")
    if skipped is None:
        forget_skipped(connection)
    else:
        kind, ids = notes.CDC_SKIPPED, (skipped.first_id, skipped.last_id)
        notes.write(connection, kind, by="cdc settle", subject=str(skipped.events), ids=ids, incident_id=kind)


def load_skipped(connection: Connection) -> Skipped | None:
    """The events that the last settlement did not find in Kafka."""
    rows = notes.newest(connection, notes.CDC_SKIPPED, 1)
    return Skipped(int(rows[0].subject), rows[0].first_id, rows[0].last_id) if rows else None


def forget_skipped(connection: Connection) -> None:
    """Delete the record of skipped events."""
    notes.remove(connection, notes.CDC_SKIPPED)


def _unsettled(connection: Connection, condition: str) -> list[Unsettled]:
    columns = "e.id, e.event_id, e.destination, e.recorded_at"
    rows = fetch(connection, f"SELECT {columns} FROM outbox_event e WHERE {condition} AND {_UNSENT} ORDER BY e.id")
    return [Unsettled(row, event_id, topic, clock.aware(recorded_at)) for row, event_id, topic, recorded_at in rows]


def _lock_registration(connection: Connection) -> None:
    fetch(connection, "SELECT 1 FROM outbox_log FOR UPDATE")
    _registered(connection)


def _registered(connection: Connection) -> state.State:
    if (stored := registered(connection)) is None:
        raise SourceMismatchError(
            "The outbox went back to relays meanwhile.", fix="Nothing to do: they send what is left."
        )
    return stored
