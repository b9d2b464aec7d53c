"""Django's handlers and tasks cannot write on another connection by accident, or leave state on their own."""

from pathlib import Path

import pytest

from tests.support.frameworks.django_example import Project, database, run_script
from tests.support.servers.own_pgbouncer import own_pgbouncer

SCRIPT = """
import asyncio
from contextlib import suppress

from asgiref.sync import async_to_sync
from celery import Celery
from django.db import connection, transaction

from pillarbox import ConsumerSettings, Event, FailurePolicy, RetryPolicy, separate_transaction
from pillarbox.errors import SecondConnectionError
from pillarbox.frameworks.django import Consumer, outbox
from pillarbox.frameworks.django.celery import once
from shop.models import Order

SET, IS_SET = {
    "postgresql": ("SET app.tenant = 'acme'", "SELECT current_setting('app.tenant', true) = 'acme'"),
    "mysql": ("SET @tenant = 'acme'", "SELECT @tenant IS NOT NULL"),
}[connection.vendor]
inherited = []

def select_tenant():
    with connection.cursor() as cursor:
        cursor.execute(IS_SET)
        inherited.append(bool(cursor.fetchone()[0]))
        cursor.execute(SET)

def add_event():
    with transaction.atomic():
        outbox.add(Event({}, type="late"), to="other")

def audit():
    with separate_transaction():
        Order.objects.using("audit").create(total=2)

REFUSED = {
    "asyncio.run": lambda: asyncio.run(Order.objects.acreate(total=0)),
    "to_thread": lambda: asyncio.run(asyncio.to_thread(Order.objects.create, total=0)),
    "alias": lambda: Order.objects.using("audit").create(total=0),
    "event": lambda: asyncio.run(asyncio.to_thread(add_event)),
}
ALLOWED = {
    "async_to_sync": lambda: async_to_sync(Order.objects.acreate)(total=1),
    "audit": audit,
    "on_commit": lambda: transaction.on_commit(lambda: Order.objects.using("audit").create(total=3)),
    "read": lambda: asyncio.run(Order.objects.acount()),
}

def work(name):
    select_tenant()
    with suppress(SecondConnectionError):
        (REFUSED | ALLOWED)[name]()

consumer = Consumer(
    "ledger",
    sources=["payments"],
    settings=ConsumerSettings(workers=1),
    failures=FailurePolicy(retry=RetryPolicy(max_attempts=1)),
)

@consumer.on("paid")
def handle(event):
    work(event.key)

@consumer.on("mailed", atomic=False)
def handle_without_a_transaction(event):
    select_tenant()

with transaction.atomic():
    for name in REFUSED | ALLOWED:
        outbox.add(Event({}, type="mailed"), to="payments")
        outbox.add(Event({}, type="paid", key=name), to="payments")
call_command("pillarbox", "relay", "--until-empty")
with consumer.start() as running:
    running.wait_until(lambda: running.stats.applied + running.stats.dead == 16, 60)

with connection.cursor() as cursor:
    cursor.execute("SELECT COUNT(*) FROM pillarbox_inbox_parked WHERE error LIKE '%PB-064%'")
    assert (cursor.fetchone()[0], running.stats.dead) == (4, 4)

task = Celery().task(once("tasks")(work))
outcomes = [type(task.apply([name]).result) for name in REFUSED | ALLOWED]
assert outcomes == [SecondConnectionError] * 4 + [type(None)] * 4, outcomes

totals = sorted(Order.objects.values_list("total", flat=True))
assert totals == [1, 1, 2, 2, 3, 3], totals
assert inherited == [False] * 24, inherited
"""


@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_each_write_is_refused_or_happens_once_and_no_setting_is_inherited(database_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, database_url)
    project.migrate()
    project.settings["DATABASES"]["audit"] = database(database_url)
    run_script(project, SCRIPT)


ONCE_SCRIPT = """
from contextlib import suppress

from celery import Celery
from django.db import connection, connections

from pillarbox.errors import PillarboxError
from pillarbox.frameworks.django.celery import once
from shop.models import Order

def find_error(work):
    '''Run a task that catches the errors of ``work``, and return the code of the error that it fails with.'''
    @Celery().task(name="work", shared=False)
    @once("tasks")
    def task():
        Order.objects.create(total=1)
        with suppress(PillarboxError):
            work()

    error = task.apply().result
    return error and error.code
"""

SET_BEHIND_POOLER = """
assert find_error(lambda: connection.cursor().execute("SET app.tenant = 'acme'")) == "PB-040"
assert find_error(lambda: connection.cursor().execute("SET LOCAL app.tenant = 'acme'")) is None

with connection.cursor() as cursor:
    cursor.execute("SELECT current_setting('app.tenant', true)")
    assert (cursor.fetchone()[0] or None, Order.objects.count()) == (None, 1)
"""

SET_WITHOUT_A_STRING = """
from django.db.backends.postgresql.psycopg_any import sql

for statement in (
    sql.SQL("SET app.tenant = {}").format(sql.Literal("acme")),
    sql.SQL("SELECT set_config('app.tenant', {}, false)").format(sql.Literal("acme")),
    b"SELECT set_config('app.tenant', 'acme', false)",
):
    assert find_error(lambda: connection.cursor().execute(statement)) is None
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_setting('app.tenant', true)")
        assert not cursor.fetchone()[0], statement
"""

CALLPROC_ON_SECOND_ALIAS = """
connection.cursor().execute("CREATE FUNCTION clear() RETURNS void AS 'DELETE FROM shop_order' LANGUAGE sql")
connection.cursor().execute("CREATE FUNCTION one() RETURNS int AS 'SELECT 1' LANGUAGE sql STABLE")

assert find_error(lambda: connections["audit"].cursor().callproc("one")) is None
assert find_error(lambda: connections["audit"].cursor().callproc("clear")) == "PB-064"
assert Order.objects.count() == 1
"""


@pytest.mark.long
def test_a_tasks_plain_set_is_refused_behind_a_pooler(postgres_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url)
    project.migrate()
    with own_pgbouncer(postgres_url) as url:
        project.settings["DATABASES"]["default"] = database(url)
        run_script(project, ONCE_SCRIPT + SET_BEHIND_POOLER)


@pytest.mark.long
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_a_setting_in_composed_sql_does_not_outlast_its_task(postgres_url: str, driver: str, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url, driver)
    project.migrate()
    run_script(project, ONCE_SCRIPT + SET_WITHOUT_A_STRING)


def test_callproc_cannot_write_on_a_second_connection(postgres_url: str, tmp_path: Path) -> None:
    project = Project(tmp_path, postgres_url)
    project.migrate()
    project.settings["DATABASES"]["audit"] = database(postgres_url)
    run_script(project, ONCE_SCRIPT + CALLPROC_ON_SECOND_ALIAS)
