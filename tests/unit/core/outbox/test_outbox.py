"""``Outbox`` tests that need no server: routes, ``add_all``, fault points and the generated SQL."""

from __future__ import annotations

import json
import subprocess
import sys
import zipfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event, text
from sqlalchemy.orm import Session

from pillarbox import AsyncOutbox, Outbox
from pillarbox.core.outbox.sql.insert import Row, build_row, insert_with
from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox.db.migrations.install import install
from pillarbox.errors import EngineMismatchError, InvalidEventError, NoDestinationError, UndeclaredEventTypeError
from pillarbox.events.destination import Exchange
from pillarbox.events.event import Event, to_message
from pillarbox.events.ids import EventIdGenerator
from pillarbox.events.partitions import hash_of
from pillarbox.events.types import event_type
from pillarbox.support import faultpoints
from tests.support.paths import ROOT


@event_type("order.created")
@dataclass(frozen=True)
class OrderCreated:
    total: int


@pytest.fixture
def engine() -> Iterator[Engine]:
    engine = sqlite_engine("sqlite://")
    install(engine)
    yield engine
    engine.dispose()


def column(connection: Connection, sql: str) -> list[Any]:
    return list(connection.execute(text(sql)).scalars())


# Routes -----------------------------------------------------------------------------------------------------------


def test_routes_by_class_or_name_supply_the_destination_and_to_overrides_them(engine: Engine) -> None:
    outbox = Outbox(engine, routes={OrderCreated: "orders", "order.gone": Exchange("shop", "gone")})
    with engine.begin() as connection:
        outbox.add(connection, Event(OrderCreated(1)))
        outbox.add(connection, Event({}, type="order.gone"))
        outbox.add(connection, Event(OrderCreated(1)), to="elsewhere")
        outbox.add_all(connection, [Event(OrderCreated(1)), Event({}, type="order.gone")])
        destinations = column(connection, "SELECT destination FROM pillarbox_event ORDER BY id")
        keys = column(connection, "SELECT routing_key FROM pillarbox_event ORDER BY id")
    assert destinations == ["orders", "shop", "elsewhere", "orders", "shop"]
    assert keys == [None, "gone", None, None, "gone"]


def test_an_event_without_destination_is_refused(engine: Engine) -> None:
    with engine.begin() as connection:
        with pytest.raises(NoDestinationError, match=r"PB-014.*'order\.created'"):
            Outbox(engine).add(connection, Event(OrderCreated(1)))
        with pytest.raises(NoDestinationError, match="empty"):
            Outbox(engine).add(connection, Event(OrderCreated(1)), to="")


def test_routes_are_validated_at_construction() -> None:
    with pytest.raises(NoDestinationError):
        Outbox(routes={"a": ""})
    with pytest.raises(UndeclaredEventTypeError):
        Outbox(routes={dict: "orders"})
    with pytest.raises(NoDestinationError):
        AsyncOutbox(routes={"a": []})


def test_bind_takes_an_engine_and_nothing_else() -> None:
    with pytest.raises(EngineMismatchError, match="bind takes an Engine, got str"):
        Outbox("sqlite://")  # type: ignore[arg-type]


# Lists ------------------------------------------------------------------------------------------------------------


def test_a_duplicate_id_in_one_list_is_refused_before_anything_is_written(engine: Engine) -> None:
    event_id = EventIdGenerator().new()
    with engine.begin() as connection:
        with pytest.raises(InvalidEventError, match=f"twice.*{event_id}"):
            Outbox(engine).add_all(connection, [Event({}, type="t", id=event_id)] * 2, to="orders")
        assert column(connection, "SELECT id FROM pillarbox_event") == []


def test_events_may_come_from_a_generator_that_reads_the_same_session(engine: Engine) -> None:
    with Session(engine) as session, session.begin():
        generated = (Event({"n": n}, type="t") for n in session.execute(text("SELECT 1 UNION SELECT 2")).scalars())
        assert len(Outbox(engine).add_all(session, generated, to="orders")) == 2


def test_events_of_one_key_share_a_hash_and_events_without_a_key_have_their_own(engine: Engine) -> None:
    with engine.begin() as connection:
        outbox = Outbox(engine)
        for aggregate in (("order", 7), ("invoice", "7"), None, None):
            outbox.add(connection, Event({}, type="t", aggregate=aggregate), to=["a", "b"])
        key_hashes = column(connection, "SELECT key_hash FROM pillarbox_ready WHERE destination_no = 0 ORDER BY id")
        assert key_hashes[:2] == [hash_of("7")] * 2
        assert len(set(key_hashes)) == 3
        assert column(connection, "SELECT count(*) FROM pillarbox_ready WHERE partition_no <> key_hash % 16") == [0]


# Fault points -----------------------------------------------------------------------------------------------------


@pytest.fixture
def reached() -> Iterator[list[str]]:
    points: list[str] = []
    faultpoints.attach(points.append)
    yield points
    faultpoints.attach(None)


def test_fault_points_are_reached_only_around_commits_with_events(tmp_path: Path, reached: list[str]) -> None:
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'a.db'}")
    install(engine)
    outbox = Outbox(engine)
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        session.commit()
        outbox.add(session, Event({}, type="t"), to="orders")
        session.rollback()
        assert reached == []
        outbox.add(session, Event({}, type="t"), to="orders")
        event.listen(session, "after_commit", lambda _: reached.append("after_commit"))
        session.commit()
        assert reached == ["outbox.before-commit", "after_commit", "outbox.after-commit"]
    with engine.begin() as connection:
        outbox.add(connection, Event({}, type="t"), to="orders")
        reached.clear()
    assert reached == ["outbox.before-commit", "outbox.after-commit"]
    engine.dispose()


