"""A database of each released format migrates with all its rows, and its unfinished work finishes exactly once."""

import itertools
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import dramatiq
import kombu
import pytest
from celery import Celery
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from sqlalchemy import Engine, event, inspect, text
from sqlalchemy.orm import Session

from pillarbox import Consumer, Received, install, relay_for
from pillarbox.db.migrations.offline import ddl
from pillarbox.db.schema import inbox_metadata, outbox_metadata
from pillarbox.effects import Effects
from pillarbox.frameworks.dramatiq import configure
from services.waiting import wait_until
from tests.support.cli.processes import Inline
from tests.support.databases.migrations import describe_tables, execute, on_databases, scalar
from tests.support.databases.releases import APPLICATION, PACKAGE, Release
from tests.support.databases.revisions import CURRENT, run_script
from tests.support.databases.samples import FORMATS, load_sample
from tests.support.outbox.shop import open_engine

OLDEST = FORMATS[0]
SERVERS = ("postgres", "mysql", "mysql57", "mariadb")
RENAMED_COLUMNS = {"pillarbox_inbox_effect.claim": "token", "pillarbox_inbox_lease.claim": "token"}


@pytest.fixture
def engine(database_url: str) -> Iterator[Engine]:
    engine = open_engine(database_url)
    yield engine
    engine.dispose()


def read_rows(engine: Engine) -> dict[str, list[dict]]:
    """Return each table's rows, without the columns of a task that the migration converts."""
    tables = {}
    with engine.connect() as connection:
        for table in inspect(connection).get_table_names():
            rows = connection.exec_driver_sql(f"SELECT * FROM {table}").mappings()
            tables[table] = [
                {RENAMED_COLUMNS.get(f"{table}.{name}", name): value for name, value in row.items()} for row in rows
            ]

    for row in tables["pillarbox_event"]:
        if row["event_type"] != "order.placed":
            del row["destination"], row["routing_key"], row["headers"]
    return {table: rows for table, rows in tables.items() if not table.endswith("_revision")}


def check_is_migrated(engine: Engine, rows_before: dict[str, list[dict]]) -> None:
    """Check that the old rows are unchanged, and that the tables equal those of a new installation."""
    rows_after = read_rows(engine)
    for table, rows in rows_before.items():
        assert len(rows_after[table]) == len(rows)
        assert all(any(row.items() <= after.items() for after in rows_after[table]) for row in rows), table

    assert all("is up to date" in sentence for sentence in install(engine))
    migrated = describe_tables(engine)
    for metadata in (outbox_metadata, inbox_metadata):
        metadata.drop_all(engine, checkfirst=False)
        metadata.create_all(engine, checkfirst=False)
    assert migrated == describe_tables(engine)


def test_each_revision_that_a_release_has_replaced_has_a_sample() -> None:
    assert {name.removeprefix("revision-").rstrip("abcdefg") for name in FORMATS} >= set(map(str, range(1, CURRENT)))


@pytest.mark.matrix("each_case_on_mysql_and_postgres")
@pytest.mark.parametrize("name", FORMATS)
def test_install_gives_each_format_the_current_tables_with_all_its_rows(
    engine: Engine, database_url: str, name: str
) -> None:
    load_sample(database_url, name)
    rows = read_rows(engine)
    assert all(sentence.startswith("Migrated") for sentence in install(database_url))
    check_is_migrated(engine, rows)


@pytest.mark.matrix("once")
@pytest.mark.parametrize("name", [OLDEST, "revision-1g"])
def test_the_printed_sql_migrates_a_format_that_it_cannot_see(engine: Engine, database_url: str, name: str) -> None:
    load_sample(database_url, name)
    rows = read_rows(engine)
    run_script(database_url, ddl(engine.name, since=1))
    check_is_migrated(engine, rows)


@pytest.mark.matrix("once")
@on_databases("sqlite", "postgres", "mysql")
@pytest.mark.parametrize("tool", ["alembic", "django"])
def test_a_migration_tool_converts_the_oldest_format(
    engine: Engine, database_url: str, tmp_path: Path, tool: str
) -> None:
    load_sample(database_url, OLDEST)
    rows = read_rows(engine)
    Release(PACKAGE.parent, shutil.copytree(APPLICATION, tmp_path / "application"), database_url).migrate(tool)
    check_is_migrated(engine, rows)


