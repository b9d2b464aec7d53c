"""Measure the CPU time and the Python calls of a transaction that loads a row, changes it, and may add an event.

python bench/processes/add.py DATABASE_URL {SQLAlchemy,Django} {hand-written,pillarbox} TRANSACTIONS

The hand-written side never imports Pillarbox, because the import alone adds listeners to every transaction.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
import uuid
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from sqlalchemy import create_engine, make_url, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

WARM_UP = 20  # Drivers prepare a statement only after several uses.

Add = Callable[[Any, "OrderChanged"], object]


@dataclass
class OrderChanged:
    order_id: int
    total: int


def encode(event: OrderChanged) -> dict[str, str]:
    return {"id": str(uuid.uuid4()), "body": json.dumps(asdict(event))}


def use_sqlalchemy(url: str, has_pillarbox: bool) -> tuple[Callable[..., None], Add]:
    class Base(DeclarativeBase): ...

    class Order(Base):
        __tablename__ = "shop_order"
        id: Mapped[int] = mapped_column(primary_key=True)
        total: Mapped[int]

    sessions = sessionmaker(create_engine(url))

    def run_transaction(before: Add | None = None, after: Add | None = None) -> None:
        with sessions.begin() as session:
            order = session.get_one(Order, 1)
            order.total += 1
            if before:
                before(session, OrderChanged(order.id, order.total))
            if after:
                session.flush()
                after(session, OrderChanged(order.id, order.total))

    if not has_pillarbox:
        insert = text("INSERT INTO own_outbox VALUES (:id, :body)")
        return run_transaction, lambda session, event: session.execute(insert, encode(event))

    from pillarbox import Pillarbox

    box = Pillarbox(sessions, broker="database")
    box.install()
    return run_transaction, box.add


def use_django(database_url: str, has_pillarbox: bool) -> tuple[Callable[..., None], Add]:
    import django
    import pymysql
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connection, models, transaction

    pymysql.install_as_MySQLdb()
    url = make_url(database_url)
    database = {"ENGINE": f"django.db.backends.{url.get_backend_name()}", "NAME": url.database}
    login = {"USER": url.username, "PASSWORD": url.password, "HOST": url.host, "PORT": url.port}
    settings.configure(
        DATABASES={"default": database | {name: value for name, value in login.items() if value}},
        INSTALLED_APPS=["pillarbox.frameworks.django"] if has_pillarbox else [],
        PILLARBOX={"BROKER": "database"},
    )
    django.setup()
    meta = type("Meta", (), {"app_label": "shop"})
    model: Any = type("Order", (models.Model,), {"total": models.IntegerField(), "Meta": meta, "__module__": __name__})

    def run_transaction(before: Add | None = None, after: Add | None = None) -> None:
        with transaction.atomic():
            order = model.objects.get(id=1)
            order.total += 1
            if before:
                before(None, OrderChanged(order.id, order.total))
            order.save()
            if after:
                after(None, OrderChanged(order.id, order.total))

    def insert(_session: None, event: OrderChanged) -> None:
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO own_outbox VALUES (%(id)s, %(body)s)", encode(event))

    if not has_pillarbox:
        return run_transaction, insert

    from pillarbox.frameworks.django import outbox

    call_command("migrate", verbosity=0)
    return run_transaction, lambda _session, event: outbox.add(event)


def measure(run_transaction: Callable[[], None], count: int) -> dict[str, float]:
    for _ in range(WARM_UP):
        run_transaction()

    started_at = time.process_time()
    for _ in range(count):
        run_transaction()
    seconds = time.process_time() - started_at

    calls = itertools.count()
    sys.setprofile(lambda _frame, kind, _argument: kind == "call" and next(calls))
    run_transaction()
    sys.setprofile(None)
    return {"microseconds": round(seconds / count * 1e6), "calls": next(calls)}


def main(url: str, framework: str, side: str, count: int) -> dict[str, dict[str, float]]:
    run_transaction, add = (use_django if framework == "Django" else use_sqlalchemy)(url, side == "pillarbox")
    if side != "pillarbox":
        kinds = {"without": partial(run_transaction), "hand-written": partial(run_transaction, after=add)}
    else:
        from pillarbox import event_type

        event_type("order.changed", aggregate="order", to="orders")(OrderChanged)
        kinds = {
            "no event": partial(run_transaction),
            "after": partial(run_transaction, after=add),
            "before": partial(run_transaction, before=add),
        }

    return {kind: measure(work, count) for kind, work in kinds.items()}


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]))))
