"""Objects created before a fork, as with `gunicorn --preload`, raise PB-028 in the child and work in the parent."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import text

from pillarbox import Event, Outbox, install, relay_for
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.errors import UsedAfterForkError
from pillarbox.ops.sql.facts import read_backlog
from pillarbox_lab.ports import free_port
from services.waiting import wait_until
from tests.support.docs.code_blocks import blocks
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]

REFUSED, WORKED, OTHER = 0, 1, 2


def in_child(use: Callable[[], object]) -> int:
    """Call the function in a forked child, and return REFUSED, WORKED or OTHER."""
    child = os.fork()
    if child == 0:
        status = OTHER
        try:
            use()
            status = WORKED
        except UsedAfterForkError as error:
            status = REFUSED if "PB-028" in str(error) else OTHER
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.fixture
def urls(tmp_path: Path) -> tuple[str, str]:
    database = f"sqlite:///{tmp_path / 'shop.db'}"
    engine = create_own_engine(database)
    install(engine)
    engine.dispose()
    return database, f"database+sqlite:///{tmp_path / 'log.db'}"


def test_running_relay_is_refused_in_the_child_and_continues_in_the_parent(urls: tuple[str, str]) -> None:
    relay = relay_for(*urls)
    engine = create_own_engine(urls[0])
    with relay.running():
        for use in (relay.run, relay.wake, relay.health, lambda: relay.running().__enter__()):
            assert in_child(use) == REFUSED
        with engine.begin() as connection:
            Outbox().add(connection, Event({}, type="t", aggregate=("a", 1)), to="orders")
        relay.wake()
        wait_until(lambda: relay.stats.sent, 20)
    assert relay.stats.sent == 1
    engine.dispose()


def test_a_store_is_refused_in_the_child(urls: tuple[str, str]) -> None:
    engine = create_own_engine(urls[0])
    tables = Transactions(engine)
    tables.read(read_backlog)
    assert in_child(lambda: tables.read(read_backlog)) == REFUSED
    engine.dispose()


# gunicorn ---------------------------------------------------------------------------------------------------------

APPLICATION = """
import os
from pillarbox import Event, Outbox, relay_for, sqlite_engine
from sqlalchemy.orm import Session

engine = sqlite_engine({database!r})
engine.connect().close()  # as create_all() does
outbox = Outbox(bind=engine)
relay = relay_for({database!r}, {broker!r})      # the mistake: with --preload this is made before the fork

def app(environ, start_response):
    if environ["PATH_INFO"] == "/mistake":
        try:
            relay.health()
            body = "worked"
        except Exception as error:
            body = str(error)
    else:
        with Session(engine) as session, session.begin():
            body = str(outbox.add(session, Event({{}}, type="t", aggregate=("a", os.getpid())), to="orders").id)
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [body.encode()]
"""


@pytest.mark.long
def test_gunicorn_with_preload_runs_a_relay_per_worker_and_refuses_the_preloaded_one(
    urls: tuple[str, str], tmp_path: Path
) -> None:
    database, broker = urls
    (tmp_path / "shop.py").write_text(APPLICATION.format(database=database, broker=broker))
    examples = dict(blocks(ROOT / "docs" / "reference" / "processes.md"))
    (tmp_path / "gunicorn.conf.py").write_text(examples["file: gunicorn.conf.py"])
    env = os.environ | {"PILLARBOX_DATABASE": database, "PILLARBOX_BROKER": broker}
    port = free_port()
    command = ["-m", "gunicorn", "--preload", "--workers", "2", "--bind", f"127.0.0.1:{port}", "shop:app"]
    with (tmp_path / "gunicorn.log").open("wb") as log:
        server = subprocess.Popen([sys.executable, *command], cwd=tmp_path, env=env, stdout=log, stderr=log)
    engine = create_own_engine(database)
    try:
        wait_for_gunicorn(lambda: "PB-028" in fetch(port, "/mistake"), tmp_path)
        wait_for_gunicorn(lambda: count(engine, "SELECT COUNT(*) FROM pillarbox_relay") == 2, tmp_path)
        for _ in range(10):
            fetch(port, "/add")
        wait_for_gunicorn(lambda: count(engine, "SELECT COUNT(*) FROM pillarbox_receipt") == 10, tmp_path)
        server.send_signal(signal.SIGTERM)
        assert server.wait(30) == 0
        assert count(engine, "SELECT COUNT(*) FROM pillarbox_relay") == 0, "a relay did not deregister"
    finally:
        server.kill()
        server.wait(10)
        engine.dispose()


def fetch(port: int, path: str) -> str:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
            return str(response.read().decode())
    except urllib.error.URLError as error:
        return str(error)


def count(engine: object, statement: str) -> int:
    with engine.connect() as connection:  # type: ignore[attr-defined]
        return int(connection.execute(text(statement)).scalar_one())


def wait_for_gunicorn(condition: Callable[[], bool], folder: Path) -> None:
    wait_until(condition, what=lambda: f"Gunicorn, whose log ends: {(folder / 'gunicorn.log').read_text()[-3000:]}")
