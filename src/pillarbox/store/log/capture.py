"""An outbox that Debezium reads: where its table is, what the server keeps for the connector, and receipts for it.

In this mode ``outbox_log.slot`` is the connector's name, and ``first_id`` the id up to which events are settled.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import Connection

from ...errors import BadUrl, WrongSource
from ..connections import clock
from ..connections.raw import fetch
from ..connections.server import detect
from ..tables import modes
from ..tables.naming import naming_of, translated
from ..tables.view import of_range
from . import state
from .mysql.position import as_number

HEARTBEAT: Final = "SELECT pg_logical_emit_message(true, 'debezium-heartbeat', '')"

Offset = Mapping[str, Any]
"""As Kafka Connect stores it for Debezium."""

_PAGE: Final = 2_000
_UNSENT: Final = (
    f"NOT EXISTS (SELECT 1 FROM outbox_receipt r WHERE r.id = e.id) AND ({of_range('last_id')}) IS NULL"
    " AND NOT EXISTS (SELECT 1 FROM outbox_parked p"
    " WHERE p.state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD', 'BURIED') AND p.id = e.id)"
)
_SNAPSHOT: Final = f"SELECT e.* FROM outbox_event e WHERE {_UNSENT} ORDER BY e.id"
_PLACE_ON_POSTGRES: Final = (
    "SELECT current_database(), n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace"
    " WHERE c.oid = 'outbox_event'::regclass"
)
_SLOT: Final = (
    "SELECT active, wal_status, pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn), EXISTS (SELECT 1"
    " FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid"
    " WHERE p.pubname = slot_name AND p.pubinsert AND r.prrelid = 'outbox_event'::regclass)"
    " FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()"
)


@dataclass(frozen=True, slots=True)
class CapturedTable:
    """On MySQL and MariaDB ``schema`` is the database. ``snapshot`` selects what a connector without offset sends."""

    server: str
    database: str
    schema: str
    name: str
    snapshot: str


@dataclass(frozen=True, slots=True)
class LogKept:
    """``lost``: why the connector cannot go on. ``behind``: bytes of log it needs. ``read``: is its slot in use?"""

    lost: str = ""
    behind: int | None = None
    read: bool | None = None


def captured_table(connection: Connection) -> CapturedTable:
    """Where the event table is. Raises BadUrl (PB-002) for SQLite."""
    server, naming = detect(connection).server, naming_of(connection.engine)
    if server == "SQLite":
        raise BadUrl("Debezium cannot read SQLite.", fix="Run `pillarbox relay`.")
    place = _PLACE_ON_POSTGRES if server == "PostgreSQL" else "SELECT DATABASE(), DATABASE()"
    ((database, schema),) = fetch(connection, place)
    front = f"{connection.dialect.identifier_preparer.quote_identifier(schema)}.{naming.prefix}"
    return CapturedTable(server, database, schema, naming.name("outbox_event"), translated(_SNAPSHOT, front))


def registered(connection: Connection) -> state.State | None:
    """None unless a connector has the outbox."""
    return state.load(connection) if state.mode_of(connection) == modes.CDC else None


def needs_relay(connection: Connection) -> bool:
    """Whether there is work that Debezium will not do: parked events, second destinations, replays."""
    settled = found.first_id if (found := registered(connection)) else 0
    parked = "SELECT 1 FROM outbox_parked WHERE state IN ('RETRY', 'DEAD', 'SCHEDULED', 'HELD') LIMIT 1"
    ready = f"SELECT 1 FROM outbox_ready WHERE dest > 0 OR id <= {settled:d} LIMIT 1"
    return bool(fetch(connection, parked) or fetch(connection, ready))


def position_of(offset: Offset | None) -> int | None:
    """The broker has all that was committed before this place in the log. None until a snapshot is over."""
    if offset is None or offset.get("snapshot"):
        return None
    return as_number(offset["file"], offset["pos"]) if "file" in offset else offset.get("lsn_commit")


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
    connection.exec_driver_sql(f"UPDATE outbox_log SET read_at = {clock.now(connection)} WHERE one = 1")


def settle_page(connection: Connection, highest: int) -> int | None:
    """Write receipts for the next events up to the id ``highest``. Returns how many; None when all have one."""
    fetch(connection, "SELECT 1 FROM outbox_log FOR UPDATE")
    if (stored := registered(connection)) is None:
        raise WrongSource("The outbox went back to relays meanwhile.", fix="Nothing to do: they send what is left.")
    within = f"e.id > {stored.first_id:d} AND e.id <= {highest:d}"
    page = fetch(connection, f"SELECT e.id FROM outbox_event e WHERE {within} ORDER BY e.id LIMIT {_PAGE}")
    if not page:
        return None
    (first,), (last,) = page[0], page[-1]
    # A replayed event may have been parked while the snapshot was taken.
    settled = connection.exec_driver_sql(
        f"INSERT INTO outbox_receipt (id, dest, sent_at, relay, token) SELECT e.id, 0, {clock.now(connection)},"
        f" 'debezium', 0 FROM outbox_event e WHERE e.id BETWEEN {first:d} AND {last:d} AND {_UNSENT}"
        " AND NOT EXISTS (SELECT 1 FROM outbox_replay y WHERE y.id = e.id)",
        execution_options={"preserve_rowcount": True},
    ).rowcount
    connection.exec_driver_sql(  # of applications that had not yet followed the switch
        "DELETE FROM outbox_ready WHERE partition_no IN (SELECT partition_no FROM outbox_partition) AND dest = 0"
        f" AND id BETWEEN {first:d} AND {last:d} AND EXISTS"
        " (SELECT 1 FROM outbox_receipt r WHERE r.id = outbox_ready.id AND r.relay = 'debezium')"
    )
    connection.exec_driver_sql(f"UPDATE outbox_log SET first_id = {last:d} WHERE one = 1")
    return settled
