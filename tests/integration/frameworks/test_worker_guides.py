"""The Celery, Dramatiq and FastStream guides and examples work as written."""

import importlib
import shutil
import sys

import pytest
from sqlalchemy import inspect, text

from pillarbox.errors import MissingDependencyError
from services.waiting import wait_until
from tests.support.docs.code_blocks import blocks
from tests.support.docs.guides import GUIDES
from tests.support.frameworks.workers import ROOT, installed_engine, worker

COMMANDS = {
    "celery": ("-m celery -A shop worker -c 1", "shop.place_order(7)"),
    "dramatiq": ("-m dramatiq shop -p 1", "shop.place_order(7)"),
    "faststream": ("-m faststream run shop:app", "asyncio.run(shop.place_order(7))"),
}
BROKER_VARIABLES = {"celery": "CELERY_BROKER_URL", "dramatiq": "RABBITMQ_URL", "faststream": "PILLARBOX_BROKER"}


@pytest.mark.long
def test_the_test_in_the_faststream_guide_passes_on_its_example(postgres_url, tmp_path):
    shutil.copy(ROOT / "examples" / "faststream" / "shop.py", tmp_path)
    (tmp_path / "test_shop.py").write_text(dict(blocks(GUIDES / "faststream.md"))["file: test_shop.py"])
    variables = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": "amqp://127.0.0.1:1"}
    with installed_engine(postgres_url), worker(tmp_path, "-m", "pytest", "-q", **variables) as run:
        assert run.wait(90) == 0


@pytest.mark.long
@pytest.mark.parametrize("framework", ["celery", "dramatiq", "faststream"])
def test_an_example_bills_its_order(framework, postgres_url, rabbitmq4_url, tmp_path):
    shutil.copy(ROOT / "examples" / framework / "shop.py", tmp_path)
    serve, order = COMMANDS[framework]
    variables = {"PILLARBOX_DATABASE": postgres_url, BROKER_VARIABLES[framework]: rabbitmq4_url}
    relay = ["-m", "pillarbox", "relay", *(() if framework == "faststream" else ("--tasks", "shop"))]
    with installed_engine(postgres_url) as engine, worker(tmp_path, *serve.split(), **variables):
        wait_until(lambda: inspect(engine).has_table("bills"), 60)
        with worker(tmp_path, "-c", f"import asyncio, shop; {order}", **variables) as customer:
            assert customer.wait(60) == 0
        with worker(tmp_path, *relay, **variables), engine.connect() as connection:
            wait_until(lambda: connection.scalars(text("SELECT * FROM bills")).all() == [7], 60)


@pytest.mark.parametrize("framework", COMMANDS)
def test_an_integration_without_its_framework_suggests_the_install_command(framework, monkeypatch):
    for name in [name for name in sys.modules if name.startswith(f"pillarbox.frameworks.{framework}")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, framework, None)
    with pytest.raises(MissingDependencyError, match=rf"PB-003.*pip install 'pillarbox\[{framework}\]'"):
        importlib.import_module(f"pillarbox.frameworks.{framework}")