def test_a_crash_before_the_commit_stores_nothing_and_a_crash_after_it_stores_the_event(tmp_path: Path) -> None:
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'a.db'}")
    install(engine)
    for point, written in (("outbox.before-commit", 0), ("outbox.after-commit", 1)):
        code = (
            "import os, sys; from pillarbox.support import faultpoints; from pillarbox import Outbox\n"
            "from pillarbox.events.event import Event; from pillarbox.db.connections.sqlite import sqlite_engine\n"
            "faultpoints.attach(lambda name: os._exit(9) if name == sys.argv[2] else None)\n"
            "engine = sqlite_engine(sys.argv[1])\n"
            "with engine.begin() as connection:\n"
            "    Outbox(engine).add(connection, Event({}, type='t'), to='orders')\n"
        )
        url = engine.url.render_as_string(False)
        assert subprocess.run([sys.executable, "-c", code, url, point], timeout=60, check=False).returncode == 9
        with engine.connect() as connection:
            assert column(connection, "SELECT count(*) FROM pillarbox_event") == [written]
    engine.dispose()


# Statements -------------------------------------------------------------------------------------------------------


class RecordingExecutor:
    """An executor, independent of SQLAlchemy, that records statements and returns fake IDs."""

    bytes_as_hex = False

    def __init__(self) -> None:
        self.statements: list[tuple[str, int]] = []

    def execute_insert(self, sql: str, parameters: Sequence[object]) -> int:
        assert sql.count("?") == len(parameters)
        self.statements.append((sql, sum(len(value) for value in parameters if isinstance(value, bytes))))
        return 41

    def execute_many(self, sql: str, parameters: Sequence[Sequence[object]]) -> None:
        assert all(sql.count("?") == len(row) for row in parameters)
        self.statements.append((sql, len(parameters)))

    def fetch_all(self, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        assert sql.count("?") == len(parameters)
        self.statements.append((sql, len(parameters)))
        is_postgres_batch = isinstance(parameters[0], bytes)  # The payloads, and a line of JSON for each event.
        first = [json.loads(line)[0] for line in str(parameters[1]).splitlines()] if is_postgres_batch else parameters
        if "event_id, id" not in sql:
            return [(41, "public")]
        return [(event_id, number, "public") for number, event_id in enumerate(first)]


def rows(count: int, size: int = 100) -> list[Row]:
    ids, moment = EventIdGenerator(), datetime(2026, 1, 1, tzinfo=UTC)
    template = Event(b"x" * size, type="t", content_type="application/x")
    to = Exchange("x", "k")
    limit = {"max_payload_bytes": 10**9}
    return [build_row(to_message(template, to, event_id=ids.new(), occurred_at=moment, **limit)) for _ in range(count)]


@pytest.mark.parametrize(
    ("dialect", "statements_for_one", "statements_for_many"),
    [("postgresql", 1, 1), ("mysql", 2, 3), ("mariadb", 2, 3), ("sqlite", 2, 4)],
)
def test_any_executor_can_run_the_writes(dialect: str, statements_for_one: int, statements_for_many: int) -> None:
    recorder = RecordingExecutor()
    assert insert_with(recorder, dialect, rows(1)).row_ids == [41]
    assert len(recorder.statements) == statements_for_one
    recorder = RecordingExecutor()
    row_ids = [41, *range(499)] if dialect == "sqlite" else list(range(500))  # SQLite inserts the first event alone.
    assert insert_with(recorder, dialect, rows(500)).row_ids == row_ids
    assert len(recorder.statements) == statements_for_many
    assert insert_with(recorder, dialect, []).row_ids == []


def test_mysql_looks_up_a_row_id_that_the_driver_does_not_report() -> None:
    class WithoutRowIds(RecordingExecutor):
        def execute_insert(self, sql: str, parameters: Sequence[object]) -> int:
            return 0

        def fetch_all(self, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
            return [(event_id, 7) for event_id in parameters]

    assert insert_with(WithoutRowIds(), "mysql", rows(1)).row_ids == [7]


def test_mysql_statements_fit_the_packet_limit_and_a_large_event_gets_its_own() -> None:
    recorder = RecordingExecutor()
    insert_with(recorder, "mysql", [*rows(40, 100_000), *rows(1, 3_000_000), *rows(2_500, 10)])
    inserts = [size for sql, size in recorder.statements if sql.startswith("INSERT INTO pillarbox_event")]
    assert max(size for size in inserts if size != 3_000_000) <= 1_048_576 / 2
    assert inserts.count(3_000_000) == 1
    assert max(sql.count("(?,") for sql, _ in recorder.statements if "pillarbox_event" in sql) <= 1_000


# Packaging --------------------------------------------------------------------------------------------------------


def test_the_wheel_contains_the_migrations(tmp_path: Path) -> None:
    root = ROOT
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)],
        cwd=root,
        check=True,
        capture_output=True,
        timeout=60,
    )
    (wheel,) = tmp_path.glob("*.whl")
    names = set(zipfile.ZipFile(wheel).namelist())
    assert "pillarbox/db/migrations/sql/postgresql/0001_outbox.sql" in names
    assert "pillarbox/db/migrations/sql/sqlite/0001_inbox.sql" in names


def test_importing_the_outbox_loads_no_broker_client_or_driver() -> None:
    code = (
        "import sys, pillarbox.core.outbox, pillarbox.core.inbox.deduplication, pillarbox.db.migrations.install\n"
        "print({'pika', 'confluent_kafka', 'pymysql', 'psycopg', 'pydantic', 'typer'} & set(sys.modules))"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert result.stdout.strip() == "set()"
