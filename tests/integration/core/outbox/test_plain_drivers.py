"""The outbox and the inbox on plain psycopg, asyncpg and PyMySQL connections."""

import asyncio
import gc
import json
import os
import re
import subprocess
import sys
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import asyncpg
import peewee
import psycopg
import pymysql
import pytest
from opentelemetry.sdk.trace import TracerProvider
from psycopg.rows import dict_row
from psycopg.types.json import JsonbDumper
from sqlalchemy import Engine, create_engine, make_url

from pillarbox import AsyncInbox, AsyncOutbox, CancelResult, Event, Outbox, Pillarbox, errors, install, relay_for
from pillarbox.db.application.plain_drivers import find_adapter
from services.access import fresh_database
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.databases.plain_drivers import Client, dsn_of, open_client
from tests.support.docs.guides import write_files
from tests.support.outbox.notifications import Channel
from tests.support.outbox.state_query import DELIVERIES
from tests.support.plugins.services_fixtures import require_server
from tests.support.servers.own_pgbouncer import own_pgbouncer

pytestmark = pytest.mark.services

PSYCOPG = ["postgres-psycopg", "postgres-async_psycopg"]
ASYNCPG = ["postgres-asyncpg", "postgres-asyncpg_pool"]
MYSQL = ["mysql-pymysql", "mariadb-pymysql"]
TOMORROW = datetime.now(UTC) + timedelta(days=1)
Connect = Callable[..., Client]


