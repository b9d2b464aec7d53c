"""Read the server's activity counters for one database or account, so that other work on the server is excluded.

MySQL's performance schema counts statements and rows per account, so the measured process gets a dedicated account.
PostgreSQL counts per database. SQLite, and MariaDB without a performance schema, have no suitable counters.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from sqlalchemy import Connection, create_engine, make_url, text

Counts = Mapping[str, int]

PG_TABLES = text("SELECT relname, n_tup_ins, n_tup_upd, n_tup_del, coalesce(idx_tup_fetch, 0) FROM pg_stat_user_tables")
PG_DATABASE = text("SELECT xact_commit FROM pg_stat_database WHERE datname = current_database()")
PG_OTHERS = text(
    "SELECT count(*) FROM pg_stat_activity"
    " WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
)
MYSQL_STATEMENTS = text(
    "SELECT event_name, count_star, sum_rows_affected, sum_rows_examined"
    " FROM performance_schema.events_statements_summary_by_user_by_event_name WHERE user = :user AND count_star > 0"
)
MYSQL_EVENTS_READ = text(
    "SELECT coalesce(sum(count_fetch), 0) FROM performance_schema.table_io_waits_summary_by_table"
    " WHERE object_schema = DATABASE() AND object_name = 'pillarbox_event'"
)
SESSION_THREADS = {
    "postgresql": "SELECT pid FROM pg_stat_activity"
    " WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()",
    "mysql": "SELECT thread_os_id FROM performance_schema.threads WHERE processlist_user = :user",
}
HOT_TABLE = "pillarbox_ready"


@contextmanager
def dedicated_account(url: str) -> Iterator[str]:
    """Yield a URL for the same database with a temporary account on MySQL and MariaDB, or the URL unchanged."""
    address = make_url(url)
    if address.get_backend_name() not in ("mysql", "mariadb"):
        yield url
        return

    engine = create_engine(url)
    name = f"bench_{secrets.token_hex(6)}"
    try:
        with engine.begin() as connection:
            connection.exec_driver_sql(f"CREATE USER {name}@'127.0.0.1' IDENTIFIED BY '{name}'")
            connection.exec_driver_sql(f"GRANT ALL ON *.* TO {name}@'127.0.0.1'")

        yield address.set(username=name, password=name).render_as_string(hide_password=False)
    finally:
        with engine.begin() as connection:
            connection.exec_driver_sql(f"DROP USER IF EXISTS {name}@'127.0.0.1'")
        engine.dispose()


class Counters:
    """Reads the counters of a database or account over a separate connection."""

    def __init__(self, url: str, watched: str) -> None:
        """Connect to ``url``. ``watched`` is the URL that the measured process uses."""
        self._engine = create_engine(url)
        self._user = make_url(watched).username
        self.kind = self._engine.dialect.name

    def read(self) -> Counts:
        """Return the current counters, or an empty mapping if the server has none."""
        if self.kind == "sqlite":
            return {}
        with self._engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            if self.kind == "postgresql":
                return _postgres(connection)
            return _mysql(connection, self._user or "")

    def session_cpu_seconds(self) -> dict[int, float]:
        """Return the CPU time of each server thread that serves the measured process. Linux and local servers only."""
        seconds: dict[int, float] = {}
        if self.kind in SESSION_THREADS and self._engine.url.host in ("127.0.0.1", "localhost"):
            with self._engine.connect() as connection:
                for thread in connection.scalars(text(SESSION_THREADS[self.kind]), {"user": self._user}):
                    with suppress(FileNotFoundError):  # The session has ended, or the server is in a container.
                        seconds[thread] = int(Path(f"/proc/{thread}/schedstat").read_text().split()[0]) / 1e9
        return seconds

    def read_when_stable(self) -> Counts:
        """Return the counters once they stop changing. PostgreSQL backends report within a second of going idle."""
        before = self.read()
        deadline = time.monotonic() + 15
        while self.kind == "postgresql" and time.monotonic() < deadline:
            time.sleep(1.1)
            now = self.read()
            # Compare only row counts, because these reads increase the commit count.
            if all(now[name] == before.get(name, 0) for name in now if name.startswith("rows")):
                return now
            before = now

        return before

    def read_after_exit(self) -> Counts:
        """Return the counters after the measured process has exited and its PostgreSQL backends have reported."""
        deadline = time.monotonic() + 15
        with self._engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            while self.kind == "postgresql" and connection.scalar(PG_OTHERS) and time.monotonic() < deadline:
                time.sleep(0.02)
        return self.read()

    def close(self) -> None:
        self._engine.dispose()


def difference(after: Counts, before: Counts) -> dict[str, int]:
    """Return the increase of each counter."""
    return {name: count - before.get(name, 0) for name, count in after.items()}


def per_event(counts: Counts, events: int) -> dict[str, float]:
    """Divide the counters by ``events``. ``rows_examined`` covers only reads of ``pillarbox_ready``."""
    names = ("commits", "rows_written", "rows_inserted", "rows_updated", "rows_deleted", "rows_examined")
    if counts:
        return {name: round(counts[name] / events, 4) for name in names}
    return {}


def _postgres(connection: Connection) -> Counts:
    tables = {name: tuple(map(int, counts)) for name, *counts in connection.execute(PG_TABLES)}
    inserted, updated, deleted = (sum(counts[column] for counts in tables.values()) for column in range(3))
    _, changed, removed, fetched = tables.get(HOT_TABLE, (0, 0, 0, 0))
    commits = int(connection.execute(PG_DATABASE).scalar_one())
    return {
        "commits": commits,
        "statements": commits,  # Each statement of an idle relay is a separate transaction.
        "rows_inserted": inserted,
        "rows_updated": updated,
        "rows_deleted": deleted,
        "rows_written": inserted + updated + deleted,
        # Deleting by key fetches the row again, whereas deleting by ctid is not counted as a fetch.
        "rows_examined": max(fetched - removed - changed, min(fetched, removed)),
    }


def _mysql(connection: Connection, user: str) -> Counts:
    if not connection.exec_driver_sql("SELECT @@performance_schema").scalar_one():
        return {}

    statements = {
        name: tuple(map(int, counts)) for name, *counts in connection.execute(MYSQL_STATEMENTS, {"user": user})
    }

    def total(column: int, *kinds: str) -> int:
        """Sum a column over these statement kinds. A DELETE that names its table twice is a ``delete_multi``."""
        return sum(
            counts[column] for name, counts in statements.items() if name.removeprefix("statement/sql/") in kinds
        )

    inserted = total(1, "insert", "insert_select", "replace")
    updated = total(1, "update", "update_multi")
    deleted = total(1, "delete", "delete_multi")
    return {
        "commits": total(0, "commit"),
        "statements": sum(counts[0] for name, counts in statements.items() if not name.startswith("statement/com/")),
        "rows_inserted": inserted,
        "rows_updated": updated,
        "rows_deleted": deleted,
        "rows_written": inserted + updated + deleted,
        # Subtract the event rows: a join examines one ready row and one event row per event.
        "rows_examined": total(2, "select") - int(connection.execute(MYSQL_EVENTS_READ).scalar_one()),
    }
