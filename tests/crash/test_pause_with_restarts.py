"""A consumer stays paused while its processes are killed, stopped and started, and then continues in order."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
from sqlalchemy import select

from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.schema import inbox_hold
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from services.access import unique
from services.waiting import wait_until
from tests.support.cli.processes import Cli
from tests.support.consumer.deployments import make_engine, open_harness
from tests.support.paths import ROOT, python_path

KEYS = 10
EVENTS = 200
TIMEOUT = 120


@contextmanager
def start_process(harness: ConsumerHarness, name: str, handler: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a consumer process, and wait until its heartbeat says that it is connected."""
    engine = make_engine(harness.database.url.render_as_string(hide_password=False), is_async=handler == "async")
    options = {
        "url": engine.url.render_as_string(hide_password=False),
        "broker": harness.under_test.broker,
        "sources": [harness.source],
        "name": name,
        "handler": handler,
        "workers": 2,
        "prefetch": 20,
        "lease": 10,
    }
    command = [sys.executable, "-m", "tests.support.consumer.sharing_process", json.dumps(options)]
    process = subprocess.Popen(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": python_path()})

    def is_connected() -> bool:
        with harness.database.connect() as connection:
            beats = heartbeats.read(connection)
        return any(f"-{process.pid}-" in beat.instance and not beat.report.problem for beat in beats)

    try:
        wait_until(is_connected, TIMEOUT, interval=0.2)
        yield process
    finally:
        process.kill()
        process.wait()


def has_claims(harness: ConsumerHarness) -> bool:
    with harness.database.connect() as connection:
        return connection.scalar(select(inbox_hold.c.claim).where(inbox_hold.c.claim != "")) is not None


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("broker", "database_name", "handler"),
    [
        pytest.param("kafka", "mysql", "django", marks=pytest.mark.kafka),
        ("database", "postgres", "django"),
        ("rabbitmq4", "postgres", "no-transaction"),
        ("nats", "mysql", "sync"),
        ("redis", "postgres", "async"),
        ("sqs", "postgres", "sync"),
    ],
    indirect=["database_name"],
)
def test_no_handler_runs_during_a_pause_and_then_each_event_runs_once_in_order(
    request: pytest.FixtureRequest, broker: str, database_url: str, handler: str
) -> None:
    name = unique("stock")
    cli = Cli(request.getfixturevalue("tmp_path"))
    with open_harness(request, database_url, broker, is_async=False) as harness, ExitStack() as stack:
        killed = stack.enter_context(start_process(harness, name, handler))
        stopped = stack.enter_context(start_process(harness, name, handler))
        messages = [harness.message(n, key=f"k{n % KEYS}") for n in range(EVENTS)]
        harness.send(*messages[:-KEYS])
        wait_until(harness.notes, TIMEOUT, interval=0.2)

        paused = cli.run("pause", name, "--reason", "maintenance", "--database", database_url)
        assert paused.code == 0, paused.out + paused.err
        handled = harness.notes()
        harness.send(*messages[-KEYS:])
        wait_until(lambda: not has_claims(harness), TIMEOUT, interval=0.2)

        killed.kill()
        stopped.terminate()
        stopped.wait(TIMEOUT)
        stack.enter_context(start_process(harness, name, handler))
        time.sleep(12)  # The killed process's leases expire, so the new process could take over its events.
        assert harness.notes() == handled

        assert cli.run("resume", name, "--database", database_url).code == 0
        wait_until(lambda: len(harness.notes()) >= EVENTS, TIMEOUT, interval=0.2)

        numbers = [int(note.split()[0]) for note in harness.notes()]
        for key in range(KEYS):
            assert [n for n in numbers if n % KEYS == key] == [*range(key, EVENTS, KEYS)]
