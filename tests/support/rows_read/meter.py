"""Count the rows that the database reads for each statement that Pillarbox sends from this process.

The hooks are in the drivers, because some statements bypass SQLAlchemy.
"""

import inspect
import json
import math
import re
import sqlite3
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from weakref import WeakSet

import psycopg
import pymysql
import pytest
from sqlalchemy import Engine, Pool, event

HELPER_MODULES = (
    "pillarbox.brokers.database.connection",
    "pillarbox.db.connections.",
    "pillarbox.db.drivers.",
    "pillarbox.db.naming",
    "pillarbox.db.raw_sql",
)
"""These modules send the statements of their callers."""

COMBINED_STATEMENTS = "db.connections.round_trips:CombinedStatements"
"""The sender of the statements that go directly to libpq, together with BEGIN or COMMIT."""

ROWS_PER_INDEX_PAGE = 200
SQLITE_INSTRUCTIONS_PER_ROW = 10
SQLITE_ROWS_PER_CALLBACK = 100


class Reading(NamedTuple):
    """What one statement has read. `rows` is infinite if it timed out, and the server could not report a count."""

    rows: float
    sql: str


class Meter:
    """Keeps the largest reading of each function that sends statements. A function's name is `module:name`.

    Args:
        callers: A statement is attributed to one of these functions even if it sends the statement through others.
    """

    def __init__(self, callers: Collection[str]) -> None:
        self._callers = callers
        self.final_sizes: dict[str, int] = {}  # of the tables that grow while they are measured
        self.largest: dict[str, Reading] = {}
        self._lock = threading.Lock()

    def find_sender(self, sql: str) -> str | None:
        """Return the function that is sending `sql`, or None if the statement does not count."""
        if "pillarbox_" not in sql or re.search("information_schema|performance_schema", sql):
            return None

        innermost = None
        frame = inspect.currentframe()
        while frame is not None:
            module = frame.f_globals.get("__name__", "")
            if module.startswith("pillarbox.") and not module.startswith(HELPER_MODULES):
                function = frame.f_code.co_qualname.partition(".<locals>")[0]
                name = f"{module.removeprefix('pillarbox.')}:{function}"
                if name in self._callers:
                    return name
                innermost = innermost or name
            frame = frame.f_back
        return innermost

    def record(self, sender: str, rows: float, sql: str) -> None:
        with self._lock:
            if sender not in self.largest or rows > self.largest[sender].rows:
                self.largest[sender] = Reading(rows, sql)


@contextmanager
def count_rows(engine: Engine, callers: Collection[str] = ()) -> Iterator[Meter]:
    """Measure the connections to the engine's database that are opened inside the block."""
    meter = Meter(callers)
    if engine.dialect.name == "postgresql":
        hooks = _hook_psycopg(meter, engine)
    elif engine.dialect.name == "sqlite":
        hooks = _hook_sqlite(meter)
    else:
        hooks = _hook_pymysql(meter)

    with hooks:
        yield meter


# MySQL and MariaDB


@contextmanager
def _hook_pymysql(meter: Meter) -> Iterator[None]:
    """Compare the session's counters before and after each statement. They include the rows of temporary tables."""
    execute = pymysql.cursors.Cursor.execute
    configured = WeakSet[Any]()

    def read_counters(connection: Any) -> int:
        with connection.cursor() as cursor:
            if connection not in configured:
                # The counters would miss the rows that the storage engine rejects.
                execute(cursor, "SET optimizer_switch = 'index_condition_pushdown=off'")
                configured.add(connection)
            execute(cursor, "SHOW SESSION STATUS LIKE 'Handler_read%'")
            return sum(int(count) for _name, count in cursor.fetchall())

    def execute_and_count(cursor: Any, query: Any, args: Any = None) -> int:
        sql = query if isinstance(query, str) else query.decode(errors="replace")
        sender = meter.find_sender(sql)
        if sender is None:
            return execute(cursor, query, args)

        before = read_counters(cursor.connection)
        try:
            return execute(cursor, query, args)
        except pymysql.OperationalError as error:
            if "timed out" in str(error):  # The client has closed the connection.
                meter.record(sender, math.inf, sql)
            raise
        finally:
            if cursor.connection.open:
                meter.record(sender, read_counters(cursor.connection) - before, sql)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pymysql.cursors.Cursor, "execute", execute_and_count)
        yield


# PostgreSQL

