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
from importlib import import_module
from importlib.util import find_spec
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


def measure_cpu_ms(work: Callable[[], object]) -> float:
    started_at = time.process_time()
    work()
    return (time.process_time() - started_at) * 1_000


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
        row.stock += 1
        row.save()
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

    samples = defaultdict(list)
    for _ in range(rounds):
        for side, model in sides.items():
            row = model.objects.first()
            saves = measure_cpu_ms(lambda row=row: [row.save() for _ in range(SAVES)])  # type: ignore[misc]
            samples[f"{side} save"].append(saves / SAVES)
            build()
            update = measure_cpu_ms(lambda model=model: model.objects.update(stock=models.F("stock") + 1))  # type: ignore[misc]
            samples[f"{side} update"].append(update)
        samples["build"].append(measure_cpu_ms(build))

    latencies = measure_latency_ms(sides["published"].objects.first())
    results = {name: median(values) for name, values in samples.items()}
    return results | {"latency median": median(latencies), "latency max": max(latencies)}


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1], int(sys.argv[2]))))
