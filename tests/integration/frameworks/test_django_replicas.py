"""Handlers and tasks read where they write, although the router sends reads to a replica that never catches up."""

from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, make_url

from services.access import fresh_database, unique
from tests.support.frameworks.django_example import Project, database, run_script
from tests.support.frameworks.serving import count

ROUTER = """
class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "default"

class ReadRouter:
    def db_for_read(self, model, **hints):
        return "replica"

class CrmRouter:
    def db_for_read(self, model, **hints):
        return "crm" if model._meta.app_label == "shop" else None

class ForeignCrmRouter(CrmRouter):
    def allow_migrate(self, db, app_label, **hints):
        return app_label != "shop"
"""

READ_IN_A_HANDLER = """
from django.db import transaction
from pillarbox import Event
from pillarbox.frameworks.django import Consumer, outbox
from shop.models import Order

mailer = Consumer("mailer", sources=["payments"])
mailer.on("paid")(lambda event: print("the total is", Order.objects.get().total))

with transaction.atomic():
    outbox.add(Event({}, type="paid"), to="payments")
call_command("pillarbox", "relay", "--until-empty")
with mailer.start() as running:
    running.wait_until(lambda: running.stats.applied == 1, 60)
"""

PAY_EACH_ORDER_TEN_TIMES = """
import django
from celery import Celery
from django.core.management import call_command
from django.db import transaction

django.setup()
from pillarbox import Event
from pillarbox.frameworks.django import Consumer, outbox
from pillarbox.frameworks.django.celery import once
from shop.models import Order

ledger = Consumer("ledger", sources=["payments"])

@ledger.on("paid")
def credit(event):
    order = Order.objects.get(pk=event.key)
    order.total += 1
    order.save()

@ledger.on("paid.slowly", atomic=False)
def credit_without_a_transaction(event):
    credit(event)

@Celery().task
@once("tasks")
def credit_in_a_task():
    order = Order.objects.get(pk=3)
    order.total += 1
    order.save()

for _ in range(10):
    credit_in_a_task.apply(throw=True)

with transaction.atomic():
    for _ in range(10):
        outbox.add(Event({}, type="paid", key="1"), to="payments")
        outbox.add(Event({}, type="paid.slowly", key="2"), to="payments")
call_command("pillarbox", "relay", "--until-empty")
with ledger.start() as running:
    running.wait_until(lambda: running.stats.applied == 20, 60)
assert Order.objects.get(pk=1).total == 0, "Other code should still read from the replica."
"""


@pytest.mark.matrix("once")
@pytest.mark.parametrize("router", ["ReplicaRouter", "ReadRouter"])
def test_handlers_and_tasks_lose_no_update(postgres_url: str, tmp_path: Path, router: str) -> None:
    (tmp_path / "routers.py").write_text(ROUTER)
    project = Project(tmp_path, postgres_url)
    project.migrate()
    with create_engine(postgres_url, poolclass=NullPool).begin() as connection:
        connection.exec_driver_sql("INSERT INTO shop_order (id, total) VALUES (1, 0), (2, 0), (3, 0)")

    with fresh_database(postgres_url, template=make_url(postgres_url).database) as replica_url:
        project.settings["DATABASES"]["replica"] = database(replica_url)
        project.settings["DATABASE_ROUTERS"] = [f"routers.{router}"]
        project.run("-c", PAY_EACH_ORDER_TEN_TIMES)

    assert count(postgres_url, "shop_order WHERE total = 10") == 3


@pytest.mark.long
def test_a_model_that_is_only_read_from_another_database_is_read_there_in_a_handler(
    postgres_url: str, tmp_path: Path
) -> None:
    """``migrate`` also creates the model's table in the default database, where the last router sends all writes."""
    (tmp_path / "routers.py").write_text(ROUTER)
    project = Project(tmp_path, postgres_url)
    project.migrate()

    with fresh_database(postgres_url) as crm_url:
        project.settings["DATABASES"] |= {"crm": database(crm_url), "replica": database(postgres_url)}
        project.migrate("shop", "--database", "crm")
        for url, total in (postgres_url, 1), (crm_url, 2):
            with create_engine(url, poolclass=NullPool).begin() as connection:
                connection.exec_driver_sql(f"INSERT INTO shop_order (id, total) VALUES (1, {total})")

        project.settings["DATABASE_ROUTERS"] = ["routers.CrmRouter", "routers.ReplicaRouter"]
        assert "the total is 2" in run_script(project, READ_IN_A_HANDLER)


@pytest.mark.long
def test_a_handler_needs_only_the_privilege_to_read_another_databases_model(postgres_url: str, tmp_path: Path) -> None:
    (tmp_path / "routers.py").write_text(ROUTER)
    project = Project(tmp_path, postgres_url)
    project.migrate()
    reader = unique("reader")

    def execute(url: str, sql: str) -> None:
        with create_engine(url, poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql(sql)

    with fresh_database(postgres_url, template=make_url(postgres_url).database) as crm_url:
        execute(postgres_url, "DROP TABLE shop_order CASCADE")
        execute(crm_url, "INSERT INTO shop_order (id, total) VALUES (1, 2)")
        execute(crm_url, f"CREATE USER {reader} PASSWORD 'x'; GRANT SELECT ON shop_order TO {reader}")
        project.settings["DATABASES"]["crm"] = database(crm_url, USER=reader, PASSWORD="x")
        project.settings["DATABASE_ROUTERS"] = ["routers.ForeignCrmRouter"]
        try:
            assert "the total is 2" in run_script(project, READ_IN_A_HANDLER)
        finally:
            execute(crm_url, f"DROP OWNED BY {reader}; DROP USER {reader}")
