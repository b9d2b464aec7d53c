"""A lab run that is killed leaves its sandboxes on the servers. The next run recognizes and removes them."""

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient
from sqlalchemy import create_engine, make_url, text

from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers
from pillarbox_lab.sandboxes.reservations import locally_reserved_names
from services.access import bootstrap_of
from tests.support.plugins.services_fixtures import require_server

PROGRAM = """
import json, os, signal, sys
from contextlib import ExitStack
from pillarbox_lab.sandboxes import broker_sandbox, database_sandbox

with ExitStack() as stack:
    names = []
    for url in [None, *json.loads(sys.argv[1])]:
        sandbox = stack.enter_context(database_sandbox(url, "W2-S2"))
        names += [sandbox.shop_url, sandbox.consumers_url]
    for url in [None, *json.loads(sys.argv[2])]:
        sandbox = stack.enter_context(broker_sandbox(url, "W2-S2"))
        sandbox.source(f"{sandbox.destination.name}.bell")
        names.append(sandbox.destination.name)
    print(json.dumps(names), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.services
def test_leftovers_of_a_killed_run_are_recognized_and_removed(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rabbitmq_url: str
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    databases = [require_server(request, name).url for name in ("postgres",)]
    kafka = require_server(request, "kafka").url
    killed = subprocess.run(
        [sys.executable, "-c", PROGRAM, json.dumps(databases), json.dumps([kafka, rabbitmq_url])],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert killed.returncode == -9, killed.stderr
    names = json.loads(killed.stdout)
    expected = {str(make_url(url).database) for url in names if "://" in url and not url.startswith("sqlite")}
    folders = {str(Path(url.removeprefix("sqlite:///")).parent) for url in names if url.startswith("sqlite")}
    assert all(Path(folder).is_dir() for folder in folders)

    for url in databases:
        check_name_conflicts(url, None)
    check_name_conflicts(None, kafka)
    check_name_conflicts(None, rabbitmq_url)

    removed = [name for url in databases for name in remove_leftovers(url, None)]
    removed += remove_leftovers(None, kafka) + remove_leftovers(None, rabbitmq_url)
    exchange, topic = names[-1], names[-2]
    assert expected <= set(removed)
    assert folders <= set(removed)
    assert {topic, exchange, f"{exchange}.audit"} <= set(removed)
    assert locally_reserved_names() == frozenset()
    for url in databases:
        assert not expected & _databases(url)
    admin = AdminClient({"bootstrap.servers": bootstrap_of(kafka), "log_level": 0})
    deadline = time.monotonic() + 20
    while any(name.startswith(topic) for name in admin.list_topics(timeout=10).topics):
        assert time.monotonic() < deadline  # Not every broker learns of the deletion at once.
    assert not any(Path(folder).exists() for folder in folders)
    assert remove_leftovers(databases[0], kafka) == []


def _databases(url: str) -> set[str]:
    engine = create_engine(url)
    try:
        with engine.connect() as connection:
            postgres = engine.dialect.name == "postgresql"
            sql = "SELECT datname FROM pg_database" if postgres else "SHOW DATABASES"
            return set(connection.scalars(text(sql)))
    finally:
        engine.dispose()
