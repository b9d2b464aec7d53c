"""The examples of docs/guides/celery-sqlalchemy.md work as the page says."""

import re
from pathlib import Path

import pytest

from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import GUIDES, run_python, write_files

OTHER_EXAMPLES = """
import asyncio

import async_orders, events, orders, tasks, web
from models import Base, Order
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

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
            await async_orders.place_order(session, 20)
        await engine.dispose()

    asyncio.run(place_order())
    assert pillarbox_outbox.one("tasks.bill").to == "celery:shop/celery"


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
    (project / "test_others.py").write_text(OTHER_EXAMPLES)

    options = ("-q", "-W", "error::pillarbox.PillarboxWarning")
    assert "5 passed" in run_python(project, "-m", "pytest", *options, "test_orders.py", "test_others.py")


def test_the_test_without_a_mock_finds_a_call_after_the_commit(project: Path) -> None:
    orders = project / "orders.py"
    orders.write_text(orders.read_text().replace("session.commit()", "").replace("session.flush()", "session.commit()"))

    output = run_python(project, "-m", "pytest", "-q", "test_orders.py", status=1)

    assert "FAILED test_orders.py::test_the_task_commits_with_the_order" in output
    assert "1 passed" in output
    page = " ".join((GUIDES / "celery-sqlalchemy.md").read_text().split())
    (shown,) = re.findall(r"```text (\[PB-032\] .*? tasks\.bill) ", page)
    assert shown in output


def test_the_test_with_a_mock_also_passes_before_the_change(project: Path) -> None:
    (before,) = [code for _, code in blocks(GUIDES / "celery-sqlalchemy.md") if "bill.apply_async([" in code]
    (project / "orders.py").write_text(before)

    assert "1 passed" in run_python(project, "-m", "pytest", "-q", "test_orders.py::test_the_task_is_called")