@on_databases("sqlite", "postgres", "mysql")
@pytest.mark.parametrize("is_printed", [False, True], ids=["install", "printed"])
def test_an_outbox_with_a_prefix_is_converted(engine: Engine, database_url: str, is_printed: bool) -> None:
    load_sample(database_url, OLDEST, table_prefix="shop_")
    if is_printed:
        run_script(database_url, ddl(engine.name, since=1, table_prefix="shop_"))
    install(database_url, table_prefix="shop_")
    assert scalar(engine, "SELECT COUNT(*) FROM pillarbox_shop_event WHERE destination LIKE '%:%/%'") == 3
    assert "pillarbox_shop_event_key" in {i["name"] for i in inspect(engine).get_indexes("pillarbox_shop_event")}


class Killed(Exception):
    pass


@pytest.mark.matrix("once")
@on_databases("sqlite", *SERVERS)
def test_a_conversion_that_stops_before_any_statement_is_completed_by_the_next_one(
    engine: Engine, database_url: str
) -> None:
    load_sample(database_url, OLDEST)
    rows = read_rows(engine)
    reached = set()

    @event.listens_for(engine, "before_cursor_execute")
    def stop_at_each_new_change(connection, _cursor, statement, *_) -> None:
        if statement.startswith(("DO", "ALTER", "UPDATE", "INSERT", "SET @change")) and statement not in reached:
            reached.add(statement)
            raise Killed

    for stops in itertools.count():
        assert stops < 60
        try:
            install(engine)
            break
        except Killed:
            engine.dispose()  # The next attempt has a new session, as after a crash.

    event.remove(engine, "before_cursor_execute", stop_at_each_new_change)
    assert stops >= 4
    check_is_migrated(engine, rows)


KILL_AFTER_THE_FIRST_UPDATE = """
import os, signal, sys
from sqlalchemy import create_engine, event
from pillarbox import install

engine = create_engine(sys.argv[1])

@event.listens_for(engine, "after_cursor_execute")
def kill(connection, cursor, statement, *_):
    if "UPDATE pillarbox_event" in statement:
        os.kill(os.getpid(), signal.SIGKILL)

install(engine)
"""


@pytest.mark.matrix("once")
@on_databases("sqlite", "postgres", "mysql")
def test_a_conversion_whose_process_is_killed_is_completed_by_the_next_one(engine: Engine, database_url: str) -> None:
    load_sample(database_url, OLDEST)
    rows = read_rows(engine)
    killed = subprocess.run([sys.executable, "-c", KILL_AFTER_THE_FIRST_UPDATE, database_url], timeout=60, check=False)
    assert killed.returncode == -signal.SIGKILL

    assert all(sentence.startswith("Migrated") for sentence in install(database_url))
    check_is_migrated(engine, rows)


@on_databases("sqlite", "postgres", "mysql")
def test_rows_that_the_oldest_format_stored_differently_are_converted(engine: Engine, database_url: str) -> None:
    load_sample(database_url, OLDEST)
    now = "'2020-01-01 00:00:00'"
    execute(engine, "INSERT INTO pillarbox_inbox_subscription VALUES ('stock', 'news')")
    execute(engine, f"INSERT INTO pillarbox_inbox_lease VALUES ('stock', 'queue', 'a-token', {now}, 1)")
    for seq, action in enumerate(["rename", "replay"], start=1):
        values = f"{seq}, 'stock', 'old', '{action}', {now}, 'pillarbox', 'new', 0, ''"
        execute(engine, f"INSERT INTO pillarbox_inbox_repair VALUES ({values})")
    for head, destination in {14: "", 1: "orders"}.items():  # Row 14 is a task.
        values = f"0, -1, {head}, 'outage', {head}, {now}, {now}, '{destination}', 'down', NULL"
        execute(engine, f"INSERT INTO pillarbox_hold VALUES ({values})")
    execute(engine, "UPDATE pillarbox_state SET broker_type = 'celery'")

    install(engine)

    def select(sql: str) -> list[tuple]:
        with engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(sql))]

    assert select("SELECT source, log_name, next_offset FROM pillarbox_inbox_subscription") == [("news", "", 0)]
    assert select("SELECT token FROM pillarbox_inbox_lease") == [("a-token",)]
    assert select("SELECT new_event_id, reason FROM pillarbox_inbox_repair ORDER BY seq") == [
        ("new", ""),
        (None, "new"),
    ]
    assert select("SELECT mode FROM pillarbox_hold ORDER BY head_id") == [("outage",), ("dead",), ("drain",)]
    assert select("SELECT broker_type, broker_addresses FROM pillarbox_state") == [(None, None)]


