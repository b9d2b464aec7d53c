"""An outbox on a real server, which tests misconfigure and then repair with the doctor's fixes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Connection, create_engine, text

from pillarbox import Event, Outbox, install
from pillarbox.ops.doctor import Options, Result, examine
from pillarbox.ops.doctor.sql import commits
from pillarbox.support.config import Config
from services.access import unique

OTHERS = [pytest.param(name, marks=pytest.mark.long) for name in ("mysql57", "mariadb", "mariadb102")]


def on(*names: Any) -> Any:
    return pytest.mark.parametrize("database_name", names, indirect=True)


on_servers = on("postgres", "mysql", *OTHERS)


def evidence_text(result: Result) -> str:
    return "\n".join(evidence.text for evidence in result.evidence)


class DoctorHarness:
    """Changes a database and runs doctor checks on it. ``settings`` is the configuration that the doctor uses."""

    def __init__(self, url: str, table_prefix: str = "") -> None:
        self.url, self.engine = url, create_engine(url)
        self.postgres = self.engine.dialect.name == "postgresql"
        self.settings: dict[str, Any] = {"database": url, "table_prefix": table_prefix}
        self.outbox = Outbox(table_prefix=table_prefix, max_events=2_000)
        install(self.engine, table_prefix=table_prefix)
        self.execute("CREATE TABLE orders (id int PRIMARY KEY, state int)")

    def execute(self, *statements: str) -> None:
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            for statement in statements:
                connection.execute(text(statement))

    def add(self, connection: Connection, number: int, to: Any = "orders", **fields: Any) -> None:
        self.outbox.add(connection, Event({"n": number}, type="placed", aggregate=("order", number), **fields), to=to)

    def order(self, *numbers: int, apart: bool = False, **fields: Any) -> None:
        """Insert an order and its event for each number. If ``apart`` is set, commit between the two."""
        with self.engine.connect() as connection:
            for number in numbers:
                connection.execute(text(f"INSERT INTO orders VALUES ({number}, 0)"))
                if apart:
                    connection.commit()
                self.add(connection, number, **fields)
                connection.commit()

    def binlog_options(self) -> dict[str, str]:
        """Return the option that makes the doctor ignore binlog entries from earlier tests."""
        with self.engine.connect() as connection:
            return {} if self.postgres else {"binlog_from": str(commits.binlog_end(connection))}

    def run_check(self, check: str, **options: Any) -> Result:
        (result,) = examine(Config(**self.settings), Options(only=[check], **options)).results
        return result

    def assert_verdict(
        self, check: str, verdict: str, expected_text: str = "", *, within: float = 0, **options: Any
    ) -> Result:
        """Assert that a check has this verdict and evidence text, immediately or ``within`` that many seconds."""
        deadline = time.monotonic() + within
        while (result := self.run_check(check, **options)).verdict != verdict or expected_text not in evidence_text(
            result
        ):
            assert time.monotonic() < deadline, result.evidence
            time.sleep(0.3)  # MySQL refreshes its transaction list only if it has not been read recently
        return result

    def apply_fix(self, result: Result) -> None:
        """Run the SQL that the doctor has printed."""
        self.execute(*(line for evidence in result.evidence for line in evidence.fix.splitlines()))

    def assert_detects_and_fixes(self, check: str, verdict: str, *statements: str, within: float = 0) -> None:
        """Assert that a check passes, has this verdict after the statements, and passes again after its own fix."""
        self.assert_verdict(check, "pass", within=within)
        self.execute(*statements)
        self.apply_fix(self.assert_verdict(check, verdict, within=within))
        self.assert_verdict(check, "pass", within=within)

    @contextmanager
    def user(self) -> Iterator[tuple[str, str]]:
        """Create a user who may only read the orders table, and yield the user's name and URL."""
        name = unique("u")
        password = "PASSWORD" if self.postgres else "IDENTIFIED BY"
        self.execute(f"CREATE USER {name} {password} 's3cret'", f"GRANT SELECT ON orders TO {name}")
        try:
            yield name, self.engine.url.set(username=name, password="s3cret").render_as_string(hide_password=False)
        finally:
            self.execute(*([f"DROP OWNED BY {name}"] if self.postgres else []), f"DROP USER {name}")
