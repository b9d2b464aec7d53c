"""The Celery, Dramatiq and FastStream guides and examples work as written."""

import importlib
import shutil
import sys

import pytest
from sqlalchemy import inspect, text

from pillarbox import relay_for
from pillarbox.errors import MissingDependencyError
from tests.docs.test_documentation import blocks
from tests.integration.frameworks.workers import ROOT, installed_engine, worker
from tests.waiting import wait_until

COMMANDS = {
    "celery": ("-m celery -A shop worker -c 1", "shop.place_order(7)"),
    "dramatiq": ("-m dramatiq shop -p 1", "shop.place_order(7)"),
    "faststream": ("-m faststream run shop:app", "asyncio.run(shop.place_order(7))"),
}


@pytest.mark.parametrize("framework", ["celery", "faststream"])
def test_a_guide_shows_its_example_and_its_test_passes(framework, postgres_url, tmp_path):
    for directive, code in blocks(ROOT / "docs" / "frameworks" / f"{framework}.md"):
        if directive.startswith("file: "):
            (tmp_path / directive.removeprefix("file: ")).write_text(code)
    assert (tmp_path / "shop.py").read_text() == (ROOT / "examples" / framework / "shop.py").read_text()
    variables = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": "amqp://127.0.0.1:1"}
    with installed_engine(postgres_url), worker(tmp_path, "-m", "pytest", "-q", **variables) as run:
        assert run.wait(90) == 0


@pytest.mark.parametrize(
    "framework", ["dramatiq", *(pytest.param(name, marks=pytest.mark.long) for name in ("celery", "faststream"))]
)
def test_an_example_bills_its_order(framework, postgres_url, rabbitmq4_url, tmp_path):
    shutil.copy(ROOT / "examples" / framework / "shop.py", tmp_path)
    serve, order = COMMANDS[framework]
    variables = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": rabbitmq4_url}
    with installed_engine(postgres_url) as engine, worker(tmp_path, *serve.split(), **variables):
        wait_until(lambda: inspect(engine).has_table("bills"), 60)
        with worker(tmp_path, "-c", f"import asyncio, shop; {order}", **variables) as customer:
            assert customer.wait(60) == 0
        with relay_for(postgres_url, rabbitmq4_url).started(), engine.connect() as connection:
            wait_until(lambda: connection.scalars(text("SELECT * FROM bills")).all() == [7], 60)


@pytest.mark.parametrize("framework", COMMANDS)
def test_an_integration_without_its_framework_suggests_the_install_command(framework, monkeypatch):
    for name in [name for name in sys.modules if name.startswith(f"pillarbox.{framework}")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, framework, None)
    with pytest.raises(MissingDependencyError, match=rf"PB-003.*pip install 'pillarbox\[{framework}\]'"):
        importlib.import_module(f"pillarbox.{framework}")