def read_queue(url: str, name: str) -> list[kombu.Message]:
    with kombu.Connection(url) as connection:
        queue = kombu.Queue(name, channel=connection.channel())
        return list(iter(lambda: queue.get(no_ack=True), None))


@pytest.mark.parametrize("name", FORMATS)
def test_the_unfinished_work_of_each_format_finishes_exactly_once(
    engine: Engine, database_url: str, rabbitmq_url: str, inline: Inline, name: str
) -> None:
    load_sample(database_url, name)
    app = Celery("shop", broker=rabbitmq_url, set_as_current=False)
    app.conf.task_queues = {"celery": {}, "mail": {"exchange": "news", "exchange_type": "topic", "routing_key": "mail"}}
    actors = RabbitmqBroker(url=rabbitmq_url, confirm_delivery=True)
    configure(actors)
    stock, billing = (Consumer(n, database=engine, broker="database", sources=["orders"]) for n in ("stock", "billing"))
    effects = Effects("billing", engine)
    charges = []
    handled = []

    @stock.on("order.placed")
    def reserve(event: Received, session: Session) -> None:
        session.execute(text("INSERT INTO reserved VALUES (:n)"), event.payload)

    @billing.on("order.placed")
    def pay(event: Received) -> None:
        effects.call(event, "charge", lambda key: charges.append(event.payload["n"]))
        handled.append(event.payload["n"])

    def run(*arguments: str) -> None:
        result = inline.run(*arguments, "--database", database_url)
        assert result.code == 0, result.err

    run("init")
    if name < "revision-1f":  # The changelog has this step.
        for queue in ("celery", "mail"):
            run("redirect", f"celery:__main__/{queue}", f"celery:shop/{queue}", "--yes")
    execute(engine, "UPDATE pillarbox_event SET headers = NULL WHERE headers = '{'")
    run("failures", "replay", "--all", "--reason", "corrected", "--yes")

    def has_finished(orders: int) -> bool:
        counts = [scalar(engine, f"SELECT COUNT(*) FROM {table}") for table in ("reserved", "pillarbox_ready")]
        return counts == [orders, 0] and len(handled) == orders - 6

    with relay_for(database_url, "database", tasks=[app, actors]).running(), stock.start(60), billing.start(60):
        wait_until(lambda: has_finished(12))
        assert scalar(engine, "SELECT COUNT(*) FROM pillarbox_parked WHERE state = 'SCHEDULED'") == 1
        execute(engine, "UPDATE pillarbox_parked SET due_at = error_at WHERE state = 'SCHEDULED'")
        wait_until(lambda: has_finished(13) and not scalar(engine, "SELECT COUNT(*) FROM pillarbox_parked"))

    with engine.connect() as connection:
        assert sorted(connection.scalars(text("SELECT n FROM reserved"))) == list(range(13))
    assert sorted(charges) == [6, 8, 9, 10, 11, 12], "order 3 was charged before the upgrade"
    assert [n for n in handled if n in (3, 6, 9)] == [3, 6, 9]
    assert [n for n in handled if n in (10, 11)] == [10, 11]

    (bill,), (mail,), (ship,) = (read_queue(rabbitmq_url, queue) for queue in ("celery", "mail", "shipping"))
    assert (bill.headers["task"], bill.headers["id"], bill.decode()[0]) == ("shop.bill", "bill-1", ['the "first" 订单'])
    assert (bill.properties["correlation_id"], bill.properties["priority"]) == ("bill-1", 5)
    assert (mail.headers["id"], mail.delivery_info["exchange"]) == ("mail-2", "news")
    assert dramatiq.Message.decode(ship.body.encode() if isinstance(ship.body, str) else ship.body).args == (3,)
