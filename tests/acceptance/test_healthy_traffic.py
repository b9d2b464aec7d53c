"""Healthy traffic with bursts and rolling restarts raises no finding.

`PILLARBOX_TEST_HEALTHY_SECONDS` sets the duration, which defaults to two minutes.
Use `-n 2` to run both brokers at once.
"""

import itertools
import os
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from pillarbox.ops.status.wiring import open_monitor
from pillarbox.support.config import Config
from services.waiting import wait_until
from tests.support.cli.pipeline import KAFKA, RABBITMQ, Pipeline
from tests.support.cli.processes import Cli, Started
from tests.support.servers.rabbitmq_management import with_api

SECONDS = float(os.environ.get("PILLARBOX_TEST_HEALTHY_SECONDS", "120"))
RESTART_SECONDS = 15
APPLICATION = """
from pillarbox import Consumer, Received

consumer = Consumer({name!r}, database={database!r}, broker={broker!r}, sources=[{source!r}])

@consumer.on("order.created")
def reserve(event: Received):
    pass
"""


@pytest.mark.long
@pytest.mark.timeout(SECONDS + 300)
@pytest.mark.parametrize("pipeline", [KAFKA, RABBITMQ], indirect=True)
def test_bursts_and_rolling_restarts_raise_no_finding(pipeline: Pipeline, cli: Cli) -> None:
    shop, done = pipeline.shop, threading.Event()
    broker = with_api(shop.broker) if shop.broker.startswith("amqp") else shop.broker
    # All tests share one Kafka cluster. Another test's consumer must not join this group, because `status` reports it.
    name = f"stock-{pipeline.source}" if shop.broker.startswith("kafka") else "stock"
    (cli.folder / "shop.py").write_text(
        APPLICATION.format(name=name, database=shop.database, broker=broker, source=pipeline.source)
    )
    commands = [("relay",), ("consume", "shop:consumer")] * 2

    def start(command: tuple[str, ...]) -> Started:
        return stack.enter_context(cli.started(*command, env=shop.env))

    def write() -> int:
        """Add two events per second, and a burst of 500 every 40 seconds."""
        sizes = itertools.takewhile(lambda _: not done.wait(1), itertools.cycle([2] * 20 + [500] + [2] * 19))
        return sum(len(pipeline.order(size)) for size in sizes)

    def restart() -> int:
        """Replace one process after the other. Every other replacement starts before the old process stops."""
        for number, command in enumerate(itertools.cycle(commands)):
            if done.wait(RESTART_SECONDS):
                return number
            old, overlap = processes.popleft(), number // 2 % 2
            if overlap:
                processes.append(start(command))
                done.wait(5)
            old.process.terminate()
            assert old.ended(60).code == 0, old.err
            if not overlap:
                processes.append(start(command))
        raise AssertionError("the cycle is endless")

    with ExitStack() as stack, open_monitor(Config(database=shop.database, broker=broker)) as monitor:
        processes = deque(map(start, commands))
        wait_until(
            lambda: [(c.instances, c.members) for c in monitor.status().facts.consumers] == [(2, 2)], 90, interval=1
        )
        wait_until(lambda: len(monitor.status().facts.active_relays()) == 2, 90, interval=1)
        started_at, checks, problems = time.monotonic(), 0, []
        with ThreadPoolExecutor() as pool:
            written, restarts = pool.submit(write), pool.submit(restart)
            try:
                while (elapsed := time.monotonic() - started_at) < SECONDS and not restarts.done():
                    status, checks = monitor.status(), checks + 1
                    problems += [f"{elapsed:.0f} s: {finding.title}: {finding.evidence}" for finding in status.findings]
                    problems += filter(None, [status.facts.broker_problem])
                    time.sleep(2)
            finally:
                done.set()
        print(f"{written.result():,} events, {restarts.result()} restarts, {checks} checks", *problems, sep="\n")
        assert problems == []
        pipeline.wait_for_inbox_records(written.result())
