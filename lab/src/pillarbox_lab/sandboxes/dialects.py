"""The SQL that differs between databases: creating, marking, listing and dropping them, and reading their settings.

A *marker* is a comment that identifies a database as a temporary one that the fault lab created and may drop.
The connections passed to ``create`` and ``drop`` must be in autocommit mode.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from typing import Any, Final

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from pillarbox_lab.model import NotVisible
from pillarbox_lab.sandboxes.reservations import OWNERSHIP_MARKER

_QUOTED_MARKER: Final = "'" + OWNERSHIP_MARKER.replace("'", "''") + "'"


class Postgres:
    """PostgreSQL 12 and newer. The marker is the database's comment, which every session can read."""

    name = "postgres"
    default_port: int | None = 5432
    clock_sql: str | None = "SELECT EXTRACT(EPOCH FROM clock_timestamp())"

    _durability_settings = ("synchronous_commit", "fsync", "full_page_writes", "wal_level", "synchronous_standby_names")

    def create(self, connection: Connection, name: str) -> None:
        """Create and mark a database.

        PostgreSQL cannot copy a template that has open sessions. Unlike the default template, template0 allows none.
        """
        connection.exec_driver_sql(f'CREATE DATABASE "{name}" TEMPLATE template0')
        connection.exec_driver_sql(f'COMMENT ON DATABASE "{name}" IS {_QUOTED_MARKER}')

    def drop(self, connection: Connection, name: str) -> None:
        """End all sessions in a database and drop it. On PostgreSQL 13+, FORCE ends sessions that start meanwhile."""
        exists = "SELECT 1 FROM pg_database WHERE datname = :name"
        if connection.execute(text(exists), {"name": name}).first() is None:
            return

        other_sessions = (
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = :name AND pid <> pg_backend_pid()"
        )
        connection.execute(text(other_sessions), {"name": name})
        if (connection.dialect.server_version_info or (0,)) >= (14,):
            # An active replication slot makes the drop fail even with FORCE, so wait until its reader has exited.
            readers = "SELECT pg_terminate_backend(active_pid, 10000) FROM pg_replication_slots WHERE database = :name"
            connection.execute(text(readers), {"name": name})

        version = connection.dialect.server_version_info or (0,)
        force = " WITH (FORCE)" if version >= (13,) else ""
        connection.exec_driver_sql(f'DROP DATABASE IF EXISTS "{name}"{force}')

    def list_databases(self, connection: Connection, prefix: str) -> Mapping[str, bool]:
        """Return the databases whose names start with ``prefix``, and whether each has the lab's marker."""
        query = "SELECT datname, shobj_description(oid, 'pg_database') = :mark FROM pg_database"
        rows = connection.execute(
            text(f"{query} WHERE starts_with(datname, :prefix)"), {"prefix": prefix, "mark": OWNERSHIP_MARKER}
        )
        return {str(name): bool(marked) for name, marked in rows}

    def settings(self, connection: Connection) -> Mapping[str, Any]:
        """Return the server's version and this session's durability settings."""
        query = text("SELECT name, setting FROM pg_settings WHERE name = ANY(:names)")
        values = {
            str(name): value
            for name, value in connection.execute(query, {"names": list(self._durability_settings)}).all()
        }
        hidden = NotVisible("this user may not read the setting")
        return {
            "server_version": str(connection.exec_driver_sql("SHOW server_version").scalar_one()),
            **{name: values.get(name, hidden) for name in self._durability_settings},
        }


