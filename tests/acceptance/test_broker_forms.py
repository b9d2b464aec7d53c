"""One broker can be named in several forms, and every command then gives the same result."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.cli.processes import Finished, Inline

BROKERS = """
from celery import Celery
from tests.support.brokers.memory_publisher import MemoryPublisher

url = {url!r}
celery = Celery(broker="memory://", set_as_current=False)
publisher = MemoryPublisher()
"""

APPLICATION = """
from pathlib import Path
from sqlalchemy import create_engine
from pillarbox import Event, Pillarbox, sqlite_engine
import {name}_brokers as brokers

engine = (sqlite_engine if {database!r}.startswith("sqlite") else create_engine)({database!r})
pillarbox = Pillarbox(engine, broker={broker}, routes={{"order.placed": "orders"}}, table_prefix="shop_")
stock = pillarbox.consumer("stock", sources=["orders"])

@stock.on("order.placed")
def reserve(event):
    with Path({handled!r}).open("a") as file:
        file.write(event.id + chr(10))

def place_order():
    with engine.begin() as connection:
        return pillarbox.add(connection, Event({{}}, type="order.placed")).id
"""

FORMS = {
    "url": "brokers.url",
    "path of a url": "'{name}_brokers:url'",
    "beside celery": "brokers.url, tasks=brokers.celery",
}

Command = Callable[..., Finished]


def write_application(inline: Inline, form: str, url: str, database: str = "") -> Command:
    """Return a function that runs a command with the application. Its module is named after the test's folder."""
    folder, name = inline.folder, inline.folder.name
    values = {"database": database or f"sqlite:///{folder}/shop.db", "handled": str(folder / "handled"), "name": name}
    (folder / f"{name}_brokers.py").write_text(BROKERS.format(url=url))
    (folder / f"{name}.py").write_text(APPLICATION.format(broker=FORMS.get(form, form).format(name=name), **values))
    inline.monkeypatch.syspath_prepend(folder)
    return lambda *arguments: inline.run("--app", f"{name}:pillarbox", *arguments)


@pytest.mark.long
@pytest.mark.parametrize(
    "is_separate", [pytest.param(False, marks=pytest.mark.long), True], ids=["own database", "separate database"]
)
@pytest.mark.parametrize("form", FORMS)
def test_commands_use_the_database_broker(inline: Inline, tmp_path: Path, form: str, is_separate: bool) -> None:
    run = write_application(inline, form, f"database+sqlite:///{tmp_path}/broker.db" if is_separate else "database")
    assert ("In the broker's database" in run("init").out) == is_separate
    event_id = __import__(tmp_path.name).place_order()

    for command in (["run", "--until-empty"], ["reconcile"], ["prune"], ["prune", "--part", "inbox", "--keep", "30d"]):
        finished = run(*command)
        assert finished.code == 0, finished.out + finished.err
        assert not re.search("not checked: broker|was not checked", finished.out + finished.err)
    assert (tmp_path / "handled").read_text().split() == [str(event_id)]
    assert "no broker URL" not in run("status").out + run("doctor").out
    assert run("retire", "stock", "--reason", "removed").code == 0


@pytest.mark.parametrize("form", FORMS)
def test_asyncapi_has_the_bindings_of_the_broker(inline: Inline, form: str) -> None:
    channels = write_application(inline, form, "amqp://127.0.0.1:1")("asyncapi").json["channels"]
    # Other tests have imported event types with destinations of their own.
    assert {channel["bindings"]["amqp"]["is"] for channel in channels.values()} == {"queue", "routingKey"}


def test_debezium_refuses_to_replace_a_custom_publisher(inline: Inline, postgres_url: str) -> None:
    (inline.folder / "custom_brokers.py").write_text(BROKERS.format(url=""))
    inline.monkeypatch.syspath_prepend(inline.folder)
    inline.run("init", "--database", postgres_url)

    finished = inline.run("debezium", "config", "--database", postgres_url, "--broker", "custom_brokers:publisher")

    finished.assert_stderr("PB-001", "publishes through MemoryPublisher")
