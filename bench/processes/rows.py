"""Measure Django's writes and the building of their events. This also runs on releases whose mixin hooks the ORM.

python bench/processes/rows.py DATABASE_URL ROUNDS
"""

from __future__ import annotations

import json
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

import django
import pymysql
from django.conf import settings
from django.core.management import call_command
from django.db import connection, models
from sqlalchemy import make_url

from pillarbox import event_type

ROWS = 1_000
SAVES = 200
EVENTS = 10
SERVER_THREADS = {
    "postgresql": "SELECT pg_backend_pid()",
    "mysql": "SELECT thread_os_id FROM performance_schema.threads WHERE processlist_id = CONNECTION_ID()",
}

Figures = dict[str, float]


@event_type("product.changed", aggregate="product", to="products")
@dataclass
class ProductChanged:
    product_id: int
    name: str
    stock: int


@event_type("product.deleted", aggregate="product", to="products")
@dataclass
class ProductDeleted:
    product_id: int


def configure(database_url: str) -> None:
    pymysql.install_as_MySQLdb()
    url = make_url(database_url)
    engine = f"django.db.backends.{url.get_backend_name().replace('sqlite', 'sqlite3')}"
    login = {"USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
    settings.configure(
        DATABASES={"default": {"ENGINE": engine, "NAME": url.database, **{k: v for k, v in login.items() if v}}},
        INSTALLED_APPS=["pillarbox.frameworks.django"],
        PILLARBOX={"BROKER": "database", "RUN_RELAY": True},
    )
    django.setup()


def create_model(name: str, *mixins: type) -> Any:
    def to_event(row: Any, deleted: bool) -> object:
        return ProductDeleted(row.pk) if deleted else ProductChanged(row.pk, row.name, row.stock)

    fields = {"name": models.CharField(max_length=50), "stock": models.IntegerField(default=0)}
    meta = type("Meta", (), {"app_label": "pillarbox"})
    model = type(name, (*mixins, models.Model), {**fields, "to_event": to_event, "Meta": meta, "__module__": __name__})
    with connection.schema_editor() as editor:
        editor.create_model(model)
    return model


def find_server_clock() -> Path | None:
    """Return the file with the CPU time of the connection's process or thread, if a local server names that."""
    if connection.vendor not in SERVER_THREADS or connection.settings_dict["HOST"] not in ("127.0.0.1", "localhost"):
        return None

    with connection.cursor() as cursor:
        cursor.execute(SERVER_THREADS[connection.vendor])
        row = cursor.fetchone()

    return path if row and (path := Path(f"/proc/{row[0]}/schedstat")).exists() else None


def measure_cpu_ms(name: str, work: Callable[[], object], count: int = 1, clock: Path | None = None) -> Figures:
    """Return Python's CPU time for one of ``count`` runs of the work, and the server's if there is a ``clock``."""

    def read_nanoseconds() -> Figures:
        server = {f"{name}, server": int(clock.read_text().split()[0])} if clock else {}
        return {name: time.process_time_ns(), **server}

    before = read_nanoseconds()
    for _ in range(count):
        work()
    return {key: (value - before[key]) / 1e6 / count for key, value in read_nanoseconds().items()}


def change(row: Any) -> None:
    row.stock += 1
    row.save()


def change_all(model: Any) -> None:
    model.objects.update(stock=models.F("stock") + 1)


def measure_latency_ms(row: Any) -> list[float]:
    """Return the times from a commit on an idle database until the broker has confirmed its event."""

    def count_receipts() -> int:
        with connection.cursor() as cursor:
            cursor.execute("SELECT COALESCE(MAX(id), 0) FROM pillarbox_receipt")
            return int(cursor.fetchone()[0])

    call_command("pillarbox", "relay", "--until-empty", "--log-level", "error")
    relays = import_module("pillarbox.frameworks.django.relays")
    relays.start()
    time.sleep(2)

    times = []
    for number in range(EVENTS):
        time.sleep(0.7 + number / 100)
        before = count_receipts()
        change(row)
        started_at = time.monotonic()
        while count_receipts() == before and time.monotonic() - started_at < 10:
            time.sleep(0.003)
        times.append((time.monotonic() - started_at) * 1_000)

    relays.stop()
    return times


def main(database_url: str, rounds: int) -> dict[str, float]:
    configure(database_url)
    mixin = import_module("pillarbox.frameworks.django").PublishesChanges
    sides = {"plain": create_model("Plain"), "published": create_model("Published", mixin)}
    call_command("migrate", verbosity=0)

    builders = []
    if find_spec("pillarbox.frameworks.django.rows"):
        builders = import_module("pillarbox.frameworks.django.rows").create_builders("default")

    def build() -> None:
        for builder in builders:
            builder.build_all()

    for model in sides.values():
        model.objects.bulk_create(model(name=f"product {number}") for number in range(ROWS))

    clock = find_server_clock()
    measurements = []
    for _ in range(rounds):
        for side, model in sides.items():
            measurements.append(measure_cpu_ms(f"{side} save", partial(change, model.objects.first()), SAVES, clock))
            build()
            measurements.append(measure_cpu_ms(f"{side} update", partial(change_all, model), clock=clock))
        measurements.append(measure_cpu_ms("build", build))

    samples = defaultdict(list)
    for figures in measurements:
        for name, milliseconds in figures.items():
            samples[name].append(milliseconds)

    latencies = measure_latency_ms(sides["published"].objects.first())
    results = {name: median(values) for name, values in samples.items()}
    return results | {"latency median": median(latencies), "latency max": max(latencies)}


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1], int(sys.argv[2]))))
