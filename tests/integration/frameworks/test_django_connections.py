"""The connections of a Django consumer, in projects with unusual database options."""

from pathlib import Path

import pytest

from pillarbox.db.migrations.install import install
from tests.support.frameworks.django_example import Project, run_script
from tests.support.paths import ROOT

PRINT_ISOLATION_LEVELS = """
from django.db import connection
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.frameworks.django.inbox_connection import DjangoInboxConnection
from pillarbox.frameworks.django.transactions import atomic_engine

def sees_new_commits(transaction):
    before = transaction.exec_driver_sql("SELECT count(*) FROM pillarbox_inbox_event").scalar()
    other = connection.copy()
    columns = "consumer, event_id, applied_at"
    other.cursor().execute(f"INSERT INTO pillarbox_inbox_event ({columns}) VALUES ('c', '{before}', now())")
    other.close()
    return transaction.exec_driver_sql("SELECT count(*) FROM pillarbox_inbox_event").scalar() > before

inbox = DjangoInboxConnection(atomic_engine("default"))
in_write, in_read = OwnStatements(inbox).write(sees_new_commits), OwnStatements(inbox).read(sees_new_commits)
handler_connection = inbox.begin()
print(f"{in_write=} {in_read=} in_handler={sees_new_commits(handler_connection)}")
inbox.end()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("database_name", "level", "reads_committed"),
    [("postgres", 3, False), ("mysql", "repeatable read", False), ("mysql", "read committed", True)],
    indirect=["database_name"],
)
def test_only_handlers_use_the_isolation_level_of_the_project(
    database_url: str, level: object, reads_committed: bool, tmp_path: Path
) -> None:
    project = Project(tmp_path, database_url)
    project.settings["DATABASES"]["default"]["OPTIONS"]["isolation_level"] = level
    install(database_url, ["inbox"])
    output = run_script(project, PRINT_ISOLATION_LEVELS)
    assert f"in_write=True in_read=True in_handler={reads_committed}" in output


SURVIVE_A_SILENT_SERVER = """
from django.db import connection
from pillarbox.db.connections import network_timeouts
from pillarbox.frameworks.django import Consumer
from shop.models import Reservation
from shop.orders import place_order
from tests.support.servers.silent_sockets import read_client_port, silence_server

def silence():
    with connection.cursor() as cursor:
        silence_server(read_client_port(cursor, connection.vendor))

network_timeouts.KEEPALIVE_SECONDS = network_timeouts.KEEPALIVE_PROBES = 1
settings, calls = connection.settings_dict, []
options = dict(settings["OPTIONS"])
consumer = Consumer("stock", sources=["orders"])

@consumer.on("order.placed")
def reserve(event):
    calls.append(event.id)
    if len(calls) == 1:
        silence()
    Reservation.objects.create(order_id=event.aggregate[1])
    if len(calls) == 2:
        consumer.stop()

