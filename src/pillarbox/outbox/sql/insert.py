"""Writing events: the statements of one ``add``, and nothing else. No guard, no encoding, no commit.

==========  ==========================  =====================================================
server      one event                   many events
==========  ==========================  =====================================================
PostgreSQL  1 statement                 1 statement
MySQL       2 inserts                   3 for each MiB: insert, read the ids, insert
SQLite      2 inserts                   3: insert, read the ids (500 at a time), insert
==========  ==========================  =====================================================

MySQL reads the ids by event id with a plain SELECT, which sees the transaction's own rows and locks nothing:
``INSERT … SELECT`` under the caller's REPEATABLE READ would take next-key locks. Consecutive ids are not assumed
(``auto_increment_increment``, Galera). Row ids follow the order of the list on every server.

An event that goes later is written to the parked table instead, in as many statements (:mod:`.writers.scheduled`).

The statements go through a small :class:`Executor`, so that a cursor other than SQLAlchemy's can run them.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any, Final

from sqlalchemy import Connection, CursorResult

from pillarbox.db import modes
from pillarbox.db.naming import PLAIN, Naming, add_prefix
from pillarbox.db.raw_sql import with_paramstyle
from pillarbox.outbox.sql import scheduled
from pillarbox.outbox.sql.alone import write_alone
from pillarbox.outbox.sql.mysql import write_mysql
from pillarbox.outbox.sql.postgres import write_postgresql
from pillarbox.outbox.sql.rows import Executor, Row, Write, as_text, build_row, naive
from pillarbox.outbox.sql.sqlite import write_sqlite

__all__ = ["ConnectionExecutor", "Executor", "Row", "build_row", "find_stored_ids", "insert", "insert_with", "is_past"]

WRITERS: Final[dict[str, Write]] = {
    "postgresql": write_postgresql,
    "mysql": write_mysql,
    "mariadb": write_mysql,
    "sqlite": write_sqlite,
}


def is_past(execute: Executor, dialect_name: str, due: datetime) -> bool:
    """Whether the database's clock has passed ``due`` (UTC)."""
    shown = {"postgresql": due, "sqlite": as_text(due)}.get(dialect_name, naive(due))
    return bool(execute.returned(scheduled.PAST[dialect_name], (shown,))[0][0])


def insert(connection: Connection, rows: Sequence[Row], mode: str = modes.POLLING) -> list[int]:
    """Insert events and their deliveries in the connection's transaction; returns their row ids in order.

    In a ``mode`` in which the log carries them away they are written alone, and no ids are read.
    """
    return insert_with(ConnectionExecutor(connection), connection.dialect.name, rows, mode)


def insert_with(execute: Executor, dialect_name: str, rows: Sequence[Row], mode: str = modes.POLLING) -> list[int]:
    """The same through any executor."""
    if not rows:
        return []
    if mode not in modes.LOG_ONLY or rows[0].later is not None:
        return WRITERS[dialect_name](execute, rows)
    write_alone(execute, dialect_name, rows)
    return []


def find_stored_ids(execute: Executor, event_ids: Sequence[str]) -> list[str]:
    """Those of the ids that are in the table, in order."""
    found: set[str] = set()
    for start in range(0, len(event_ids), 500):
        part = event_ids[start : start + 500]
        sql = f"SELECT event_id FROM outbox_event WHERE event_id IN ({', '.join('?' * len(part))}) LIMIT {len(part)}"
        found.update(one[0] for one in execute.returned(sql, part))
    return [event_id for event_id in event_ids if event_id in found]


class ConnectionExecutor:
    """SQLAlchemy's connection as an executor. Statements pass as driver SQL: nothing is compiled per call.

    ``naming`` puts the outbox's prefix in; the connection is the application's, where no listener does.
    """

    __slots__ = ("_connection", "_naming", "_style", "bytes_as_hex", "statements")

    def __init__(self, connection: Connection, naming: Naming = PLAIN) -> None:
        self._connection = connection
        self._naming = naming
        self.statements = 0
        """How many have succeeded: after a failure, whether part of the write stands in the transaction."""
        self._style = connection.dialect.paramstyle
        self.bytes_as_hex = connection.dialect.driver == "aiomysql"

    def inserted(self, sql: str, parameters: Sequence[object]) -> int:
        result = self._connection.exec_driver_sql(render_sql(sql, self._style, self._naming), tuple(parameters))
        self.statements += 1
        return result.lastrowid or 0

    def insert_each(self, sql: str, parameters: Sequence[Sequence[object]]) -> None:
        self._connection.exec_driver_sql(render_sql(sql, self._style, self._naming), [tuple(one) for one in parameters])
        self.statements += 1

    def counted(self, sql: str, parameters: Sequence[object]) -> int:
        return self._run(sql, parameters).rowcount

    def returned(self, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        return self._run(sql, parameters).all()

    def _run(self, sql: str, parameters: Sequence[object]) -> CursorResult[Any]:
        sql = render_sql(sql, self._style, self._naming)
        if self._connection.dialect.driver == "psycopg":
            # It sends lists as text, and escapes their bytes once too often where standard_conforming_strings is off.
            sql = sql.replace("%s AS bytea[]", "%b AS bytea[]")
        return self._connection.exec_driver_sql(sql, tuple(parameters))


_KEPT: Final = 4_096
"""Longer statements, of many events at once, are made anew each time."""


def render_sql(sql: str, paramstyle: str, naming: Naming) -> str:
    """The statement as the driver gets it; made once for each text."""
    return _said(sql, paramstyle, naming.qualifier) if len(sql) <= _KEPT else with_paramstyle(naming(sql), paramstyle)


@lru_cache(maxsize=1_024)
def _said(sql: str, paramstyle: str, front: str) -> str:
    return with_paramstyle(add_prefix(sql, front), paramstyle)
