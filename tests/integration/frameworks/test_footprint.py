"""A process loads only the parts of Pillarbox that it uses."""

import json
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import pytest

from pillarbox import install
from tests.support.frameworks.django_example import database
from tests.support.frameworks.serving import count
from tests.support.paths import ROOT

PROGRAM = ROOT / "tests/support/programs/django_footprint.py"
APP = "pillarbox.frameworks.django"

NOT_FOR_PRODUCERS = {
    "confluent_kafka",
    *(f"pillarbox.{name}" for name in ("core.relay", "core.consumer", "core.retention", "ops", "cli", "testing")),
}
NOT_FOR_ADD = NOT_FOR_PRODUCERS | {"sqlalchemy.orm", "pydantic", "pillarbox.brokers", "pillarbox.core.inbox"}
NOT_FOR_ADD |= {"pillarbox.guards.watch_sqlalchemy"}  # It would also listen to all of the process's engines.
NOT_FOR_THE_APP = NOT_FOR_ADD | {"sqlalchemy", "msgspec", "pillarbox.core", "pillarbox.events"}

MAX_MEGABYTES_AFTER_ADD = 20 if sys.version_info < (3, 12) else 23
"""Importing SQLAlchemy alone takes 12.4 MB on Python 3.11, and 15.4 MB on Python 3.14."""


class Footprint(NamedTuple):
    megabytes: float
    modules: set[str]


def run_python(*arguments: str, env: dict[str, str] | None = None) -> str:
    result = subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=60, env=env)
    assert result.returncode == 0, result.stderr
    return result.stdout


def measure(url: str, apps: list[str], steps: list[str]) -> dict[str, Footprint]:
    """Run the steps in a new Django process that has the admin, and return its footprint after each step."""
    settings = {
        "INSTALLED_APPS": [*(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")), *apps],
        "DATABASES": {"default": database(url)},
        "PILLARBOX": {"BROKER": "kafka://kafka:9092"},
        "SECRET_KEY": "test",
        "SILENCED_SYSTEM_CHECKS": [f"admin.E{number}" for number in range(403, 411)],  # templates and middleware
    }
    # Compiling a module takes memory too, so the process must be able to store its bytecode. Coverage must not run.
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHONDONTWRITE", "COV"))}

    output = run_python("-P", str(PROGRAM), json.dumps(settings), *steps, env=env)
    reports = map(json.loads, output.splitlines())
    return {report["step"]: Footprint(report["megabytes"], set(report["modules"])) for report in reports}


def test_the_modules_that_must_stay_unloaded_exist() -> None:
    assert [name for name in NOT_FOR_THE_APP if find_spec(name) is None] == []


@pytest.mark.long
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="reads the process's memory from /proc")
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_django_loads_each_part_when_it_is_first_used(database_url: str) -> None:
    install(database_url)
    steps = ["start", "request", "add", "import_task_backend", "define_task", "delay", "check"]
    loaded = measure(database_url, [APP], steps)

    assert count(database_url, "pillarbox_event") == 2
    assert loaded["request"].modules & NOT_FOR_THE_APP == set()
    assert loaded["import_task_backend"].modules & NOT_FOR_ADD == set()
    assert loaded["check"].modules & NOT_FOR_PRODUCERS == set()

    # The process above has compiled all modules, so these two only read bytecode.
    plain = measure(database_url, [], ["start", "request"])
    installed = measure(database_url, [APP], ["start", "request", "add"])

    assert installed["start"].megabytes - plain["start"].megabytes <= 3
    assert installed["request"].megabytes - plain["request"].megabytes <= 3
    assert installed["add"].megabytes - plain["request"].megabytes <= MAX_MEGABYTES_AFTER_ADD


@pytest.mark.long
@pytest.mark.parametrize("statement", ["celery import delay, once", "dramatiq import once, send"])
def test_importing_a_task_integration_loads_no_consumer_relay_or_tool(statement: str) -> None:
    output = run_python("-c", f"import sys; from pillarbox.frameworks.{statement}; print(*sys.modules)")
    assert set(output.split()) & NOT_FOR_PRODUCERS == set()
