"""The examples of docs/guides/celery-sqlalchemy.md work as the page says."""

from pathlib import Path

import pytest

from tests.support.docs.guides import run_python, write_files

# The project that the section about Flask-SQLAlchemy describes.
FLASK = """
import os

from celery import Celery, Task
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from models import Base, Order

from pillarbox.frameworks.celery import configure, delay, once

app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["PILLARBOX_DATABASE"]
db = SQLAlchemy(app, model_class=Base)

class FlaskTask(Task):  # as in Flask's documentation
    def __call__(self, *args, **kwargs):
        with app.app_context():
            return self.run(*args, **kwargs)

celery_app = Celery("shop", broker="redis://localhost:6379/0", task_cls=FlaskTask)
configure(celery_app, db.session)

@celery_app.task
@once("shipping")
def add_shipping(order_id):
    db.session.get(Order, order_id).total += 5
    db.session.commit()

@app.post("/orders")
def place_order():
    order = Order(total=20)
    db.session.add(order)
    db.session.flush()
    delay(db.session, add_shipping.delay, order.id)
    db.session.commit()
    return {"id": order.id}
"""

OTHER_EXAMPLES = """
import asyncio
from unittest.mock import patch

import events, orders, tasks, web
from models import Base, Order
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pillarbox.frameworks.celery import delay

events.box.install()
with events.sessions() as session:
    Base.metadata.create_all(session.bind)


def test_flask(pillarbox_outbox):
    order_id = web.app.test_client().post("/orders").json["id"]
    task = pillarbox_outbox.one("web.add_shipping")

    for _delivery in range(2):
        web.add_shipping.apply(task.payload[0], task_id=str(task.id), throw=True)
    with events.sessions() as session:
        assert session.get(Order, order_id).total == 25


def test_async(pillarbox_outbox):
    async def place_order():
        engine = create_async_engine("sqlite+aiosqlite:///shop.db")
        async with AsyncSession(engine) as session:
            await delay(session, tasks.bill.delay, 7)
            await session.commit()
        await engine.dispose()

    asyncio.run(place_order())
    assert pillarbox_outbox.one("tasks.bill").to == "celery:shop/celery"


def test_mock():
    with events.sessions() as session, patch("tasks.bill.apply_async") as apply_async:
        order = orders.place_order(session, 20)
        apply_async.assert_called_once_with([order.id], queue="billing")


def test_pillarbox_object(pillarbox_outbox):
    with events.sessions() as session:
        orders.place_order(session, 20)
    assert pillarbox_outbox.one("tasks.bill")
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    write_files("celery-sqlalchemy", tmp_path)
    monkeypatch.setenv("PILLARBOX_DATABASE", f"sqlite:///{tmp_path}/shop.db")
    return tmp_path


def test_the_examples_store_their_tasks(project: Path) -> None:
    (project / "web.py").write_text(FLASK)
    (project / "test_others.py").write_text(OTHER_EXAMPLES)

    options = ("-q", "-W", "error::pillarbox.PillarboxWarning")
    assert "5 passed" in run_python(project, "-m", "pytest", *options, "test_orders.py", "test_others.py")


def test_the_test_without_a_mock_finds_a_call_after_the_commit(project: Path) -> None:
    orders = project / "orders.py"
    orders.write_text(orders.read_text().replace("session.commit()", "").replace("session.flush()", "session.commit()"))

    output = run_python(project, "-m", "pytest", "-q", "test_orders.py", status=1)

    assert "FAILED test_orders.py::test_the_task_commits_with_the_order" in output
    assert "[PB-032]" in output