def only(*drivers: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("driver", drivers, indirect=True)


@pytest.fixture(params=[*PSYCOPG, *ASYNCPG, *MYSQL])
def driver(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def get_engine(request: pytest.FixtureRequest) -> Iterator[Callable[[str], Engine]]:
    """The tests share one database on each server, because installing the tables takes longer than a test."""
    engines: dict[str, Engine] = {}

    def get(server: str) -> Engine:
        if server not in engines:
            url = stack.enter_context(fresh_database(require_server(request, server).url))
            install(url)
            engines[server] = create_engine(url, isolation_level="AUTOCOMMIT")
            stack.callback(engines[server].dispose)
            query(engines[server], "CREATE TABLE business (id integer PRIMARY KEY)")
        return engines[server]

    with ExitStack() as stack:
        yield get


@pytest.fixture
def database(get_engine: Callable[[str], Engine], driver: str) -> Engine:
    engine = get_engine(driver.partition("-")[0])
    for table in (
        "pillarbox_ready",
        "pillarbox_parked",
        "pillarbox_receipt",
        "pillarbox_event",
        "pillarbox_inbox_event",
        "business",
    ):
        query(engine, f"DELETE FROM {table}")
    return engine


@pytest.fixture
def connect(database: Engine, driver: str) -> Iterator[Connect]:
    with ExitStack() as stack:
        yield lambda url=None, **options: stack.enter_context(
            open_client(driver.partition("-")[2], url or url_of(database), **options)
        )


@pytest.fixture
def client(connect: Connect) -> Client:
    return connect()


def url_of(engine: Engine) -> str:
    return engine.url.render_as_string(hide_password=False)


def query(engine: Engine, sql: str) -> list[Any]:
    """Run a statement on another connection, and return the first column."""
    with engine.connect() as connection:
        result = connection.exec_driver_sql(sql)
        return list(result.scalars()) if result.returns_rows else []


def payloads(engine: Engine) -> list[Any]:
    return [json.loads(bytes(payload)) for payload in query(engine, "SELECT payload FROM pillarbox_event ORDER BY id")]


def events(*numbers: int) -> list[Event[int]]:
    return [Event(number, type="t", key="k") for number in numbers]


def use_every_feature(client: Client, database: Engine) -> None:
    body, occurred_at = bytes(range(256)), datetime(2024, 2, 29, 1, 2, 3, 456789, UTC)
    binary = Event(body, type="t", content_type="x/y", key="📦 100%s ? \\", occurred_at=occurred_at)
    with client.transaction():
        client.add_all([binary])
        client.add_all([binary, *events(1)], ["orders", "audit"])
        client.add(2, available_at=datetime.now(UTC) - timedelta(hours=1))
        scheduled = [client.add(3, available_at=TOMORROW), *client.add_all(events(4, 5), available_at=TOMORROW)]
        assert client.call(client.outbox.cancel, client.connection, scheduled[0].id) is CancelResult.CANCELED
        assert client.call(client.outbox.cancel, client.connection, uuid4()) is CancelResult.NOT_FOUND
        assert [client.once("a"), client.once("a")] == [True, False]
        assert client.call(client.inbox.once_each, client.connection, ["c", "a", "b"]) == ["c", "b"]
        assert client.call(client.inbox.once_each, client.connection, ["a"]) == []
        assert client.call(client.inbox.once_by_key, client.connection, "a")

    # The event that was already due is not parked, so later events of its key cannot overtake it.
    assert query(database, "SELECT state FROM pillarbox_parked ORDER BY id") == ["CANCELED", "SCHEDULED", "SCHEDULED"]

    broker = MemoryPublisher()
    relay_for(url_of(database), broker).run(until_empty=True)
    arrived = [message for message in broker.arrived if message.destination == "orders"]
    assert [message.payload for message in arrived if message.key == "k"] == [b"1", b"2"]
    others = [(message.payload, message.key, message.occurred_at) for message in arrived if message.key != "k"]
    assert others == [(body, binary.key, occurred_at)] * 2
    assert len(broker.arrived) == 6
    assert query(database, "SELECT state FROM pillarbox_parked ORDER BY id") == ["CANCELED", "SCHEDULED", "SCHEDULED"]


# Transactions


def test_events_and_inbox_records_commit_and_roll_back_with_the_business_data(client: Client, database: Engine) -> None:
    def write(number: int) -> None:
        assert client.once("e")
        client.execute(f"INSERT INTO business VALUES ({number})")
        client.add(number)
        assert payloads(database) == query(database, "SELECT event_id FROM pillarbox_inbox_event") == []

    with suppress(KeyError), client.transaction():
        write(1)
        raise KeyError
    with client.transaction():
        write(2)
    assert payloads(database) == query(database, "SELECT id FROM business") == [2]
    assert query(database, "SELECT event_id FROM pillarbox_inbox_event") == ["e"]


def test_every_call_outside_a_transaction_is_refused(client: Client, database: Engine) -> None:
    with client.transaction():
        scheduled = client.add(available_at=TOMORROW)
    cancel = lambda: client.call(client.outbox.cancel, client.connection, scheduled.id)  # noqa: E731
    for call in (client.add, lambda: client.once("e"), cancel):
        with pytest.raises(errors.NoTransactionError, match=r"PB-020.*connection\.(begin|transaction)\(\)"):
            call()
    assert query(database, f"SELECT status FROM {DELIVERIES}") == ["SCHEDULED"]
    assert query(database, "SELECT event_id FROM pillarbox_inbox_event") == []


@only(*PSYCOPG, *MYSQL)
def test_without_autocommit_the_first_call_begins_the_transaction(connect: Connect, database: Engine) -> None:
    client = connect(autocommit=False)
    client.add(1)
    client.call(client.connection.rollback)
    client.add(2)
    assert payloads(database) == []
    client.call(client.connection.commit)
    assert payloads(database) == [2]


def test_rolling_back_to_a_savepoint_removes_only_the_later_rows(client: Client, database: Engine) -> None:
    with client.transaction():
        client.add(1)
        client.execute("SAVEPOINT mine")
        client.add(2)
        assert client.once("e")
        client.execute("ROLLBACK TO SAVEPOINT mine")
        assert client.once("e")
        client.add(3)
    assert payloads(database) == [1, 3]


@only(*PSYCOPG)
def test_pipeline_mode_needs_a_transaction_too(client: Client, database: Engine) -> None:
    with client.enter(client.connection.pipeline()):
        client.execute("SELECT 1")  # Until its result arrives, libpq does not report the connection as idle.
        with pytest.raises(errors.NoTransactionError):
            client.add()
        use_every_feature(client, database)


@only(*PSYCOPG, *ASYNCPG)
def test_a_failed_transaction_is_refused(client: Client) -> None:
    client.execute("BEGIN")
    with pytest.raises(Exception, match="division by zero"):
        client.execute("SELECT 1 / 0")
    for call in (client.add, lambda: client.once("e")):
        with pytest.raises(errors.TransactionAbortedError, match="earlier statement failed"):
            call()
    client.execute("ROLLBACK")
    with client.transaction():
        client.add()


@only(*MYSQL)
@pytest.mark.parametrize("autocommit", [True, False])
def test_a_call_after_a_caught_deadlock_is_refused(connect: Connect, database: Engine, autocommit: bool) -> None:
    def delete(client: Client, row: int) -> bool:
        with suppress(pymysql.OperationalError):
            client.execute(f"DELETE FROM business WHERE id = {row}")
            return True
        return False

    query(database, "INSERT INTO business VALUES (0), (1)")
    clients = [connect(), connect()]
    for row, client in enumerate(clients):
        client.connection.autocommit(autocommit)
        if autocommit:
            client.connection.begin()
        assert delete(client, row)
    with ThreadPoolExecutor(2) as pool:
        victim = clients[list(pool.map(delete, clients, [1, 0])).index(False)]
    with pytest.raises(errors.NoTransactionError if autocommit else errors.TransactionAbortedError):
        victim.add()
    assert payloads(database) == []


@only(*MYSQL)
@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_a_call_may_follow_a_harmless_error_or_the_end_of_a_transaction(
    client: Client, database: Engine, ending: str
) -> None:
    client.connection.autocommit(False)
    client.execute("INSERT INTO business VALUES (0)")
    getattr(client.connection, ending)()
    client.add()

    with pytest.raises(pymysql.ProgrammingError):
        client.execute("SELECT * FROM missing")
    client.add()
    client.connection.commit()
    assert len(payloads(database)) == 2


@only(*MYSQL)
def test_a_failed_call_leaves_no_rows_even_if_the_caller_commits(client: Client, database: Engine) -> None:
    large = [Event("x" * 400_000, type="t") for _ in range(2)]  # Each needs a statement of its own.
    with client.transaction():
        first = client.add(1)
        with pytest.raises(errors.InvalidEventError, match="already contains"):
            client.add_all([*large, Event(2, type="t", id=first.id)])
    assert payloads(database) == [1]


@only(PSYCOPG[0], ASYNCPG[0])
def test_a_lock_timeout_is_the_drivers_own_exception(connect: Connect) -> None:
    first, second = connect(), connect()
    second.execute("SET lock_timeout = 1")
    expected = (psycopg.errors.LockNotAvailable, asyncpg.LockNotAvailableError)
    with first.transaction():
        assert first.once("e")
        with pytest.raises(expected), second.transaction():
            second.once("e")


@only(PSYCOPG[0], ASYNCPG[0])
def test_a_duplicate_event_id_is_explained(client: Client) -> None:
    with client.transaction():
        first = client.add()
    with pytest.raises(errors.InvalidEventError, match="already contains"), client.transaction():
        client.add_all([Event(2, type="t", id=first.id)])


# The connection's configuration


@pytest.mark.matrix("once")
def test_every_feature_works_with_custom_rows_cursors_and_codecs(
    connect: Connect, database: Engine, driver: str
) -> None:
    def fail(value: object) -> Any:
        raise AssertionError(f"the application's codec got {value!r}")

    if driver in MYSQL:
        client = connect(cursorclass=pymysql.cursors.SSDictCursor, conv={str: fail, 8: fail}, use_unicode=False)
    elif driver in PSYCOPG:
        raw_cursor = psycopg.RawCursor if driver == PSYCOPG[0] else psycopg.AsyncRawCursor
        client = connect(row_factory=dict_row, cursor_factory=raw_cursor)
        for python_type in (list, str, datetime):
            client.connection.adapters.register_dumper(python_type, JsonbDumper)
    else:
        client = connect(record_class=type("Row", (asyncpg.Record,), {"__iter__": fail}))
        for name in ("timestamptz", "jsonb", "uuid"):
            client.call(client.connection.set_type_codec, name, schema="pg_catalog", encoder=fail, decoder=fail)
    use_every_feature(client, database)
    if driver in MYSQL:
        assert (client.connection.decoders, client.connection.use_unicode) == ({8: fail}, False)


@only(MYSQL[0])
def test_a_character_set_that_would_damage_the_key_is_refused(connect: Connect) -> None:
    good, bad = connect(), connect(charset="utf8")
    bad.outbox = good.outbox
    with good.transaction():
        good.add_all([Event(1, type="t", key="📦")])
    with pytest.raises(errors.InvalidEventError, match="character set"), bad.transaction():
        bad.add_all([Event(1, type="t", key="📦")])


@only(PSYCOPG[0], ASYNCPG[0])
def test_no_statement_is_prepared_behind_pgbouncer(connect: Connect, database: Engine, driver: str) -> None:
    with own_pgbouncer(url_of(database)) as url:
        options = {"statement_cache_size": 0} if driver in ASYNCPG else {}
        others = [connect(url, **options) for _ in range(3)]
        for other in others:  # Make the pooler open three server connections.
            other.execute("BEGIN")
        for other in others:
            other.execute("ROLLBACK")
        client = connect(url, **options)
        for number in range(12):
            with client.transaction():
                assert client.once(str(number))
                client.add_all(events(number))
        client.close()
    assert payloads(database) == list(range(12))


@only(PSYCOPG[0], ASYNCPG[1], MYSQL[0])
def test_each_database_is_checked_separately(connect: Connect, driver: str, request: pytest.FixtureRequest) -> None:
    empty_url = request.getfixturevalue(f"{driver.partition('-')[0]}_url")
    right, wrong = connect(), connect(empty_url)
    wrong.outbox = right.outbox
    with right.transaction():
        right.add()
    for call in (wrong.add, lambda: wrong.once("e")):
        with pytest.raises(errors.TablesMissingError, match=make_url(empty_url).database), wrong.transaction():
            call()


@only(ASYNCPG[0])
def test_a_table_prefix_and_a_schema_are_applied(connect: Connect, postgres_url: str) -> None:
    client = connect(postgres_url)
    client.execute("CREATE SCHEMA events")
    install(postgres_url, ["outbox"], table_prefix="shop_", schema="events")
    client.outbox = AsyncOutbox(table_prefix="shop_", schema="events")
    with client.transaction():
        client.add()
    assert client.call(client.connection.fetchval, "SELECT COUNT(*) FROM events.pillarbox_shop_ready") == 1


# Mistakes


def test_a_closed_connection_is_refused(client: Client) -> None:
    if client.pool is not None:
        client.call(client.pool.release, client.connection)
    else:
        client.close()
    with pytest.raises(errors.SessionClosedError):
        client.add()


@only(PSYCOPG[0], ASYNCPG[1])
def test_the_wrong_class_a_bound_engine_and_a_large_call_are_refused(client: Client, database: Engine) -> None:
    right, wrong = (AsyncOutbox, Outbox) if client.is_async else (Outbox, AsyncOutbox)
    cases = [
        (wrong(), errors.SessionTypeError, f"Use {right.__name__} with"),
        (right(bind=create_engine(database.url)), errors.EngineMismatchError, "Omit bind"),
        (right(max_events=1), errors.TransactionTooLargeError, "2 events"),
    ]
    for client.outbox, error, message in cases:
        with pytest.raises(error, match=message), client.transaction():
            client.add_all(events(1, 2))


@only(ASYNCPG[1])
def test_a_pool_is_refused(client: Client) -> None:
    with pytest.raises(errors.SessionTypeError, match=r"asyncpg\.pool\.Pool.*not a pool"):
        client.outbox.add(client.pool, *events(1))


@only(ASYNCPG[0])
@pytest.mark.filterwarnings("ignore:.*(PB-032|never awaited)")
def test_a_call_that_is_not_awaited_warns_and_cannot_be_a_condition(client: Client) -> None:
    call = client.inbox.once(client.connection, "e")
    with pytest.raises(errors.NotAwaitedError):
        bool(call)
    with pytest.warns(RuntimeWarning, match=r"pillarbox once\(\)' was never awaited"):  # noqa: PT031
        del call
        gc.collect()


@only(PSYCOPG[0])
def test_a_connection_from_before_a_fork_is_refused(client: Client) -> None:
    with client.transaction():
        client.add()
        with patch.object(os, "getpid", return_value=0), pytest.raises(errors.UsedAfterForkError):
            client.add()


# Working with the rest of Pillarbox


@only(*PSYCOPG, *ASYNCPG)
def test_a_commit_wakes_the_relay(client: Client, database: Engine) -> None:
    with psycopg.connect(dsn_of(url_of(database)), autocommit=True) as listener:
        channel = Channel(listener)
        with client.transaction():
            client.add()
        assert channel.count() == 1


@only(PSYCOPG[0], ASYNCPG[1])
def test_the_application_object_adds_events_with_the_current_trace(client: Client, database: Engine) -> None:
    application, provider = (
        Pillarbox(url_of(database), broker=MemoryPublisher()),
        TracerProvider(shutdown_on_exit=False),
    )
    with (
        patch("opentelemetry.trace._TRACER_PROVIDER", provider),
        provider.get_tracer("shop").start_as_current_span("request") as span,
        client.transaction(),
    ):
        client.call(application.add, client.connection, *events(1), "orders")
    assert f"{span.get_span_context().trace_id:032x}" in query(database, "SELECT headers FROM pillarbox_event")[0]
    assert application.database == url_of(database)


@only(ASYNCPG[0])
def test_concurrent_tasks_apply_each_event_once(database: Engine) -> None:
    outbox, inbox = AsyncOutbox(), AsyncInbox("stock")

    async def receive(pool: asyncpg.Pool, number: int) -> None:
        async with pool.acquire() as connection, connection.transaction():
            if await inbox.once(connection, str(number)):
                await outbox.add(connection, *events(number), "orders")

    async def main() -> None:
        settings = {"search_path": f"public, s{uuid4().hex}"}  # All tasks find an engine that is not initialized yet.
        async with asyncpg.create_pool(
            dsn_of(url_of(database)), min_size=4, max_size=4, server_settings=settings
        ) as pool:
            await asyncio.gather(*(receive(pool, number // 4) for number in range(40)))

    asyncio.run(main())
    assert sorted(payloads(database)) == list(range(10))


@only(ASYNCPG[1])
def test_a_pooled_connection_is_recognized_when_it_is_acquired_again(client: Client) -> None:
    """If this test fails after an upgrade of asyncpg, adapt ``pillarbox.db.drivers.private_asyncpg``."""
    first_proxy, adapter = client.connection, find_adapter(client.connection)
    state = adapter(first_proxy).state
    client.call(client.pool.release, first_proxy)
    second_proxy = client.call(client.pool.acquire)
    assert second_proxy is not first_proxy
    assert adapter(second_proxy).state is state


@only(PSYCOPG[0])
def test_pillarbox_keeps_no_reference_to_a_connection(database: Engine) -> None:
    with psycopg.connect(dsn_of(url_of(database))) as connection:
        Outbox().add(connection, *events(1), "orders")
    reference = weakref.ref(connection)
    del connection
    gc.collect()
    assert reference() is None


# The guide


RUN_BOTH_SCRIPTS = """
import contextlib, runpy
with contextlib.suppress(ZeroDivisionError):
    runpy.run_path("failing.py", run_name="failing")
    raise AssertionError("the script did not fail")
runpy.run_path("recipe.py", run_name="recipe")
"""


@pytest.mark.matrix("once")
@only(PSYCOPG[0])
@pytest.mark.parametrize(("name", "table"), [("psycopg", "orders"), ("peewee", '"order"'), ("tortoise", '"order"')])
def test_a_recipe_commits_or_rolls_back_both_rows(name: str, table: str, database: Engine, tmp_path: Path) -> None:
    write_files("plain-drivers", tmp_path)
    recipe = (tmp_path / f"with_{name}.py").rename(tmp_path / "recipe.py")
    (tmp_path / "failing.py").write_text(re.sub(r"outbox\.add.*", r"\g<0>; 1 / 0", recipe.read_text()))
    environment = os.environ | {"DATABASE_URL": dsn_of(url_of(database))}
    query(database, f"DROP TABLE IF EXISTS {table}")
    subprocess.run([sys.executable, "-c", RUN_BOTH_SCRIPTS], cwd=tmp_path, env=environment, timeout=100, check=True)
    assert query(database, f"SELECT id FROM {table}") == [2]  # The first script's row was rolled back.
    assert len(payloads(database)) == 1


@only(MYSQL[0])
def test_peewee_works_on_mysql(database: Engine) -> None:
    login = database.url.translate_connect_args(username="user")
    with closing(peewee.MySQLDatabase(login.pop("database"), **login)) as db:
        with pytest.raises(errors.NoTransactionError):
            Outbox().add(db.connection(), *events(1), "orders")
        with db.atomic():
            Outbox().add(db.connection(), *events(2), "orders")
            with suppress(KeyError), db.atomic():
                Outbox().add(db.connection(), *events(3), "orders")
                raise KeyError
    assert payloads(database) == [2]
