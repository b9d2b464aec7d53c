"""Three replicas of a consumer keep each key in order while they are restarted, killed and frozen."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import BrokerUnderTest, ConsumerHarness
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.nats import Nats
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.brokers.redis import Redis
from tests.support.paths import python_path

KEYS, TIMEOUT = 20, 60
BACKLOG = 160  # More than a process prefetches, so that the broker has later events for its successor.
QUEUES = [
    f"{server}-{kind}-{mode}"
    for server in ("rabbitmq", "rabbitmq4")
    for kind in ("quorum", "classic")
    for mode in ("single", "leased")
]


class Replicas:
    def __init__(self, harness: ConsumerHarness, options: dict[str, Any]) -> None:
        self.harness = harness
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.sent = 0
        self._options = {"name": unique("stock"), "sources": [harness.source], "lease": 3, **options}

    def start(self, count: int) -> None:
        command = [sys.executable, str(Path(__file__).with_name("replica.py")), json.dumps(self._options)]
        for _ in range(count):
            process = subprocess.Popen(command, env=os.environ | {"PYTHONPATH": python_path()})
            self.processes[process.pid] = process
        wait_until(lambda: self._count_started() == len(self.processes), TIMEOUT, interval=0.1)

    def _count_started(self) -> int:
        with self.harness.database.connect() as connection:
            return len(heartbeats.read(connection))

    def read_handled(self) -> list[tuple[int, int]]:
        """Return the number of each handled event, and the ID of the process that handled it."""
        return [(int(number), int(pid)) for number, pid in map(str.split, self.harness.notes())]

    def signal_busy_process(self, signal_number: int) -> subprocess.Popen[bytes]:
        """Refill the backlog, and send the signal to a process that is working on it."""
        handled = len(self.read_handled())
        numbers = range(self.sent, max(self.sent + KEYS, handled + BACKLOG))
        self.harness.send(*(self.harness.message(n, key=f"k{n % KEYS}") for n in numbers))
        self.sent = numbers.stop
        wait_until(lambda: len(self.read_handled()) > handled + 10, TIMEOUT, interval=0.1)
        process = self.processes[self.read_handled()[-1][1]]
        process.send_signal(signal_number)
        return process

    def assert_all_handled_in_order(self) -> None:
        wait_until(lambda: len(self.read_handled()) >= self.sent, TIMEOUT, interval=0.1)
        numbers, pids = zip(*self.read_handled(), strict=True)
        for key in range(KEYS):
            assert [n for n in numbers if n % KEYS == key] == [*range(key, self.sent, KEYS)]
        assert len(set(pids)) > 1

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()


def open_broker(request: pytest.FixtureRequest, stack: ExitStack) -> tuple[BrokerUnderTest, dict[str, Any]]:
    fixture = request.getfixturevalue
    match request.param.split("-"):
        case ["database"]:
            return stack.enter_context(closing(DatabaseUnderTest(fixture("postgres_url")))), {}
        case ["redis"]:
            return stack.enter_context(closing(Redis(fixture("redis_url")))), {}
        case ["kafka"]:
            return Kafka(fixture("kafka_url"), fixture("kafka_admin"), fixture("make_topic")), {}
        case ["nats"]:
            nats = Nats(fixture("nats_url"))
            stack.callback(nats.streams.close)
            return nats, {"broker_options": {"ack_wait": 5, "prefetch": 60}}  # The lease expires before ack_wait.
    server, kind, mode = request.param.split("-")
    rabbit = Rabbit(fixture(f"{server}_url"), {"x-queue-type": kind, "x-single-active-consumer": mode == "single"})
    stack.callback(rabbit.connection.close)
    return rabbit, {"broker": f"{rabbit.broker}?allow_delivery_limit=*&heartbeat=4"}


@pytest.fixture
def replicas(request: pytest.FixtureRequest, postgres_url: str) -> Iterator[Replicas]:
    install(postgres_url)
    with ExitStack() as stack:
        engine = consumer_engine(postgres_url)
        stack.callback(engine.dispose)
        broker, options = open_broker(request, stack)
        options = {"database": postgres_url, "broker": broker.broker, **options}
        yield stack.enter_context(closing(Replicas(ConsumerHarness(broker, engine), options)))


@pytest.mark.long
@pytest.mark.parametrize("replicas", [*QUEUES, "nats", "kafka", "redis", "database"], indirect=True)
def test_rolling_restarts_and_kills_keep_each_key_in_order(replicas: Replicas) -> None:
    replicas.start(3)
    for signal_number in (signal.SIGTERM, signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
        replicas.signal_busy_process(signal_number).wait(TIMEOUT)
        replicas.start(1)
    replicas.assert_all_handled_in_order()


@pytest.mark.matrix("once")
@pytest.mark.parametrize("replicas", ["rabbitmq4-quorum-leased", "nats"], indirect=True)
def test_standby_processes_take_over_in_order(replicas: Replicas) -> None:
    replicas.start(3)
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        replicas.signal_busy_process(signal_number).wait(TIMEOUT)
    replicas.assert_all_handled_in_order()


@pytest.mark.long
@pytest.mark.parametrize("replicas", ["rabbitmq4-quorum-leased", "rabbitmq-classic-leased", "nats"], indirect=True)
def test_a_process_that_is_frozen_for_longer_than_its_lease_is_not_overtaken(replicas: Replicas) -> None:
    replicas.start(2)
    frozen = replicas.signal_busy_process(signal.SIGSTOP)

    def has_successor_started() -> bool:
        # The successor's handlers may all wait for the inbox records that the frozen process has not committed.
        with replicas.harness.database.connect() as connection:
            beats = heartbeats.read(connection)
        return any(beat.report.buffered for beat in beats if f"-{frozen.pid}-" not in beat.instance)

    wait_until(lambda: has_successor_started() or replicas.read_handled()[-1][1] != frozen.pid, TIMEOUT, interval=0.1)
    frozen.send_signal(signal.SIGCONT)
    replicas.assert_all_handled_in_order()
