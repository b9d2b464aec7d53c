"""Processes of the release whose mixin hooks the ORM write and relay beside today's. The copy ends exact."""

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

RELEASE = "0a610097c"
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


@pytest.mark.long
@pytest.mark.timeout(300)
@on_databases("postgres", "mysql")
def test_the_copy_ends_exact_beside_processes_of_the_previous_release(database_url: str, tmp_path: Path) -> None:
    subprocess.run(["git", "archive", f"--output={tmp_path}/old.tar", RELEASE, "src"], cwd=ROOT, check=True)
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
    assert query("SELECT MAX(revision) FROM pillarbox_revision") == [(2,)]

    with ExitStack() as stack:
        relays = [stack.enter_context(process([*manage, "pillarbox", "relay"], **old))]
        subprocess.run([sys.executable, "-c", WRITER, "before"], check=True, **old)
        subprocess.run([*manage, "migrate"], check=True, **new)
        relays.append(stack.enter_context(process([*manage, "pillarbox", "relay"], **new)))
        subprocess.run([*manage, "pillarbox", "resync"], check=True, **new)

        writers = [
            stack.enter_context(process([sys.executable, "-c", WRITER, str(seed)], **release))
            for seed, release in enumerate([old, new, old])
        ]
        assert [writer.wait(120) for writer in writers] == [0, 0, 0]
        waiting = "SELECT 1 FROM pillarbox_marker UNION ALL SELECT 1 FROM pillarbox_ready"
        subprocess.run([*manage, "pillarbox", "resync", "--all"], check=True, **new)  # The upgrade's last step.
        wait_until(lambda: not query(waiting))
        assert [relay.poll() for relay in relays] == [None, None]

    messages = query("SELECT message_key, payload FROM pillarbox_broker_message ORDER BY message_offset")
    newest = {json.loads(key): json.loads(bytes(payload)) for key, payload in messages}
    rows = {f"app.product:{key}": {"stock": stock} for key, stock in query("SELECT id, stock FROM app_product")}
    engine.dispose()
    assert {key: values for key, values in newest.items() if values} == rows
    assert rows
