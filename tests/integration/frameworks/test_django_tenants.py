"""A Django project with a database for each tenant. ``django_project/cases/case_tenants.py`` has each kind of call."""

from pathlib import Path

import pytest

from tests.support.frameworks.django_example import Project, database, run_script
from tests.support.frameworks.serving import count

ROUTER = """
tenant = None

class TenantRouter:
    def db_for_write(self, model, **hints):
        if model._meta.app_label == "pillarbox" and tenant is None:
            raise LookupError("no tenant is active")
        return tenant
"""

PROGRAM = """
import routers
from django.db import transaction
from pillarbox import Event
from pillarbox.frameworks.django import outbox

for alias in ("default", "acme"):
    call_command("migrate", database=alias, skip_checks=False)

routers.tenant = "acme"
with transaction.atomic("acme"):
    outbox.add(Event({}, type="order.placed"))
routers.tenant = None

call_command("pillarbox", "relay", "--until-empty", skip_checks=False)
call_command("pillarbox", "status", skip_checks=False)
"""


@pytest.mark.long
def test_the_commands_run_without_a_tenant_and_the_relay_reads_each_listed_database(tmp_path: Path) -> None:
    urls = {alias: f"sqlite:///{tmp_path}/{alias}.db" for alias in ("default", "acme")}
    (tmp_path / "routers.py").write_text(ROUTER)
    project = Project(tmp_path, urls["default"], DATABASES=list(urls))
    project.settings["DATABASES"] = {alias: database(url) for alias, url in urls.items()}
    project.settings["DATABASE_ROUTERS"] = ["routers.TenantRouter"]
    project.settings |= {"INSTALLED_APPS": ["shop", "pillarbox.frameworks.django"], "MIDDLEWARE": []}

    run_script(project, PROGRAM)

    assert count(urls["acme"], "pillarbox_receipt") == 1
