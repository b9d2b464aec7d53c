"""Prepare a relay, the raw loop or Debezium before a backlog is written, so that it can be started afterward."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from bench import cpu
from bench.fill import event_rows, payload_of, write
from bench.processes.child import start_child
from bench.servers import Broker
from bench.topic_rate import WARM_UP_TYPE
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.schema import outbox_event
from pillarbox.ops.debezium.connect import ConnectClient
from pillarbox.ops.debezium.manager import ConnectorManager
from pillarbox.ops.debezium.settings import ConnectorOptions
from services.own_connect import delete_topics_of

WARM_UP_EVENTS: Final = 2
"""A connector's first event may come from its snapshot. The second proves that it is reading the transaction log."""

_BATCHING: Final = {"producer.override.linger.ms": "50", "producer.override.batch.size": "1000000"}
DEBEZIUM: Final = {
    "tuned": ConnectorOptions(tuned=True, outbox_is_idle=True),
    # Batching drains a backlog faster but increases latency.
    "batching": ConnectorOptions(tuned=True, overrides=_BATCHING, outbox_is_idle=True),
    "untuned": ConnectorOptions(tuned=False, outbox_is_idle=True),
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
def debezium(connect: str, url: str, broker: Broker, *, side: str) -> Iterator[Sender]:
    """Register a connector as `pillarbox debezium register` does, and stop it once it has caught up with the log."""
    assert broker.arrived is not None
    engine = create_own_engine(url)
    manager = ConnectorManager(engine, ConnectClient(connect))
    try:
        manager.register(ResolvedBroker.of(broker.url), DEBEZIUM[side])
        for row in event_rows(range(1, WARM_UP_EVENTS + 1), broker.destination, payload_of(300), 1):
            before = broker.arrived()
            with engine.begin() as connection:
                write(connection, outbox_event, [row | {"event_type": WARM_UP_TYPE}])
            wait_for_count(broker.arrived, before + 1)

        manager.connector.stop()
        yield Sender(cpu.server_pids(connect), manager.connector.start)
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
