"""Processes of earlier releases write and relay during and after an upgrade. The copy ends exact."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import text

from services.waiting import wait_until
from tests.support.databases.migrations import on_databases
from tests.support.frameworks.django_example import database
from tests.support.frameworks.serving import process
from tests.support.outbox.shop import open_engine
from tests.support.paths import ROOT

RELEASES = {2: "0a610097c", 3: "2773d9732"}  # By revision. The first has no triggers, and its mixin hooks the ORM.
MODELS = """
from django.db import models
from pillarbox import Event
from pillarbox.frameworks.django import PublishesChanges

class Product(PublishesChanges, models.Model):
    stock = models.IntegerField(default=0)

    def to_event(self, deleted):
        return Event({} if deleted else {"stock": self.stock}, type="deleted" if deleted else "changed")
"""
WRITER = """
import contextlib, random, sys, time, django
django.setup()
from django.db import DatabaseError
from app.models import Product

rng = random.Random(sys.argv[1])
for _ in range(400):
    key, stock = rng.randrange(1, 30), rng.randrange(2)  # With few values, a row often returns to its published state.
    writes = [Product(pk=key, stock=stock).save, Product.objects.filter(pk=key).delete]
    writes.append(lambda: Product.objects.filter(pk__range=(key, key + 2)).update(stock=stock))
    with contextlib.suppress(DatabaseError):
        rng.choice(writes)()
    time.sleep(0.01)
"""
BUSY_WRITER = """
import itertools, os, time, django
django.setup()
from app.models import Product

for stock in itertools.count():  # No other writer uses these rows, so no error is expected.
    Product(pk=100 + stock % 20, stock=stock).save()
    Product.objects.filter(pk=100 + (stock + 7) % 20).exclude(pk=100).delete()
    if os.path.exists("upgraded"):
        break
    time.sleep(0.01)
"""


@pytest.mark.long
@pytest.mark.timeout(300)
@on_databases("postgres", "mysql", "mariadb")
@pytest.mark.parametrize("revision", RELEASES)
def test_the_copy_ends_exact_beside_processes_of_an_earlier_release(
    database_url: str, tmp_path: Path, revision: int
) -> None:
    subprocess.run(["git", "archive", f"--output={tmp_path}/old.tar", RELEASES[revision], "src"], cwd=ROOT, check=True)
    subprocess.run(["tar", "xf", "old.tar"], cwd=tmp_path, check=True)
    (tmp_path / "app").mkdir()
    (tmp_path / "app/models.py").write_text(MODELS)
    settings = {
        "INSTALLED_APPS": ["app", "pillarbox.frameworks.django"],
        "DEFAULT_AUTO_FIELD": "django.db.models.AutoField",
        "DATABASES": {"default": database(database_url)},
        "PILLARBOX": {"BROKER": "database", "ROUTES": {"changed": "rows", "deleted": "rows"}},
    }
    (tmp_path / "settings.py").write_text(f"import pymysql; pymysql.install_as_MySQLdb(); vars().update({settings})")

    old, new = (
        {"cwd": tmp_path, "env": os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": f"{root}/src"}}
        for root in (tmp_path, ROOT)
    )
    manage = [sys.executable, "-m", "django"]
    engine = open_engine(database_url)

    def query(sql: str) -> list:
        with engine.connect() as connection:
            return connection.execute(text(sql)).all()

    subprocess.run([*manage, "makemigrations", "app"], check=True, **old)
    subprocess.run([*manage, "migrate"], check=True, **old)
    assert query("SELECT MAX(revision) FROM pillarbox_revision") == [(revision,)]

    with ExitStack() as stack:
        relays = [stack.enter_context(process([*manage, "pillarbox", "relay"], **old))]
        subprocess.run([sys.executable, "-c", WRITER, "before"], check=True, **old)
        busy = stack.enter_context(process([sys.executable, "-c", BUSY_WRITER], **old))
        wait_until(lambda: query("SELECT 1 FROM app_product WHERE id = 100"))
        subprocess.run([*manage, "migrate"], check=True, **new)
        relays.append(stack.enter_context(process([*manage, "pillarbox", "relay"], **new)))
        if revision == 2:
            subprocess.run([*manage, "pillarbox", "resync"], check=True, **new)
        (tmp_path / "upgraded").touch()
        assert busy.wait(120) == 0

        writers = [
            stack.enter_context(process([sys.executable, "-c", WRITER, str(seed)], **release))
            for seed, release in enumerate([old, new, old])
        ]
        assert [writer.wait(120) for writer in writers] == [0, 0, 0]
        waiting = "SELECT 1 FROM pillarbox_marker UNION ALL SELECT 1 FROM pillarbox_ready"
        if revision == 2:
            subprocess.run([*manage, "pillarbox", "resync", "--all"], check=True, **new)  # The upgrade's last step.
        wait_until(lambda: not query(waiting))
        assert [relay.poll() for relay in relays] == [None, None]

    messages = query("SELECT message_key, payload FROM pillarbox_broker_message ORDER BY message_offset")
    newest = {json.loads(key): json.loads(bytes(payload)) for key, payload in messages}
    rows = {f"app.product:{key}": {"stock": stock} for key, stock in query("SELECT id, stock FROM app_product")}
    engine.dispose()
    assert {key: values for key, values in newest.items() if values} == rows
    assert rows
