"""The Celery, Dramatiq and FastStream guides and examples work as written."""

import importlib
import shutil
import sys

import pytest
from sqlalchemy import inspect, text

from pillarbox import relay_for
from pillarbox.errors import MissingDependencyError
from services.waiting import wait_until
from tests.support.docs.guides import write_files
from tests.support.frameworks.workers import ROOT, installed_engine, worker
from tests.support.outbox.state_query import DELIVERIES

COMMANDS = {
    "celery": ("-m celery -A shop worker -c 1", "shop.place_order(7)"),
    "dramatiq": ("-m dramatiq shop -p 1", "shop.place_order(7)"),
    "faststream": ("-m faststream run shop:app", "asyncio.run(shop.place_order(7))"),
}


@pytest.mark.parametrize("framework", ["celery", "faststream"])
@pytest.mark.long
def test_the_test_in_a_guide_passes_on_its_example(framework, postgres_url, tmp_path):
    shutil.copy(ROOT / "examples" / framework / "shop.py", tmp_path)
    write_files(framework, tmp_path)
    variables = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": "amqp://127.0.0.1:1"}
    with installed_engine(postgres_url), worker(tmp_path, "-m", "pytest", "-q", **variables) as run:
        assert run.wait(90) == 0


@pytest.mark.long
@pytest.mark.parametrize("framework", ["celery", "dramatiq", "faststream"])
def test_an_example_bills_its_order(framework, postgres_url, rabbitmq4_url, tmp_path):
    shutil.copy(ROOT / "examples" / framework / "shop.py", tmp_path)
    serve, order = COMMANDS[framework]
    variables = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": rabbitmq4_url}
    with installed_engine(postgres_url) as engine, worker(tmp_path, *serve.split(), **variables):
        wait_until(lambda: inspect(engine).has_table("bills"), 60)
        with worker(tmp_path, "-c", f"import asyncio, shop; {order}", **variables) as customer:
            assert customer.wait(60) == 0
        with relay_for(postgres_url, rabbitmq4_url).running(), engine.connect() as connection:
            wait_until(lambda: connection.scalars(text("SELECT * FROM bills")).all() == [7], 60)


@pytest.mark.long
@pytest.mark.parametrize("framework", ["celery", "dramatiq"])
def test_a_relay_sends_through_the_publisher_in_a_guide(framework, postgres_url, rabbitmq4_url, tmp_path):
    shutil.copy(ROOT / "examples" / framework / "shop.py", tmp_path)
    write_files(framework, tmp_path)
    variables = {"PILLARBOX_DATABASE": postgres_url, "PILLARBOX_BROKER": rabbitmq4_url}
    relay = f"-m pillarbox relay --broker publisher:{framework} --until-empty"
    with installed_engine(postgres_url) as engine, engine.connect() as connection:
        for arguments in (["-c", "import shop; shop.place_order(7)"], relay.split()):
            with worker(tmp_path, *arguments, **variables) as run:
                assert run.wait(60) == 0
        assert connection.scalars(text(f"SELECT status FROM {DELIVERIES}")).all() == ["SENT"]


@pytest.mark.parametrize("framework", COMMANDS)
def test_an_integration_without_its_framework_suggests_the_install_command(framework, monkeypatch):
    for name in [name for name in sys.modules if name.startswith(f"pillarbox.frameworks.{framework}")]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, framework, None)
    with pytest.raises(MissingDependencyError, match=rf"PB-003.*pip install 'pillarbox\[{framework}\]'"):
        importlib.import_module(f"pillarbox.frameworks.{framework}")
