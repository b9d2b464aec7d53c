"""The adapter in the guide, installed as a separate package and used with a real Redis server."""

import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from pillarbox import Event, Outbox, sqlite_engine
from pillarbox.db.schema import inbox_event
from tests.support.cli.processes import Cli, environment
from tests.support.docs.code_blocks import blocks
from tests.support.paths import ROOT, python_path
from tests.support.servers.redis_server import own_redis

pytestmark = pytest.mark.usefixtures("redis_url")  # The tests start their own servers, from the same download.

APPLICATION = """
from pillarbox import Pillarbox, sqlite_engine

pillarbox = Pillarbox(sqlite_engine({database!r}), broker={broker!r})
pillarbox.consumer("stock", sources=["orders"]).on("order.placed")(lambda event: None)
"""


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[str]:
    """Install the guide's files in ``tmp_path``, and provide the URL of their server."""
    metadata = tmp_path / "pillarbox_streams-0.1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: pillarbox-streams\nVersion: 0.1.0\n")
    (metadata / "entry_points.txt").write_text("[pillarbox.brokers]\nstreams = streams:ADAPTER\n")

    with own_redis() as server:
        url = server.url.replace("redis://", "streams://")
        for directive, code in blocks(ROOT / "docs/reference/custom-broker.md"):
            with (tmp_path / directive.partition(": ")[2]).open("a") as file:
                file.write(code.replace("streams://localhost:6379", url))
        yield url


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("broker")
def test_the_adapter_passes_the_conformance_suites(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short"]
    result = subprocess.run(command, cwd=tmp_path, env=environment(None), capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_its_consumer_prunes_and_pauses(tmp_path: Path, sqlite_url: str, broker: str) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION.format(database=sqlite_url, broker=broker))
    env = {"PYTHONPATH": python_path(tmp_path), "PILLARBOX_RETENTION__INTERVAL": "0.1"}
    cli = Cli(tmp_path)
    engine = sqlite_engine(sqlite_url)

    def run(*arguments: str) -> None:
        finished = cli.run("--app", "shop:pillarbox", *arguments, env=env)
        assert finished.code == 0, finished.out + finished.err

    def read_inbox() -> list[str]:
        with engine.connect() as connection:
            return [row.event_id for row in connection.execute(inbox_event.select())]

    run("init")
    with engine.begin() as connection:
        record = {"consumer": "stock", "event_id": "old", "applied_at": datetime(2020, 1, 1, tzinfo=UTC)}
        connection.execute(inbox_event.insert(), record)
        queued = Outbox().add(connection, Event({}, type="order.placed"), to="orders")

    with cli.started("--app", "shop:pillarbox", "run", env=env) as process:
        process.until(lambda: read_inbox() == [str(queued.id)])
        run("status")
        run("pause", "stock", "--reason", "test")  # It succeeds only if the process confirms the pause.

    engine.dispose()