_AUTO_EXPLAIN_SETTINGS = (
    "session_preload_libraries = auto_explain",
    "auto_explain.log_min_duration = 0",
    "auto_explain.log_analyze = on",
    "auto_explain.log_buffers = on",
    "auto_explain.log_timing = off",
    "auto_explain.log_format = json",
    "auto_explain.log_level = notice",
)
_SELECT_FIRST_INDEX_COLUMNS = """
    SELECT CAST(CAST(indexrelid AS regclass) AS text), attname
    FROM pg_index
    JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
    WHERE indpred IS NULL
"""


@contextmanager
def _hook_psycopg(meter: Meter, engine: Engine) -> Iterator[None]:
    """Make the server send each executed plan as a notice. This needs a superuser."""
    with engine.begin() as connection:
        for setting in _AUTO_EXPLAIN_SETTINGS:
            connection.exec_driver_sql(f"ALTER DATABASE {engine.url.database} SET {setting}")
        first_columns = dict(connection.exec_driver_sql(_SELECT_FIRST_INDEX_COLUMNS).all())
        tables = connection.exec_driver_sql("SELECT tablename FROM pg_tables WHERE tablename ~ '^pillarbox_'").all()
        sizes = {name: connection.exec_driver_sql(f"SELECT COUNT(*) FROM {name}").scalar_one() for (name,) in tables}
    configured = WeakSet[Any]()

    def count_in_plan(node: dict[str, Any]) -> float:
        rows = sum(count_in_plan(child) for child in node.get("Plans", ()))
        table = node.get("Relation Name", "")
        if table not in sizes:
            return rows

        # Without a condition on its first column, the whole index is searched. A plan does not count those entries.
        first_column = first_columns.get(node.get("Index Name"))
        if first_column and "Index Cond" in node and not re.search(rf"\b{first_column}\b", node["Index Cond"]):
            pages = node["Shared Hit Blocks"] + node["Shared Read Blocks"]
            size = meter.final_sizes.get(table, sizes[table])
            return rows + min(pages * ROWS_PER_INDEX_PAGE, size * node["Actual Loops"])
        return rows + (node["Actual Rows"] + node.get("Rows Removed by Filter", 0)) * node["Actual Loops"]

    def record_plan(notice: psycopg.errors.Diagnostic) -> None:
        text = (notice.message_primary or "").partition("plan:")[2]
        if not text:
            return

        explained = json.loads(text)
        sql, _, sender = explained["Query Text"].partition(" -- sent by ")
        if sender or sql.startswith("BEGIN") or "; COMMIT" in sql or "PREPARE" in sql:
            meter.record(sender or COMBINED_STATEMENTS, count_in_plan(explained["Plan"]), sql)

    def wrap(execute: Callable[..., Any]) -> Callable[..., Any]:
        def execute_with_sender(cursor: Any, query: Any, *args: Any, **kwargs: Any) -> Any:
            sender = meter.find_sender(query) if isinstance(query, str) else None
            if sender is None:
                return execute(cursor, query, *args, **kwargs)

            if cursor.connection not in configured:
                cursor.connection.add_notice_handler(record_plan)
                configured.add(cursor.connection)
            try:
                # The statement names its sender, because its plan can arrive with the response to a later statement.
                return execute(cursor, f"{query} -- sent by {sender}", *args, **kwargs)
            except psycopg.OperationalError as error:
                if re.search("statement timeout|no answer from the server", str(error)):
                    meter.record(sender, math.inf, query)
                raise

        return execute_with_sender

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(psycopg.Cursor, "execute", wrap(psycopg.Cursor.execute))
        patch.setattr(psycopg.Cursor, "executemany", wrap(psycopg.Cursor.executemany))
        yield


# SQLite


class _SqliteCounter:
    """Estimates the rows from the instructions that one connection runs, because SQLite does not count rows."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self.start_statement("")

    def start_statement(self, sql: str) -> None:
        self._sql = sql
        self._sender = self._meter.find_sender(sql)
        self._rows = 0
        self.add_rows()

    def add_rows(self) -> None:
        self._rows += SQLITE_ROWS_PER_CALLBACK
        if self._sender is not None:
            self._meter.record(self._sender, self._rows, self._sql)


@contextmanager
def _hook_sqlite(meter: Meter) -> Iterator[None]:
    def add_counter(connection: object, _record: object) -> None:
        if isinstance(connection, sqlite3.Connection):
            counter = _SqliteCounter(meter)
            connection.set_trace_callback(counter.start_statement)
            connection.set_progress_handler(counter.add_rows, SQLITE_ROWS_PER_CALLBACK * SQLITE_INSTRUCTIONS_PER_ROW)

    event.listen(Pool, "connect", add_counter)
    try:
        yield
    finally:
        event.remove(Pool, "connect", add_counter)
