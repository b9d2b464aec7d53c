"""What differs between the databases: how one is made, marked as the lab's and dropped, and what a server tells.

Connections that make and drop are in AUTOCOMMIT.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import Any, Final

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from pillarbox_lab.model import NotVisible
from pillarbox_lab.sandboxes.claims import MARK

_QUOTED_MARK: Final = "'" + MARK.replace("'", "''") + "'"


class Postgres:
    """PostgreSQL 12 and newer. The mark is the database's comment, which every session of the server can read."""

    name = "postgres"
    default_port: int | None = 5432
    clock: str | None = "SELECT EXTRACT(EPOCH FROM clock_timestamp())"

    _safety = ("synchronous_commit", "fsync", "full_page_writes", "wal_level", "synchronous_standby_names")

    def create(self, connection: Connection, name: str) -> None:
        """CREATE DATABASE from template0: a session in template1 would be in the way."""
        connection.exec_driver_sql(f'CREATE DATABASE "{name}" TEMPLATE template0')
        connection.exec_driver_sql(f'COMMENT ON DATABASE "{name}" IS {_QUOTED_MARK}')

    def drop(self, connection: Connection, name: str) -> None:
        """With the sessions that are still in it: FORCE is known from 13 on, and ends them itself."""
        there = "SELECT 1 FROM pg_database WHERE datname = :name"
        if connection.execute(text(there), {"name": name}).first() is None:
            return
        others = (
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = :name AND pid <> pg_backend_pid()"
        )
        connection.execute(text(others), {"name": name})
        if (connection.dialect.server_version_info or (0,)) >= (14,):  # FORCE does not wait for readers of the log
            readers = "SELECT pg_terminate_backend(active_pid, 10000) FROM pg_replication_slots WHERE database = :name"
            connection.execute(text(readers), {"name": name})
        force = " WITH (FORCE)" if (connection.dialect.server_version_info or (0,)) >= (13,) else ""
        connection.exec_driver_sql(f'DROP DATABASE IF EXISTS "{name}"{force}')

    def found(self, connection: Connection, prefix: str) -> Mapping[str, bool]:
        """The databases whose names begin so, and whether each has the lab's comment."""
        marked = "SELECT datname, shobj_description(oid, 'pg_database') = :mark FROM pg_database"
        rows = connection.execute(
            text(f"{marked} WHERE starts_with(datname, :prefix)"), {"prefix": prefix, "mark": MARK}
        )
        return {str(name): bool(marked) for name, marked in rows}

    def settings(self, connection: Connection) -> Mapping[str, Any]:
        """Version and what makes a commit durable, as this session has it."""
        asked = text("SELECT name, setting FROM pg_settings WHERE name = ANY(:names)")
        found = {str(name): value for name, value in connection.execute(asked, {"names": list(self._safety)}).all()}
        hidden = NotVisible("the server does not show it to this user")
        return {
            "server_version": str(connection.exec_driver_sql("SHOW server_version").scalar_one()),
            **{name: found.get(name, hidden) for name in self._safety},
        }


class Mysql:
    """MySQL 5.7 and newer. A database has no comment there, so the mark is the comment of a table in it."""

    name = "mysql"
    default_port: int | None = 3306
    clock: str | None = "SELECT UNIX_TIMESTAMP(NOW(6))"  # of the statement's beginning, whatever the time zone

    marker = "lab_marker"
    _safety = ("innodb_flush_log_at_trx_commit", "sync_binlog", "log_bin", "binlog_format", "innodb_doublewrite")
    _no_such_thread = 1094  # ER_NO_SUCH_THREAD

    def create(self, connection: Connection, name: str) -> None:
        """CREATE DATABASE, and at once the marker table. DDL commits by itself: killed in between, only the journal
        tells whose it is."""
        connection.exec_driver_sql(f"CREATE DATABASE `{name}` CHARACTER SET utf8mb4")
        connection.exec_driver_sql(
            f"CREATE TABLE `{name}`.{self.marker} (one INT PRIMARY KEY) COMMENT = {_QUOTED_MARK}"
        )

    def drop(self, connection: Connection, name: str) -> None:
        """With the sessions that are still in it: an open transaction would hold up DROP DATABASE by its locks."""
        others = "SELECT id FROM information_schema.processlist WHERE db = :name AND id <> CONNECTION_ID()"
        for (session,) in connection.execute(text(others), {"name": name}).all():
            try:
                connection.exec_driver_sql(f"KILL {int(session)}")
            except DBAPIError as error:
                if not error.orig or error.orig.args[0] != self._no_such_thread:
                    raise
        connection.exec_driver_sql(f"DROP DATABASE IF EXISTS `{name}`")

    def found(self, connection: Connection, prefix: str) -> Mapping[str, bool]:
        """The databases whose names begin so, and whether each has the marker table."""
        sql = (  # LEFT(), not LIKE: an underscore is a wildcard there
            "SELECT s.schema_name, t.table_comment FROM information_schema.schemata s"
            " LEFT JOIN information_schema.tables t"
            f" ON t.table_schema = s.schema_name AND t.table_name = '{self.marker}'"
            " WHERE LEFT(s.schema_name, :length) = :prefix"
        )
        rows = connection.execute(text(sql), {"prefix": prefix, "length": len(prefix)})
        return {str(name): comment == MARK for name, comment in rows}

    def settings(self, connection: Connection) -> Mapping[str, Any]:
        """Version and what makes a commit durable, as this session has it."""
        listed = ", ".join(f"'{name}'" for name in self._safety)
        rows = connection.exec_driver_sql(f"SHOW VARIABLES WHERE Variable_name IN ({listed})").all()
        found = {str(name).lower(): value for name, value in rows}
        return {
            "server_version": str(connection.exec_driver_sql("SELECT VERSION()").scalar_one()),
            **{name: found.get(name, NotVisible("this server has no such variable")) for name in self._safety},
        }


class Mariadb(Mysql):
    """MariaDB 10.2 and newer: the same, by its own name."""

    name = "mariadb"


class Sqlite:
    """The file database: no network in between, nothing to mark, and this machine's own clock."""

    name = "sqlite"
    default_port: int | None = None
    clock: str | None = None

    def settings(self, connection: Connection) -> Mapping[str, Any]:
        """The library's version, journal mode and when it waits for the disk."""
        synchronous = int(connection.exec_driver_sql("PRAGMA synchronous").scalar_one())
        return {
            "server_version": sqlite3.sqlite_version,
            "journal_mode": connection.exec_driver_sql("PRAGMA journal_mode").scalar_one(),
            "synchronous": ("OFF", "NORMAL", "FULL", "EXTRA")[synchronous],
        }


ServerKind = Postgres | Mysql
SERVERS: Final[Mapping[str, ServerKind]] = {"PostgreSQL": Postgres(), "MySQL": Mysql(), "MariaDB": Mariadb()}
"""By what the product calls them."""
