"""The log of each kind of server."""

from __future__ import annotations

from sqlalchemy import Connection, Engine

from pillarbox.cdc import state
from pillarbox.cdc.source import Retained, Source
from pillarbox.db.failures import missing_driver, shown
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
        raise missing_driver(error.name or "", shown(engine.url)) from error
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
