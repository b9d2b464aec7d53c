"""A shop on a real server, to be broken and cured."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Connection, create_engine, text

from pillarbox import Event, Outbox, install
from pillarbox.config import Config
from pillarbox.doctor import Options, Result, examine
from pillarbox.doctor.sql import commits
from tests.servers import unique

OTHERS = [pytest.param(name, marks=pytest.mark.long) for name in ("mysql57", "mariadb", "mariadb102")]


def on(*names: Any) -> Any:
    return pytest.mark.parametrize("database_name", names, indirect=True)


on_servers = on("postgres", "mysql", *OTHERS)


def said(result: Result) -> str:
    return "\n".join(one.text for one in result.evidence)


class Patient:
    """``settings`` are the doctor's."""

    def __init__(self, url: str, table_prefix: str = "") -> None:
        self.url, self.engine = url, create_engine(url)
        self.postgres = self.engine.dialect.name == "postgresql"
        self.settings: dict[str, Any] = {"database": url, "table_prefix": table_prefix}
        self.outbox = Outbox(table_prefix=table_prefix, max_events=2_000)
        install(self.engine, table_prefix=table_prefix)
        self.execute("CREATE TABLE orders (id int PRIMARY KEY, state int)")

    def execute(self, *statements: str) -> None:
        with self.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            for one in statements:
                connection.execute(text(one))

    def add(self, connection: Connection, number: int, to: Any = "orders", **more: Any) -> None:
        self.outbox.add(connection, Event({"n": number}, type="placed", aggregate=("order", number), **more), to=to)

    def order(self, *numbers: int, apart: bool = False, **more: Any) -> None:
        """Row and event; ``apart``: with a commit between them."""
        with self.engine.connect() as connection:
            for number in numbers:
                connection.execute(text(f"INSERT INTO orders VALUES ({number}, 0)"))
                if apart:
                    connection.commit()
                self.add(connection, number, **more)
                connection.commit()

    def from_now(self) -> dict[str, str]:
        """The option that leaves out what other tests have logged before."""
        with self.engine.connect() as connection:
            return {} if self.postgres else {"binlog_from": str(commits.binlog_end(connection))}

    def look(self, check: str, **options: Any) -> Result:
        (result,) = examine(Config(**self.settings), Options(only=[check], **options)).results
        return result

    def has(self, check: str, verdict: str, words: str = "", *, within: float = 0, **options: Any) -> Result:
        """Assert the verdict and words of the evidence, now or ``within`` seconds."""
        until = time.monotonic() + within
        while (result := self.look(check, **options)).verdict != verdict or words not in said(result):
            assert time.monotonic() < until, result.evidence
            time.sleep(0.3)  # MySQL renews its list of transactions only after a pause
        return result

    def cure(self, result: Result) -> None:
        """Run the SQL that the doctor has printed."""
        self.execute(*(line for one in result.evidence for line in one.fix.splitlines()))

    def turns(self, check: str, verdict: str, *sabotage: str, within: float = 0) -> None:
        """It passes, the statements turn it, and its own fix turns it back."""
        self.has(check, "pass", within=within)
        self.execute(*sabotage)
        self.cure(self.has(check, verdict, within=within))
        self.has(check, "pass", within=within)

    @contextmanager
    def user(self) -> Iterator[tuple[str, str]]:
        """Name and URL of one who may read the orders, and nothing else."""
        name = unique("u")
        password = "PASSWORD" if self.postgres else "IDENTIFIED BY"
        self.execute(f"CREATE USER {name} {password} 's3cret'", f"GRANT SELECT ON orders TO {name}")
        try:
            yield name, self.engine.url.set(username=name, password="s3cret").render_as_string(hide_password=False)
        finally:
            self.execute(*([f"DROP OWNED BY {name}"] if self.postgres else []), f"DROP USER {name}")
