"""An upgrade and a rollback under traffic, as docs/operations/deployment.md describes them."""

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from sqlalchemy import inspect

from pillarbox import __version__
from pillarbox.db.migrations.scripts import PARTS
from services.waiting import wait_until
from tests.support.cli.processes import COMMAND, Started
from tests.support.databases.revisions import (
    ADDED_COLUMNS,
    CURRENT,
    EVENT_TABLES,
    NEXT,
    NEXT_REVISION,
    write_next_revision,
)
from tests.support.ops.orders_deployment import APPLICATION, CONSUMER, RELAY, TIMEOUT, Orders, deploy_orders, stop
from tests.support.paths import ROOT, python_path

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


class Release(NamedTuple):
    version: str
    python_path: str


class Processes(NamedTuple):
    relay: Started
    consumer: Started
    application: Started


@pytest.fixture(scope="module")
def releases(tmp_path_factory: pytest.TempPathFactory) -> tuple[Release, Release]:
    """Build a wheel of this checkout, and one of a copy that has a higher version and a second migration."""
    source = tmp_path_factory.mktemp("source")
    package = shutil.copytree(ROOT / "src/pillarbox", source / "src/pillarbox", ignore=lambda *_: ["__pycache__"])
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    old = build(source, __version__)
    write_next_revision(package / "db/migrations/sql", NEXT_REVISION)
    for file in (source / "pyproject.toml", package / "__init__.py"):
        file.write_text(file.read_text().replace(f' = "{__version__}"', ' = "99.0.0"'))
    return old, build(source, "99.0.0")


def build(source: Path, version: str) -> Release:
    subprocess.run([sys.executable, "-m", "hatchling", "build", "-t", "wheel"], cwd=source, check=True, timeout=TIMEOUT)
    installed = source / "installed" / version
    with zipfile.ZipFile(source / "dist" / f"pillarbox-{version}-py3-none-any.whl") as wheel:
        wheel.extractall(installed)
    return Release(version, python_path(installed))


def read_status(orders: Orders, release: Release) -> Any:
    return orders.start([*COMMAND, "status", "--json"], PYTHONPATH=release.python_path).ended(TIMEOUT).json


def wait_for_traffic(orders: Orders, column: str, versions: set[str]) -> None:
    """Wait until each of the versions has added or applied another event."""
    ((last_id,),) = orders.rows("SELECT COALESCE(MAX(id), 0) FROM applied")
    query = f"SELECT DISTINCT {column} FROM applied WHERE id > {last_id}"
    wait_until(lambda: {row[0] for row in orders.rows(query)} >= versions, TIMEOUT, f"events {column} {versions}")


def roll_out(orders: Orders, running: Processes, previous: Release, release: Release) -> Processes:
    """Replace the relay, the consumer and the application. Each one works next to its replacement before it stops."""
    both = {previous.version, release.version}
    relay = orders.start(RELAY, PYTHONPATH=release.python_path)
    relay.until(
        lambda: len(orders.rows("SELECT DISTINCT owner FROM pillarbox_partition WHERE owner <> ''")) == 2, TIMEOUT
    )
    assert {row["version"] for row in read_status(orders, release)["relays"]} == both
    stop(running.relay)

    consumer = orders.start(CONSUMER, PYTHONPATH=release.python_path)
    wait_for_traffic(orders, "applied_by", {release.version})
    wait_for_traffic(orders, "applied_by", both)
    stop(running.consumer)

    application = orders.start(APPLICATION, PYTHONPATH=release.python_path)
    wait_for_traffic(orders, "added_by", both)
    stop(running.application)
    wait_until(lambda: not read_status(orders, release)["findings"], TIMEOUT, lambda: str(read_status(orders, release)))
    return Processes(relay, consumer, application)


@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_an_upgrade_and_a_rollback_under_traffic_apply_every_event_once_and_in_order(
    tmp_path: Path, database_url: str, releases: tuple[Release, Release]
) -> None:
    old, new = releases
    with deploy_orders(tmp_path, database_url) as orders:
        orders.run([*COMMAND, "init"], PYTHONPATH=old.python_path)
        running = Processes(*(orders.start(c, PYTHONPATH=old.python_path) for c in (RELAY, CONSUMER, APPLICATION)))
        wait_for_traffic(orders, "applied_by", {old.version})

        assert (
            orders.run([*COMMAND, "init"], PYTHONPATH=new.python_path).count(f"from revision {CURRENT} to {NEXT}") == 2
        )
        wait_for_traffic(orders, "applied_by", {old.version})
        running = roll_out(orders, running, old, new)

        assert orders.run([*COMMAND, "init"], PYTHONPATH=old.python_path).count("was left unchanged") == 2
        running = roll_out(orders, running, new, old)

        stop(running.application)
        committed = [(order_id, n + 1) for order_id, last in orders.rows("SELECT * FROM orders") for n in range(last)]
        query = "SELECT order_id, n FROM applied ORDER BY order_id, id"
        running.consumer.until(lambda: set(orders.rows(query)) >= set(committed), TIMEOUT)
        stop(running.relay)
        stop(running.consumer)
        assert orders.rows(query) == sorted(committed)
        for part in PARTS:
            assert {
                column["name"] for column in inspect(orders.engine).get_columns(EVENT_TABLES[part])
            } >= ADDED_COLUMNS
