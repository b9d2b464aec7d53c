"""The log of each kind of server."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import Connection, Engine

from pillarbox.cdc import state
from pillarbox.cdc.source import Retained, Source
from pillarbox.db import modes
from pillarbox.db.errors import mask_database_url, missing_driver
from pillarbox.db.inspection import has_table
from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError


def source_of(engine: Engine) -> Source:
    """ConfigError (PB-001) for SQLite; MissingDependencyError (PB-003) without psycopg 3 or PyMySQL."""
    if engine.dialect.name == "sqlite":
        raise ConfigError("SQLite has no log that a relay could read.", fix="Leave the source out: the relay polls.")
    try:
        if engine.dialect.name == "postgresql":
            from pillarbox.cdc.postgres.source import PostgresSource

            return PostgresSource()
        from pillarbox.cdc.mysql.source import MysqlSource
    except ImportError as error:
        raise missing_driver(error.name or "", mask_database_url(engine.url)) from error
    return MysqlSource()


def retained(connection: Connection) -> Retained:
    """What the server keeps for the stored position, for somebody who is not the reader.

    The reader may have moved on between the look at the table and the one at the server: then that is no loss.
    """
    stored = state.load(connection)
    if stored is None or not stored.read_to:
        return Retained(state.UNFINISHED)
    found = source_of(connection.engine).retained(connection, stored.slot, stored.read_to)
    has_moved = found.lost and (state.load(connection) or stored).read_to != stored.read_to
    return found._replace(lost=stored.lost or ("" if has_moved else found.lost))


# JOINED The log as an operator sees it, and the one thing that may be done to it without a relay.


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


class LogFacts(NamedTuple):
    """The database's log as a source. ``age``: seconds since ``position`` was stored; ``lost``: why it is of no use.

    ``behind``: bytes that the server has to keep; ``room``: how many more it will, ``expires``: for how many seconds.
    ``failover``: why one may lose the position.
    ``withheld``: why the server hands out nothing new.
    """

    slot: str
    position: str
    age: float
    lost: str = ""
    behind: int = 0
    room: int | None = None
    expires: float | None = None
    failover: str = ""
    withheld: str = ""
