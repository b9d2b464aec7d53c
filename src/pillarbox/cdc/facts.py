"""The log as an operator sees it, and the one thing that may be done to it without a relay."""

from __future__ import annotations

from sqlalchemy import Connection, Engine

from pillarbox.cdc import state
from pillarbox.cdc.sources import retained, source_of
from pillarbox.db import modes
from pillarbox.db.catalog import has_table
from pillarbox.db.transactions import Transactions
from pillarbox.ops.facts import LogFacts


def stored(connection: Connection) -> LogFacts | None:
    """What the tables say, which takes no further rights; None for an outbox that polls."""
    if state.mode_of(connection) == modes.CDC:  # the position is Connect's: `pillarbox cdc check` asks there
        return None
    found = state.load(connection) if has_table(connection, "outbox_log") else None
    if found is None:
        return None
    lost = found.lost or ("" if found.read_to else state.UNFINISHED)
    return LogFacts(found.slot, found.read_to, found.age, lost)


def with_server(connection: Connection, found: LogFacts) -> LogFacts:
    """And what the server keeps. MySQL tells that only with REPLICATION CLIENT."""
    return found._replace(**retained(connection)._asdict())


def drop_slot_over(engine: Engine, limit: int, *, dry_run: bool = False) -> str:
    """Drop the slot if it keeps more than ``limit`` bytes of WAL; says so, or nothing.

    The events stay in the table.
    """
    tables = Transactions(engine)
    found = tables.read(stored)
    if found is None or not found.slot or (behind := tables.read(retained).behind) <= limit:
        return ""
    keeps = f"The slot {found.slot} kept {behind / 2**20:,.0f} MiB of WAL"
    if dry_run:
        return f"{keeps}, and would be dropped."
    said = f"{keeps}, and was dropped by `prune --drop-slot-over`."
    tables.write(lambda connection: state.store_loss(connection, said))
    tables.write(lambda connection: source_of(engine).remove(connection, found.slot))
    return said
