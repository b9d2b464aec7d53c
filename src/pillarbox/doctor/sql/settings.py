"""How the server is set: variables, its clock, its replicas, its room for connections."""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from sqlalchemy import Connection, DateTime, bindparam, column, text

from pillarbox.db import clock


def variables(connection: Connection, *names: str) -> dict[str, str]:
    """Their values as a new session gets them; those that this server does not know are left out."""
    if connection.dialect.name == "sqlite":
        return {name: str(connection.scalar(text(f"PRAGMA {name}"))) for name in names}
    if connection.dialect.name == "postgresql":
        return _named(connection, "SELECT name, setting FROM pg_settings WHERE name IN :names", names)
    return _named(connection, "SHOW VARIABLES WHERE variable_name IN :names", names)


def _status(connection: Connection, *names: str) -> dict[str, str]:
    return _named(connection, "SHOW GLOBAL STATUS WHERE variable_name IN :names", names)


def _named(connection: Connection, sql: str, names: tuple[str, ...]) -> dict[str, str]:
    found = connection.execute(text(sql).bindparams(bindparam("names", names, expanding=True)))
    return {name: str(value) for name, value in found}


def commit_overrides(connection: Connection) -> list[tuple[str, str]]:
    """PostgreSQL: who has a ``synchronous_commit`` of their own in this database, as ALTER names them, and which."""
    sql = (
        "SELECT coalesce('ROLE ' || quote_ident(r.rolname) || coalesce(' IN DATABASE ' || quote_ident(d.datname), ''),"
        " 'DATABASE ' || quote_ident(d.datname), 'ROLE ALL'), lower(split_part(one, '=', 2))"
        " FROM pg_db_role_setting s CROSS JOIN unnest(s.setconfig) one"
        " LEFT JOIN pg_roles r ON r.oid = s.setrole LEFT JOIN pg_database d ON d.oid = s.setdatabase"
        " WHERE starts_with(one, 'synchronous_commit=') AND (d.oid IS NULL OR d.datname = current_database()) LIMIT 20"
    )
    return [(who, value) for who, value in connection.execute(text(sql))]


def now(connection: Connection) -> datetime:
    """The database's clock."""
    query = text(f"SELECT {clock.now(connection)} AS now").columns(column("now", DateTime))
    return clock.aware(connection.execute(query).scalar_one())


class Replication(NamedTuple):
    """``replicas``: who is connected to read the log. ``waits``: a commit waits for one of them.

    PostgreSQL only: ``application_names`` are the replicas' names, and ``has_wildcard`` is true if
    ``synchronous_standby_names`` contains ``*`` on a server that allows logical replication.
    """

    replicas: list[str]
    waits: bool
    application_names: tuple[str, ...] = ()
    has_wildcard: bool = False


def replication(connection: Connection) -> Replication:
    """Only true for a user who sees the sessions of others. MySQL cannot tell a replica from another reader."""
    if connection.dialect.name == "postgresql":
        sql = (
            "SELECT application_name, sync_state FROM pg_stat_replication r WHERE state <> 'backup' AND NOT EXISTS"
            " (SELECT 1 FROM pg_replication_slots s WHERE s.active_pid = r.pid AND s.slot_type = 'logical')"
        )
        found = connection.execute(text(sql)).all()
        asks = connection.scalar(text("SHOW synchronous_commit")) not in ("off", "local")
        waits = asks and any(state in ("sync", "quorum") for _, state in found)
        values = variables(connection, "synchronous_standby_names", "wal_level")
        has_wildcard = "*" in values["synchronous_standby_names"] and values["wal_level"] == "logical"
        names = tuple(sorted({name for name, _ in found}))
        return Replication([f"{name} ({state})" for name, state in found], waits, names, has_wildcard)
    sql = "SELECT CONCAT(user, '@', host) FROM information_schema.processlist WHERE command LIKE 'Binlog Dump%'"
    semi = _status(connection, "Rpl_semi_sync_source_status", "Rpl_semi_sync_master_status")
    return Replication([*connection.scalars(text(sql))], "ON" in semi.values())


def connections(connection: Connection) -> tuple[int, int]:
    """How many the server has, and how many it allows."""
    most = int(variables(connection, "max_connections")["max_connections"])
    if connection.dialect.name == "postgresql":
        return int(connection.scalar(text("SELECT sum(numbackends) FROM pg_stat_database"))), most
    return int(_status(connection, "Threads_connected")["Threads_connected"]), most
