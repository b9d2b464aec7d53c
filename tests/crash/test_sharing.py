"""One process fetches from a RabbitMQ queue, and shares its backlog with the consumer's other processes."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any, NamedTuple

import pytest
from sqlalchemy import select

from pillarbox.core.inbox.sql import parking
from pillarbox.core.inbox.sql.usage import read_usage
from pillarbox.db.schema import inbox_hold
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from services.waiting import wait_until
from tests.support.consumer.deployments import make_engine, on_both_databases, open_harness
from tests.support.consumer.sharing_process import MAX_SHARED_EVENTS
from tests.support.deadlines import FOREVER
from tests.support.paths import ROOT, python_path

KEYS, WORKERS, PREFETCH, TIMEOUT = 10, 2, 20, 60
BACKLOG = 150


class Call(NamedTuple):
    number: int
    pid: int
    attempt: int
    started_at: float
    ended_at: float


class Deployment:
    def __init__(self, harness: ConsumerHarness) -> None:
        self.harness = harness
        self.processes: list[subprocess.Popen[bytes]] = []
        self.sent = self.most_parked = 0

    def start(self, **options: Any) -> subprocess.Popen[bytes]:
        """Start a process. The first one fetches."""
        harness = self.harness
        defaults = {"name": "stock", "workers": WORKERS, "prefetch": PREFETCH, "lease": FOREVER}
        url = harness.database.url.render_as_string(hide_password=False)
        url = make_engine(url, is_async=options.get("handler") == "async").url.render_as_string(hide_password=False)
        options = {"url": url, "broker": harness.under_test.broker, "sources": [harness.source]} | defaults | options
        command = [sys.executable, "-m", "tests.support.consumer.sharing_process", json.dumps(options)]
        self.processes.append(subprocess.Popen(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": python_path()}))
        if len(self.processes) == 1:
            self.send(1)
            wait_until(self.read_calls, TIMEOUT, interval=0.1)
        return self.processes[-1]

    def send(self, count: int) -> None:
        numbers = range(self.sent, self.sent + count)
        self.harness.send(*(self.harness.message(n, key=f"k{n % KEYS}") for n in numbers))
        self.sent += count

    def keep_backlog_until(self, condition: Callable[[], object], backlog: int = BACKLOG) -> None:
        def refill_and_check() -> object:
            if (missing := backlog - self.sent + len(self.read_calls())) >= KEYS:
                self.send(missing)
            with self.harness.database.connect() as connection:
                self.most_parked = max(self.most_parked, read_usage(connection, "stock").events)
            return condition()

        wait_until(refill_and_check, TIMEOUT, interval=0.1)

    def read_calls(self) -> list[Call]:
        rows = map(str.split, self.harness.notes())
        return [Call(int(n), int(pid), int(attempt), float(start), float(end)) for n, pid, attempt, start, end in rows]

    def all_have_handled(self, count: int) -> bool:
        pids = [call.pid for call in self.read_calls()]
        return all(pids.count(process.pid) >= count for process in self.processes)

    def list_claimed_keys(self) -> set[int]:
        with self.harness.database.connect() as connection:
            hashes = set(connection.scalars(select(inbox_hold.c.key_hash).where(inbox_hold.c.claim != "")))
        return {key for key in range(KEYS) if parking.hash_key(self.harness.source, f"k{key}") in hashes}

    def list_unfinished_keys(self) -> set[int]:
        return {n % KEYS for n in set(range(self.sent)).difference(call.number for call in self.read_calls())}

    def assert_each_handled_once_in_order(self) -> None:
        wait_until(lambda: not self.list_unfinished_keys(), TIMEOUT, interval=0.1)
        calls = self.read_calls()
        for key in range(KEYS):
            of_key = [call for call in calls if call.number % KEYS == key]
            assert [call.number for call in of_key] == [*range(key, self.sent, KEYS)]
            assert all(earlier.ended_at <= later.started_at for earlier, later in pairwise(of_key))


@pytest.fixture
def deployment(request: pytest.FixtureRequest, database_url: str) -> Iterator[Deployment]:
    with open_harness(request, database_url, "rabbitmq", is_async=False) as harness:
        deployment = Deployment(harness)
        yield deployment
        for process in deployment.processes:
            process.kill()
            process.wait()


def is_frozen(process: subprocess.Popen[bytes]) -> bool:
    return os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT) is not None


@on_both_databases
@pytest.mark.matrix("each_case")
@pytest.mark.parametrize(
    "handler", ["sync", *(pytest.param(name, marks=pytest.mark.long) for name in ("async", "no-transaction", "django"))]
)
def test_all_processes_get_work_and_each_event_is_applied_once_in_order(deployment: Deployment, handler: str) -> None:
    fetching, *others = [deployment.start(handler=handler) for _ in range(3)]
    deployment.keep_backlog_until(lambda: deployment.all_have_handled(20))
    others[0].terminate()  # Its claims would never expire, so it has to return them.
    deployment.assert_each_handled_once_in_order()
    assert deployment.most_parked <= MAX_SHARED_EVENTS + 2 * PREFETCH + 3 * WORKERS
    assert {call.attempt for call in deployment.read_calls()} == {1}
    for process in (fetching, others[1]):
        process.terminate()
    assert [process.wait(TIMEOUT) for process in deployment.processes] == [0, 0, 0]


@on_both_databases
@pytest.mark.matrix("once")
def test_process_that_freezes_with_locked_holds_delays_only_its_own_keys(deployment: Deployment) -> None:
    deployment.start(prefetch=10 * BACKLOG)  # The events of the locked keys stay in its buffer.
    frozen = deployment.start(freezes="at once")
    deployment.keep_backlog_until(lambda: is_frozen(frozen), backlog=60)
    deployment.send(KEYS)
    wait_until(lambda: len(deployment.list_unfinished_keys()) <= 2 * WORKERS, TIMEOUT, interval=0.1)
    wait_until(lambda: deployment.list_unfinished_keys() == deployment.list_claimed_keys(), TIMEOUT, interval=0.1)
    assert deployment.list_claimed_keys()
    frozen.send_signal(signal.SIGCONT)
    deployment.assert_each_handled_once_in_order()


@pytest.mark.long
@pytest.mark.parametrize("database_name", ["postgres", "mysql", "mysql57", "mariadb"], indirect=True)
def test_keys_of_a_frozen_process_continue_after_the_idle_timeout_and_the_lease(deployment: Deployment) -> None:
    deployment.start(lease=3)
    frozen = deployment.start(freezes="between handlers", idle_timeout=2, lease=3)
    deployment.keep_backlog_until(lambda: is_frozen(frozen), backlog=60)
    deployment.send(KEYS)
    wait_until(lambda: not deployment.list_unfinished_keys(), TIMEOUT, interval=0.1)
    frozen.send_signal(signal.SIGCONT)
    deployment.assert_each_handled_once_in_order()
