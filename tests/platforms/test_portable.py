"""What a developer needs on every platform. `test_wine.py` and the GitHub workflow run this file on other platforms."""

import asyncio
import json
import re
import subprocess
import sys
import sysconfig
import tempfile
import threading
from pathlib import Path

import httpx
import pytest
from sqlalchemy import Engine, NullPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import ConsumerSettings, Event, Outbox, Pillarbox, Received, install, relay_for
from pillarbox.core.retention.sql.lock import create_prune_lock
from services.waiting import wait_until
from tests.support.cli.terminal import press_ctrl_c, running_in_terminal
from tests.support.paths import ROOT
from tests.support.plugins.services_fixtures import MakeTopic

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PILLARBOX = Path(sysconfig.get_path("scripts"), "pillarbox")


@pytest.fixture(autouse=True)
def project_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")


def run(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=500)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "Traceback" not in result.stderr
    return result.stdout


def create_outbox_with_an_event(url: str, topic: str = "orders") -> Engine:
    engine = create_engine(url, poolclass=NullPool)
    install(engine)
    with engine.begin() as connection:
        Outbox().add(connection, Event({}, type="order.placed", key="1"), to=topic)
    return engine


def select(engine: Engine, sql: str) -> list[object]:
    with engine.connect() as connection:
        return list(connection.scalars(text(sql)))


def test_the_example_in_the_readme_runs_until_ctrl_c(monkeypatch: pytest.MonkeyPatch) -> None:
    readme, log = (ROOT / "README.md").read_text(encoding="utf-8"), Path("run.log")
    (example,) = re.findall(r"<!-- file: shop.py -->\n```python\n(.*?)```", readme, re.S)
    Path("shop.py").write_text(example, encoding="utf-8")
    monkeypatch.setenv("PILLARBOX_APP", "shop:box")
    run(PILLARBOX, "init")
    run(sys.executable, "shop.py")
    with running_in_terminal(PILLARBOX, "run", log=log) as process:
        wait_until(lambda: "Reserved a lamp" in log.read_text(), what=log.read_text)
        press_ctrl_c(process)
        assert process.wait(60) == 0, log.read_text()
    assert log.read_text().count("Reserved a lamp") == 1
    assert "SIGINT: finishing" in log.read_text()
    assert "Traceback" not in log.read_text()


def test_the_demo_kills_processes_and_removes_its_files(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory() as folder:  # On macOS, `tmp_path` is too long for a Unix socket.
        monkeypatch.setenv("TMPDIR", folder)
        strategies = json.loads(run(PILLARBOX, "demo", "--orders", "80", "--kills", "1", "--json"))["strategies"]
        assert list(Path(folder).rglob("*")) == []
    assert strategies["inside"]["ghosts"] > 0
    assert strategies["after"]["losses"] > 0
    outbox = strategies["outbox"]
    assert (outbox["ghosts"], outbox["losses"], outbox["applied_twice"]) == (0, 0, 0)
    assert outbox["kills"] == {"shop": 1, "relay": 1, "stock": 1}


def test_the_demo_serves_its_dashboard_until_ctrl_c() -> None:
    log = Path("demo.log")
    with running_in_terminal(PILLARBOX, "demo", "--dashboard", log=log) as process:
        link = wait_until(lambda: re.search(r"(http://\S+)\n", log.read_text()), 120, log.read_text)[1]
        httpx.get(link, follow_redirects=True, trust_env=False, timeout=60).raise_for_status()
        press_ctrl_c(process)
        assert process.wait(60) == 130, log.read_text()


def test_one_process_at_a_time_prunes_sqlite(sqlite_url: str) -> None:
    lock = create_prune_lock(create_outbox_with_an_event(sqlite_url))
    assert lock.try_acquire()
    with pytest.raises(AssertionError, match="PB-070"):
        run(PILLARBOX, "prune", "--once", "--database", sqlite_url)
    lock.release()
    run(PILLARBOX, "prune", "--once", "--database", sqlite_url)


def test_the_relay_publishes_to_kafka(postgres_url: str, kafka_url: str, make_topic: MakeTopic) -> None:
    engine = create_outbox_with_an_event(postgres_url, make_topic(1))
    run(PILLARBOX, "relay", "--until-empty", "--database", postgres_url, "--broker", kafka_url)
    assert select(engine, "SELECT COUNT(*) FROM pillarbox_receipt") == [1]


def test_async_psycopg_installs_the_tables(postgres_url: str) -> None:
    install(create_async_engine(postgres_url))
    assert select(create_engine(postgres_url, poolclass=NullPool), "SELECT count(*) FROM pillarbox_event") == [0]


def test_async_psycopg_renews_the_lease_of_a_slow_handler(postgres_url: str) -> None:
    engine, may_finish, expiry_times = create_outbox_with_an_event(postgres_url), threading.Event(), set()
    pillarbox = Pillarbox(create_async_engine(postgres_url), broker="database")
    mailer = pillarbox.consumer("mailer", sources=["orders"], settings=ConsumerSettings(lease=10))
    attempts = []

    @mailer.on("order.placed")
    async def send(event: Received) -> None:
        attempts.append(event.attempt)
        await asyncio.to_thread(may_finish.wait, 90)

    def was_renewed_twice() -> bool:
        expiry_times.update(select(engine, "SELECT due_at FROM pillarbox_inbox_hold WHERE claim IS NOT NULL"))
        return len(expiry_times) >= 3

    with relay_for(engine, "database").running(), mailer.start(60) as running:
        wait_until(was_renewed_twice)
        may_finish.set()
        wait_until(lambda: running.stats.applied == 1)
    assert attempts == [1]
