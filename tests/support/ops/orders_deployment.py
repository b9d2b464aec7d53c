"""Run the processes of `orders_app` and the servers that watch them."""

import json
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, create_engine, text

from tests.support.cli.processes import COMMAND, Started, environment
from tests.support.paths import python_path

ORDER_IDS = range(32)
APPLICATION = [sys.executable, "orders_app.py"]
RELAY = [*COMMAND, "relay"]
CONSUMER = [*COMMAND, "consume", "orders_app:consumer"]
TIMEOUT = 180
"""How many seconds a test waits for one step. Several processes may be starting at the same time."""


@dataclass(frozen=True)
class Orders:
    """One deployment. Its processes are killed when the test ends."""

    folder: Path
    engine: Engine
    env: Mapping[str, str]
    cleanup: ExitStack

    def start(self, command: Sequence[str | Path], **env: str) -> Started:
        out, err = (self.folder / f"{time.monotonic_ns()}.{suffix}" for suffix in ("out", "err"))
        with out.open("wb") as out_file, err.open("wb") as err_file:
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment({**self.env, **env}), stdout=out_file, stderr=err_file
            )
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return Started(process, out, err)

    def run(self, command: Sequence[str | Path], **env: str) -> str:
        """Return the output of a command that must succeed."""
        result = self.start(command, **env).ended(TIMEOUT)
        assert result.code == 0, result.out + result.err
        return result.out

    def rows(self, sql: str) -> list[tuple[Any, ...]]:
        with self.engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(sql))]


@contextmanager
def deploy_orders(folder: Path, database: str, broker: str = "database", topic: str = "orders") -> Iterator[Orders]:
    """Create the application's own tables, but not Pillarbox's."""
    shutil.copy(Path(__file__).with_name("orders_app.py"), folder)
    env = {"PILLARBOX_DATABASE": database, "PILLARBOX_BROKER": broker, "ORDERS_TOPIC": topic}
    with ExitStack() as cleanup:
        engine = create_engine(database)
        cleanup.callback(engine.dispose)
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE orders (id int PRIMARY KEY, n int)")
            connection.exec_driver_sql(
                "CREATE TABLE applied (id serial PRIMARY KEY, order_id int, n int, added_by text, applied_by text)"
            )
            connection.execute(text("INSERT INTO orders VALUES (:id, 0)"), [{"id": n} for n in ORDER_IDS])
        yield Orders(folder, engine, env | {"PYTHONPATH": python_path()}, cleanup)


def stop(process: Started) -> None:
    """Stop a process as a supervisor does, and assert that it has not failed."""
    assert process.process.poll() is None, process.err
    process.process.terminate()
    assert process.ended(TIMEOUT).assert_stderr().code == 0, process.err


def is_ready(url: str) -> bool:
    try:
        urllib.request.urlopen(url, timeout=30).close()
    except urllib.error.URLError:
        return False
    return True


def get_data(url: str, parameters: Mapping[str, str]) -> Any:
    """Return the `data` of a response from the HTTP API of Prometheus or Jaeger."""
    with urllib.request.urlopen(f"{url}?{urllib.parse.urlencode(parameters)}", timeout=60) as response:
        return json.load(response)["data"]
