"""The bridge in docs/guides/migrate-from-own-outbox.md keeps each key in order during a rolling deployment."""

import json
import os
import random
import runpy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import Column, Integer, MetaData, NullPool, Table, create_engine, inspect, make_url, select, text
from sqlalchemy.orm import sessionmaker

from pillarbox import install, tables
from tests.support.docs.bridge import create_old_row, load_file, write_guide

KEYS, WRITERS, EVENTS_PER_WRITER = 3, 4, 50
orders = Table(
    "orders", MetaData(), Column("id", Integer, primary_key=True, autoincrement=False), Column("version", Integer)
)


def check_bridge(url: str, folder: Path) -> None:
    write_guide(folder)
    bridge = load_file(folder / "bridge.py")
    record_change = load_file(folder / "shop.py")["record_change"]
    old_outbox = bridge["old_outbox"]
    engine = create_engine(url, isolation_level="READ COMMITTED")
    sessions = sessionmaker(engine)

    def write(seed: int) -> None:
        """Even seeds are old processes, and odd seeds are new ones."""
        for order_id in random.Random(seed).choices(range(KEYS), k=EVENTS_PER_WRITER):
            with sessions.begin() as session:
                session.execute(orders.update().where(orders.c.id == order_id).values(version=orders.c.version + 1))
                payload = {"version": session.scalar(select(orders.c.version).where(orders.c.id == order_id))}
                if seed % 2:
                    record_change(session, order_id, payload)
                else:
                    session.execute(old_outbox.insert(), create_old_row("order.changed", str(order_id), payload))

    def move() -> int:
        with sessions.begin() as session:
            return int(bridge["move_events"](session))

    try:
        assert old_outbox.name == "outbox_event", "the most common name must not collide with ours"
        old_outbox.create(engine)
        install(engine)
        with engine.begin() as connection:
            orders.create(connection)
            connection.execute(orders.insert(), [{"id": key, "version": 0} for key in range(KEYS)])
        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(write, seed) for seed in range(WRITERS)]
            while not all(writer.done() for writer in writers):
                move()
        for writer in writers:
            writer.result()
        while move():
            pass
        with engine.connect() as connection:
            rows = connection.execute(text("SELECT event_key, payload FROM pillarbox_event ORDER BY id")).all()
    finally:
        engine.dispose()

    assert len(rows) == WRITERS * EVENTS_PER_WRITER
    for key in range(KEYS):
        versions = [json.loads(bytes(body))["payload"]["version"] for event_key, body in rows if event_key == str(key)]
        assert versions == list(range(1, len(versions) + 1))


@pytest.mark.long
def test_on_postgresql(postgres_url: str, tmp_path: Path) -> None:
    check_bridge(postgres_url, tmp_path)


@pytest.mark.long
def test_on_mysql(mysql_url: str, tmp_path: Path) -> None:
    check_bridge(mysql_url, tmp_path)


def test_create_all_makes_both_outboxes_in_a_new_test_database(postgres_url: str, tmp_path: Path) -> None:
    write_guide(tmp_path)
    metadata = runpy.run_path(str(tmp_path / "legacy.py"))["old_outbox"].metadata
    tables(metadata)
    engine = create_engine(postgres_url, poolclass=NullPool)
    metadata.create_all(engine)
    assert {"outbox_event", "pillarbox_event"} <= set(inspect(engine).get_table_names())


DJANGO_FILES = {
    "settings.py": """
import json, os
SECRET_KEY, USE_TZ, DEFAULT_AUTO_FIELD = "x", True, "django.db.models.BigAutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **json.loads(os.environ["DATABASE"])}}
INSTALLED_APPS = ["shop"] + (["pillarbox.frameworks.django"] if os.environ["RELEASE"] == "new" else [])
PILLARBOX = {"BROKER": "database"}
""",
    "shop/__init__.py": "",
    "shop/models.py": """
from uuid import uuid4
from django.db import models

class OldOutbox(models.Model):
    event_id, payload = models.UUIDField(default=uuid4), models.JSONField(default=dict)
    event_type, aggregate_id = models.TextField(), models.TextField()
    status = models.TextField(default="PENDING")

    class Meta:
        db_table = "outbox_event"
""",
    "shop/tests.py": """
from django.test import TestCase
from django_bridge import move_events
from shop.models import OldOutbox

class Bridge(TestCase):
    def test_both_outboxes_exist(self):
        OldOutbox.objects.create(event_type="order.created", aggregate_id="7")
        assert (move_events(), move_events()) == (1, 0)
""",
}
OLD_WRITE = "from shop.models import OldOutbox; OldOutbox.objects.create(event_type={!r}, aggregate_id='7')"
NEW_WRITE = """
from django.db import transaction
from django_bridge import add_event
from pillarbox import Event

with transaction.atomic():
    add_event(Event({}, type="order.shipped", key="7"), to="orders")
"""


@pytest.mark.long
def test_a_django_project_keeps_its_table_during_the_rollout_and_in_tests(postgres_url: str, tmp_path: Path) -> None:
    write_guide(tmp_path)
    (tmp_path / "shop").mkdir()
    for name, code in DJANGO_FILES.items():
        (tmp_path / name).write_text(code)
    url = make_url(postgres_url)
    database = {
        "NAME": url.database,
        "USER": url.username,
        "PASSWORD": url.password,
        "HOST": url.host,
        "PORT": url.port,
    }

    def manage(release: str, *arguments: str) -> None:
        env = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "DATABASE": json.dumps(database), "RELEASE": release}
        subprocess.run([sys.executable, "-m", "django", *arguments], cwd=tmp_path, env=env, check=True, timeout=60)

    manage("old", "makemigrations", "shop")
    manage("old", "migrate")
    manage("old", "shell", "-c", OLD_WRITE.format("order.created"))
    manage("new", "migrate")
    manage("old", "shell", "-c", OLD_WRITE.format("order.paid"))
    manage("new", "shell", "-c", NEW_WRITE)
    with create_engine(postgres_url, poolclass=NullPool).connect() as connection:
        types = connection.scalars(text("SELECT event_type FROM pillarbox_event ORDER BY id")).all()
    assert types == ["order.created", "order.paid", "order.shipped"]
    manage("new", "test", "--noinput", "shop")
