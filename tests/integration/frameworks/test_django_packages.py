"""Pillarbox in Django projects that use django-tenants, a connection pool, or an app written for Channels."""

import textwrap
from pathlib import Path

import pytest

from tests.support.frameworks.django_example import Project, database, run_script
from tests.support.frameworks.serving import count


def write_app(folder: Path, name: str, **modules: str) -> None:
    (folder / name).mkdir(exist_ok=True)
    for module, source in {"__init__": "", **modules}.items():
        (folder / name / f"{module}.py").write_text(textwrap.dedent(source))


@pytest.mark.long
def test_events_of_all_tenants_are_published_with_the_app_in_tenant_apps(postgres_url: str, tmp_path: Path) -> None:
    models = """
        from django_tenants.models import DomainMixin, TenantMixin
        class Client(TenantMixin): ...
        class Domain(DomainMixin): ...
    """
    write_app(tmp_path, "customers", models=models)
    project = Project(tmp_path, postgres_url)
    shared, tenant = (
        ["django_tenants", "customers", "django.contrib.contenttypes"],
        ["shop", "pillarbox.frameworks.django"],
    )
    project.settings |= {
        "DATABASES": {"default": database(postgres_url, ENGINE="django_tenants.postgresql_backend")},
        "DATABASE_ROUTERS": ["django_tenants.routers.TenantSyncRouter"],
        "INSTALLED_APPS": shared + tenant,
        "SHARED_APPS": shared,
        "TENANT_APPS": tenant,
        "TENANT_MODEL": "customers.Client",
        "TENANT_DOMAIN_MODEL": "customers.Domain",
        "MIGRATION_MODULES": {},
        "MIDDLEWARE": [],
    }
    script = """
        from customers.models import Client
        from django.db import connection
        from django_tenants.utils import schema_context
        from pillarbox import ConsumerSettings
        from pillarbox.frameworks.django import Consumer
        from shop.orders import place_order

        call_command("makemigrations", "customers")
        call_command("migrate_schemas", "--shared")
        for name in ("acme", "beta"):
            Client(schema_name=name).save(verbosity=0)
            with schema_context(name):
                place_order(1)
        call_command("pillarbox", "relay", "--until-empty")

        def activate_tenant(event):
            with connection.cursor() as cursor:
                cursor.execute("SELECT current_schema()")
                schemas.append(cursor.fetchone()[0])
            Client.objects.get(schema_name="acme").activate()

        for atomic in (True, False):
            schemas, consumer = [], Consumer(f"c-{atomic:d}", sources=["orders"], settings=ConsumerSettings(workers=1))
            consumer.on("order.placed", atomic=atomic)(activate_tenant)
            with consumer.start() as running:
                running.wait_until(lambda: consumer.stats.applied == 2, 60)
            assert schemas == ["public", "public"], f"a tenant reached the next event: {schemas}"
    """
    run_script(project, script)
    assert [count(postgres_url, table) for table in ("acme.shop_order", "beta.shop_order")] == [1, 1]
    assert count(postgres_url, "public.pillarbox_receipt") == 2


@pytest.mark.long
def test_a_broken_consumers_module_stops_only_consumers_that_may_need_it(sqlite_url: str, tmp_path: Path) -> None:
    write_app(tmp_path, "chat", consumers="from channels_is_not_installed.generic import WebsocketConsumer")
    project = Project(tmp_path, sqlite_url)
    project.settings |= {"INSTALLED_APPS": ["shop", "chat", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    script = """
        from pathlib import Path
        from pillarbox.frameworks.django.consumer import discover
        from pillarbox.errors import ObjectImportError

        call_command("migrate", skip_checks=False)
        print("found", list(discover()))

        for source in ("import not_installed\\n@stock.on('order.paid')\\ndef bill(event): ...", "import shop.typo"):
            Path("chat/consumers.py").write_text(source)
            call_command("check")
            try:
                discover()
            except ObjectImportError as error:
                print("refused:", error)
    """
    output = run_script(project, script)
    assert "found ['stock']" in output
    assert output.count("(pillarbox.PB-051) chat.consumers cannot be imported") == 2
    assert output.count("refused: [PB-051] chat.consumers cannot be imported") == 2


@pytest.mark.long
def test_workers_never_wait_for_a_pooled_connection_that_is_idle(postgres_url: str, tmp_path: Path) -> None:
    consumers = """
        import threading
        from django.db import connections
        from pillarbox import ConsumerSettings
        from pillarbox.frameworks.django import Consumer

        report = Consumer("report", sources=["orders"], settings=ConsumerSettings(workers=2))
        both_workers = threading.Barrier(2)

        @report.on("order.placed")
        def read_other_database(event):
            both_workers.wait(30)
            connections["other"].cursor().execute("SELECT 1")
    """
    write_app(tmp_path, "reports", consumers=consumers)
    project = Project(tmp_path, postgres_url, "psycopg")
    project.settings |= {"INSTALLED_APPS": ["shop", "reports", "pillarbox.frameworks.django"], "MIDDLEWARE": []}
    project.settings["DATABASES"] = {
        "default": database(postgres_url, OPTIONS={"pool": {"min_size": 1, "max_size": 1}}),
        "other": database(postgres_url, OPTIONS={"pool": {"min_size": 1, "max_size": 1}}),
    }
    script = """
        from reports.consumers import report
        from shop.orders import place_order

        call_command("migrate", skip_checks=False)
        place_order(1), place_order(2)
        call_command("pillarbox", "relay", "--until-empty")
        with report.start() as running:
            running.wait_until(lambda: running.stats.applied == 2)
    """
    run_script(project, script)
