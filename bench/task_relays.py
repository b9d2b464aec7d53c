"""Measures the relays of Pillarbox and of django-celery-outbox, each in the same small Django project."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psutil

from bench.network_delay import delayed_servers
from bench.peers.contenders import PEER_PYTHON
from bench.processes.child import Child, start_child
from bench.servers import find_server, fresh_database, fresh_virtual_host

START_TIMEOUT = 120.0
WARM_UP_TASKS = 12  # Drivers prepare a statement only after several uses.


class Side(NamedTuple):
    """A library, and the interpreter that has it."""

    name: str
    python: str = sys.executable
    is_peer: bool = False

    def start(self, queue: str, database: str, broker: str, *, is_relay: bool) -> AbstractContextManager[Child]:
        config = {"queue": queue, "database": database, "broker": broker, "is_peer": self.is_peer, "is_relay": is_relay}
        return start_child("task_project", config, python=self.python)


RELAY = Side("relay")
PEER = Side("peer", str(PEER_PYTHON), is_peer=True)


class Round(NamedTuple):
    rate: float
    connections: dict[str, int]


class Latencies(NamedTuple):
    milliseconds: list[float]
    connections: dict[str, int]


@contextmanager
def open_queue(broker: str, name: str) -> Iterator[tuple[str, Any]]:
    """Yield a broker's URL, and an empty Kombu queue on it."""
    from kombu import Connection, Exchange, Queue

    server = fresh_virtual_host() if broker == "rabbitmq" else nullcontext(find_server(broker).url)
    with server as url, Connection(url) as connection:
        queue = Queue(name, Exchange(name), name)(connection.default_channel)
        queue.declare()
        try:
            yield url, queue
        finally:
            queue.purge()
            queue.delete()


def count_tasks(queue: Any) -> int:
    return int(queue.queue_declare().message_count)


@contextmanager
def store_backlog(side: Side, queue: str, count: int) -> Iterator[str]:
    """Yield the URL of a database with the library's tables and this many tasks. Each round uses a copy."""
    with fresh_database("postgres") as database:
        with side.start(queue, database, find_server("redis").url, is_relay=False) as writer:
            writer.request({"fill": count}, seconds=START_TIMEOUT + count / 50)
        yield database


def measure_backlog(
    side: Side, template: str, queue_name: str, broker: str, *, delay_ms: float, count: int, seconds: float
) -> Round:
    """Measure from the first task's arrival until the backlog has arrived, or for ``seconds``."""
    with (
        fresh_database("postgres", template=urlsplit(template).path[1:]) as database,
        open_queue(broker, queue_name) as (broker_url, queue),
        delayed_servers([database, broker_url], delay_ms) as urls,
        side.start(queue_name, *urls, is_relay=True) as relay,
    ):
        _wait_for_tasks(relay, queue, 1, START_TIMEOUT)
        started_at = time.perf_counter()
        first = count_tasks(queue)
        if not 0 < first < count:
            raise RuntimeError(f"{first} of {count} tasks had arrived at the start; use a larger backlog")

        _wait_for_tasks(relay, queue, count, seconds)
        last = count_tasks(queue)
        rate = (last - first) / (time.perf_counter() - started_at)
        if last > count:
            raise RuntimeError(f"{last} tasks arrived, but only {count} were stored")

        return Round(round(rate, 1), _count_connections(relay, *urls))


def _wait_for_tasks(relay: Child, queue: Any, count: int, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while count_tasks(queue) < count and time.monotonic() < deadline:
        relay.check_running()
        time.sleep(0.02)


def _count_connections(relay: Child, database: str, broker: str) -> dict[str, int]:
    ports = [each.raddr.port for each in psutil.Process(relay.pid).net_connections("tcp") if each.raddr]
    return {"database": ports.count(urlsplit(database).port or 0), "broker": ports.count(urlsplit(broker).port or 0)}


def measure_latencies(sides: Sequence[Side], queue_prefix: str, broker: str, count: int) -> dict[str, Latencies]:
    """Return the milliseconds from each task's commit to a consumer. The sides take turns with single tasks."""
    with ExitStack() as stack:
        writers = {}
        relays = {}
        for side in sides:
            queue = f"{queue_prefix}-{side.name}"
            database = stack.enter_context(fresh_database("postgres"))
            broker_url, _ = stack.enter_context(open_queue(broker, queue))
            writers[side.name] = stack.enter_context(side.start(queue, database, broker_url, is_relay=False))
            writers[side.name].request({"fill": 0}, START_TIMEOUT)
            relay = stack.enter_context(side.start(queue, database, broker_url, is_relay=True))
            relays[side.name] = (relay, database, broker_url)

        samples: dict[str, list[float]] = {name: [] for name in writers}
        for name in [*writers] * (WARM_UP_TASKS + count):
            time.sleep(random.uniform(0.02, 0.12))  # The tasks must not stay in step with the peer's polling.
            samples[name].append(writers[name].request({"time": 1}, START_TIMEOUT))

        return {name: Latencies(samples[name][WARM_UP_TASKS:], _count_connections(*relays[name])) for name in samples}