call_command("migrate")
place_order(1)
call_command("pillarbox", "relay", "--until-empty")
silence()  # The consumer must not use this connection, or get it from the pool.
consumer.run()
assert consumer.stats.applied == 1
assert connection.settings_dict is settings and settings["OPTIONS"] == options
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("database_name", "driver", "options"),
    [
        ("postgres", "psycopg", {"pool": {"min_size": 1, "max_size": 1}}),
        ("postgres", "psycopg2", {}),
        ("mysql", "pymysql", {}),
        ("mariadb", "mysqldb", {}),
    ],
    indirect=["database_name"],
)
def test_a_consumer_reconnects_when_the_server_goes_silent(
    database_url: str, driver: str, options: dict[str, object], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if driver == "mysqldb":
        request.getfixturevalue("mysqldb")
    project = Project(tmp_path, database_url, driver)
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    project.settings["DATABASES"]["default"]["OPTIONS"] |= options
    run_script(project, f"import sys; sys.path.append({str(ROOT)!r})" + SURVIVE_A_SILENT_SERVER)


PRINT_WRITE_LOCKS = """
import sqlite3
from contextlib import closing
from django.db import connection, transaction
from sqlalchemy.exc import OperationalError
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.frameworks.django.inbox_connection import DjangoInboxConnection
from pillarbox.frameworks.django.transactions import atomic_engine

def connect():
    return closing(sqlite3.connect(connection.settings_dict["NAME"], timeout=0))

def is_locked(_connection=None):
    with connect() as other:
        try:
            other.execute("BEGIN IMMEDIATE")
        except sqlite3.OperationalError:
            return True
    return False

inbox = DjangoInboxConnection(atomic_engine("default"))
with connect() as writer:
    writer.execute("BEGIN IMMEDIATE")
    inbox.check()
    try:
        OwnStatements(inbox).write(is_locked)
    except OperationalError as error:
        print(error.orig)
in_read, in_write = OwnStatements(inbox).read(is_locked), OwnStatements(inbox).write(is_locked)
handler_connection = inbox.begin()
in_handler = is_locked(handler_connection)
inbox.end()
with transaction.atomic():
    print(f"{in_read=} {in_write=} {in_handler=} in_project={is_locked()}")
"""


@pytest.mark.long
def test_a_consumer_takes_the_sqlite_write_lock_at_begin_with_djangos_default_options(
    sqlite_url: str, tmp_path: Path
) -> None:
    install(sqlite_url, ["inbox"])
    project = Project(tmp_path, sqlite_url)
    project.settings["DATABASES"]["default"]["OPTIONS"]["timeout"] = 0.05
    output = run_script(project, PRINT_WRITE_LOCKS)
    assert "database is locked\nin_read=False in_write=True in_handler=True in_project=False" in output


HANDLE_A_BURST = """
import asyncio
from django.core.cache import caches
from django.db import connection, transaction
from django.db.backends.signals import connection_created
from django.utils import timezone, translation
from pillarbox.core.consumer.threads import workers
from pillarbox.core.consumer.scheduling import worker_growth
from pillarbox.core.consumer.transactions import connection_pool
from pillarbox.frameworks.django import Consumer
from shop.models import Reservation
from shop.orders import place_order

connection_pool.OVERFLOW_WAIT_SECONDS = connection_pool.IDLE_SECONDS = workers.IDLE_EXIT_SECONDS = 3600
worker_growth.MAX_GROWN_WORKERS = 5
call_command("migrate")
for _ in range(30):
    place_order(1)
call_command("pillarbox", "relay", "--until-empty")

def locale():
    return translation.get_language(), timezone.get_current_timezone_name()

def after_commit():
    after_commits.add(locale())
    raise asyncio.CancelledError

def handle(event):
    at_starts.add(locale())
    cache_clients.add(caches["default"])
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    Reservation.objects.exists()
    if connection.in_atomic_block:
        transaction.on_commit(after_commit)
    with connection.cursor() as cursor:
        is_mysql = connection.vendor == "mysql"
        cursor.execute("SELECT @@wait_timeout" if is_mysql else "SHOW idle_in_transaction_session_timeout")
        assert (cursor.fetchone()[0] in (600, "10min")) == connection.in_atomic_block

opened, at_starts, after_commits, cache_clients = [], set(), set(), set()
connection_created.connect(lambda connection, **_: opened.append(connection), weak=False)
stock, mail, log = (Consumer(name, sources=["orders"]) for name in ("stock", "mail", "log"))
stock.on("order.placed")(handle)
mail.on("order.placed", atomic=False)(handle)
log.on("order.placed", atomic=False)(lambda event: None)
with log.start() as running:
    running.wait_until(lambda: log.stats.applied == 30, 60)
    assert len(opened) == 1, "a handler without queries needs no connection"
    with stock.start(0), mail.start(0):
        running.wait_until(lambda: stock.stats.applied == mail.stats.applied == 30, 60)
assert stock.stats.retried == mail.stats.retried == 0
assert len(opened) <= 3 + 5, "each consumer checks its database once, and the handlers share five connections"
assert all(db.connection is None for db in opened), opened
assert at_starts == {locale()} and after_commits == {("de", "Asia/Tokyo")}, (at_starts, after_commits)
assert len(cache_clients) <= 10
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("database_name", "options"), [("postgres", {"pool": True}), ("mysql", {})], indirect=["database_name"]
)
def test_handlers_share_connections_and_cache_clients_but_not_the_language_or_time_zone(
    database_url: str, options: dict[str, object], tmp_path: Path
) -> None:
    project = Project(tmp_path, database_url)
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    project.settings["DATABASES"]["default"]["OPTIONS"] |= options
    run_script(project, HANDLE_A_BURST)


REPLACE_A_CLOSED_CONNECTION = """
from django.db import connection
from pillarbox.core.consumer.transactions import borrowed_connection
from pillarbox.core.consumer.transactions.connection_pool import Borrower, ConnectionPool
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.frameworks.django.inbox_connection import DjangoInboxConnection
from pillarbox.frameworks.django.transactions import atomic_engine

borrowed_connection.PING_AFTER_SECONDS = 0
is_mysql = connection.vendor == "mysql"
inbox = DjangoInboxConnection(atomic_engine("default"), borrower=Borrower(ConnectionPool(1)))

def read_session():
    sql = "SELECT CONNECTION_ID()" if is_mysql else "SELECT pg_backend_pid()"
    session = inbox.begin().exec_driver_sql(sql).scalar()
    inbox.end()
    return session

first = read_session()
assert read_session() == first
connection.cursor().execute(f"KILL {first}" if is_mysql else f"SELECT pg_terminate_backend({first}, 9999)")
assert read_session() != first
"""


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_an_idle_connection_is_reused_unless_the_server_has_closed_it(database_url: str, tmp_path: Path) -> None:
    install(database_url, ["inbox"])
    run_script(Project(tmp_path, database_url), REPLACE_A_CLOSED_CONNECTION)


REPLACE_A_SILENT_CONNECTION = """
import faulthandler
from django.db import connection
from pillarbox.core.consumer.transactions import borrowed_connection, connection_pool
from pillarbox.core.consumer.transactions.own_statements import OwnStatements
from pillarbox.frameworks.django.inbox_connection import DjangoInboxConnection
from pillarbox.frameworks.django.transactions import atomic_engine
from pillarbox_lab.proxy import FaultProxy

faulthandler.dump_traceback_later(30, exit=True)
proxy = FaultProxy("127.0.0.1", connection.settings_dict["PORT"])
connection.settings_dict["PORT"] = proxy.port
connection_pool.PING_TIMEOUT_SECONDS = 0.2
borrower = connection_pool.Borrower(connection_pool.ConnectionPool(1))
inbox = DjangoInboxConnection(atomic_engine("default"), borrower=borrower)

def run_atomic_handler():
    inbox.begin()
    connection.cursor().execute("SELECT 1")
    inbox.end()

run_atomic_handler()
proxy.half_open()
borrowed_connection.PING_AFTER_SECONDS = 0
run_atomic_handler()

proxy.half_open()
with inbox.without_transaction():
    connection.cursor().execute("SELECT 1")
"""


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_a_connection_that_a_proxy_keeps_open_but_silent_is_replaced(database_url: str, tmp_path: Path) -> None:
    install(database_url, ["inbox"])
    run_script(Project(tmp_path, database_url), REPLACE_A_SILENT_CONNECTION)


CONNECT_BEFORE_DJANGO_STARTS = """
import os
from unittest.mock import patch
import django
from django.db import connection
from pillarbox.guards.watch_django import can_commit_alone

connection.ensure_connection()
django.setup()
assert can_commit_alone(connection)
with patch("os.getpid", return_value=os.getpid() + 1):
    assert not can_commit_alone(connection)
"""


def test_a_forked_process_recognizes_a_connection_that_was_opened_before_django_started(tmp_path: Path) -> None:
    Project(tmp_path, f"sqlite:///{tmp_path / 'shop.db'}").run("-c", CONNECT_BEFORE_DJANGO_STARTS)


SPOIL_CONNECTIONS = """
from contextlib import suppress
from django.db import Error, connection, transaction
from pillarbox import Event
from pillarbox.frameworks.django import Consumer, outbox
from shop.models import Reservation

def end_session():
    is_mysql = connection.vendor == "mysql"
    sql = "KILL CONNECTION_ID()" if is_mysql else "SELECT pg_terminate_backend(pg_backend_pid())"
    with suppress(Error):
        connection.cursor().execute(sql)

mistakes = [
    lambda: connection.close(),
    lambda: transaction.set_autocommit(False),
    lambda: transaction.atomic().__enter__(),
    end_session,
]
consumer = Consumer("stock", sources=["orders"])
consumer.on("spoil", atomic=False)(lambda event: mistakes[event.payload["n"]]())
consumer.on("reserve")(lambda event: Reservation.objects.create(order_id=event.payload["n"]))
call_command("migrate")
with transaction.atomic():
    for n in range(4):
        for kind in ("spoil", "reserve"):
            outbox.add(Event({"n": n}, type=kind, aggregate=("order", 1)), to="orders")
call_command("pillarbox", "relay", "--until-empty")
with consumer.start() as running:
    running.wait_until(lambda: consumer.stats.applied == 8, 30)
assert (Reservation.objects.count(), consumer.stats.retried, consumer.stats.database_unavailable) == (4, 0, 0)
"""


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_a_connection_that_a_handler_left_unusable_does_not_reach_the_next_event(
    database_url: str, tmp_path: Path
) -> None:
    project = Project(tmp_path, database_url)
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    run_script(project, SPOIL_CONNECTIONS)
