"""Prepare a relay, the raw loop or Debezium before a backlog is written, so that it can be started afterward."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final, NamedTuple

from sqlalchemy import create_engine, text

from bench import cpu
from bench.bulk import uncommitted_ready_rows
from bench.fill import event_rows, payload_of, write
from bench.processes.child import start_child
from bench.servers import Broker
from bench.topic_rate import WARM_UP_TYPE
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.schema import outbox_event
from pillarbox.events.partitions import PARTITIONS
from pillarbox.ops.debezium.connect import ConnectClient
from pillarbox.ops.debezium.manager import ConnectorManager
from pillarbox.ops.debezium.settings import ConnectorOptions
from services.own_connect import delete_topics_of

WARM_UP_EVENTS: Final = 2
"""A connector's first event may come from its snapshot. The second proves that it is reading the transaction log."""

_BATCHING: Final = {"producer.override.linger.ms": "50", "producer.override.batch.size": "1000000"}
DEBEZIUM: Final = {
    "tuned": ConnectorOptions(tuned=True, expose_password=True, outbox_is_idle=True),
    # Batching drains a backlog faster but increases latency.
    "batching": ConnectorOptions(tuned=True, overrides=_BATCHING, expose_password=True, outbox_is_idle=True),
    "untuned": ConnectorOptions(tuned=False, expose_password=True, outbox_is_idle=True),
}


class Sender(NamedTuple):
    """A prepared sender. ``confirmed_rate``, if available, returns events per second between confirmations."""

    pids: list[int]
    start: Callable[[], object]
    confirmed_rate: Callable[[], float] | None = None


@contextmanager
def child_sender(side: str, url: str, broker: Broker) -> Iterator[Sender]:
    """Prepare a child process with the raw loop or a relay."""
    config = broker.child_config(url) | {
        "side": side,
        "batch": 2000 if side == "raw" else None,
        "poll": 0.002,
        "backlog": True,
    }
    with start_child("relay", config) as child:
        yield Sender([child.pid], lambda: child.request("go"), lambda: child.request("state")["rate"])


@contextmanager
def two_relays(url: str, broker: Broker) -> Iterator[Sender]:
    """Run two relays on a backlog that has no ready rows yet. Starting the sender commits those rows.

    The relays divide the partitions first. Otherwise, one of them would publish much of a short backlog alone.
    """
    with ExitStack() as stack:
        configs = [broker.child_config(url) | {"relay_id": relay_id} for relay_id in ("first", "second")]
        relays = [stack.enter_context(start_child("relay", config)) for config in configs]
        wait_for_count(lambda: _count_relays_with(url, PARTITIONS // len(relays)), len(relays))

        commit = stack.enter_context(uncommitted_ready_rows(url))
        yield Sender([relay.pid for relay in relays], commit)


def _count_relays_with(url: str, partitions: int) -> int:
    shares = text("SELECT COUNT(*) FROM pillarbox_partition WHERE owner <> '' GROUP BY owner")
    engine = create_engine(url)
    try:
        with engine.connect() as connection:
            return connection.scalars(shares).all().count(partitions)
    finally:
        engine.dispose()


@contextmanager
def debezium(connect: str, url: str, broker: Broker, *, side: str) -> Iterator[Sender]:
    """Prepare a connector that has caught up with the log and is stopped."""
    with running_debezium(connect, url, broker, side=side) as manager:
        manager.connector.stop()
        yield Sender(cpu.server_pids(connect), manager.connector.start)


@contextmanager
def running_debezium(connect: str, url: str, broker: Broker, *, side: str) -> Iterator[ConnectorManager]:
    """Register a connector as `pillarbox debezium register` does, and wait until it has caught up with the log."""
    assert broker.arrived is not None
    engine = create_own_engine(url)
    manager = ConnectorManager(engine, ConnectClient(connect))
    try:
        manager.register(ResolvedBroker.of(broker.url), DEBEZIUM[side])
        for row in event_rows(range(1, WARM_UP_EVENTS + 1), broker.destination, payload_of(300), 1):
            del row["id"]  # An explicit ID would not advance PostgreSQL's sequence, which the writers use.
            before = broker.arrived()
            with engine.begin() as connection:
                write(connection, outbox_event, [row | {"event_type": WARM_UP_TYPE}])
            wait_for_count(broker.arrived, before + 1)

        yield manager
    finally:
        if manager.connector.settings() is not None:
            manager.connector.delete()
        delete_topics_of(manager.name, broker.url)
        engine.dispose()


def wait_for_count(count: Callable[[], int], expected: int, seconds: float = 120.0) -> None:
    """Wait until ``count()`` reaches ``expected``. Raise RuntimeError if it does not increase for ``seconds``."""
    highest = 0
    deadline = time.monotonic() + seconds
    while (current := count()) < expected:
        if current > highest:
            highest = current
            deadline = time.monotonic() + seconds
        elif time.monotonic() > deadline:
            raise RuntimeError(f"{expected - current} events are missing, and none has arrived for {seconds:g} s")
        time.sleep(0.1)