class Mysql:
    """MySQL 5.7 and newer. Databases have no comments in MySQL, so the marker is the comment of a table."""

    name = "mysql"
    default_port: int | None = 3306
    clock_sql: str | None = "SELECT UNIX_TIMESTAMP(NOW(6))"  # the Unix time at which the statement started

    marker_table = "lab_marker"
    _durability_settings = (
        "innodb_flush_log_at_trx_commit",
        "sync_binlog",
        "log_bin",
        "binlog_format",
        "innodb_doublewrite",
    )
    _no_such_thread = 1094  # ER_NO_SUCH_THREAD

    def create(self, connection: Connection, name: str) -> None:
        """Create a database and its marker table.

        Each DDL statement commits separately. If the lab is killed between them, the database has no marker. The lab
        still recognizes the database by its name, which was recorded in a local file beforehand.
        """
        connection.exec_driver_sql(f"CREATE DATABASE `{name}` CHARACTER SET utf8mb4")
        connection.exec_driver_sql(
            f"CREATE TABLE `{name}`.{self.marker_table} (one INT PRIMARY KEY) COMMENT = {_QUOTED_MARKER}"
        )

    def drop(self, connection: Connection, name: str) -> None:
        """End all sessions in a database and drop it. The locks of an open transaction would block the drop."""
        own_id = connection.exec_driver_sql("SELECT CONNECTION_ID()").scalar_one()
        # MySQL 9.7 fails a query of information_schema.processlist while any statement contains an emoji.
        sessions = connection.exec_driver_sql("SHOW PROCESSLIST")
        for session in [row.Id for row in sessions if row.db == name and row.Id != own_id]:
            try:
                connection.exec_driver_sql(f"KILL {int(session)}")
            except DBAPIError as error:
                if not error.orig or error.orig.args[0] != self._no_such_thread:
                    raise
        connection.exec_driver_sql(f"DROP DATABASE IF EXISTS `{name}`")

    def list_databases(self, connection: Connection, prefix: str) -> Mapping[str, bool]:
        """Return the databases whose names start with ``prefix``, and whether each has the lab's marker."""
        sql = (  # LIKE would treat the underscores in the prefix as wildcards
            "SELECT s.schema_name, t.table_comment FROM information_schema.schemata s"
            " LEFT JOIN information_schema.tables t"
            f" ON t.table_schema = s.schema_name AND t.table_name = '{self.marker_table}'"
            " WHERE LEFT(s.schema_name, :length) = :prefix"
        )
        rows = connection.execute(text(sql), {"prefix": prefix, "length": len(prefix)})
        return {str(name): comment == OWNERSHIP_MARKER for name, comment in rows}

    def settings(self, connection: Connection) -> Mapping[str, Any]:
        """Return the server's version and this session's durability settings."""
        names = ", ".join(f"'{name}'" for name in self._durability_settings)
        rows = connection.exec_driver_sql(f"SHOW VARIABLES WHERE Variable_name IN ({names})").all()
        values = {str(name).lower(): value for name, value in rows}
        return {
            "server_version": str(connection.exec_driver_sql("SELECT VERSION()").scalar_one()),
            **{
                name: values.get(name, NotVisible("this server has no such variable"))
                for name in self._durability_settings
            },
        }


class Mariadb(Mysql):
    """MariaDB 10.2 and newer, which accepts the same SQL as MySQL."""

    name = "mariadb"


class Sqlite:
    """SQLite, which needs no marker and uses the local clock."""

    name = "sqlite"
    default_port: int | None = None
    clock_sql: str | None = None

    def settings(self, connection: Connection) -> Mapping[str, Any]:
        """Return the library's version, journal mode and ``synchronous`` setting."""
        synchronous = int(connection.exec_driver_sql("PRAGMA synchronous").scalar_one())
        return {
            "server_version": sqlite3.sqlite_version,
            "journal_mode": connection.exec_driver_sql("PRAGMA journal_mode").scalar_one(),
            "synchronous": ("OFF", "NORMAL", "FULL", "EXTRA")[synchronous],
        }


ServerDialect = Postgres | Mysql
SERVERS: Final[Mapping[str, ServerDialect]] = {"PostgreSQL": Postgres(), "MySQL": Mysql(), "MariaDB": Mariadb()}
"""The dialects by server name, as reported by ``detect_capabilities``."""
