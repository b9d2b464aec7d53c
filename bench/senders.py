"""Whoever empties an outbox, made ready before the backlog is written and started behind it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from bench import cpu
from bench.fill import event_rows, payload_of, write
from bench.processes.child import started
from bench.servers import Broker
from bench.topic_rate import WARM_UP_TYPE
from pillarbox.cdc.debezium.connect import ConnectClient
from pillarbox.cdc.debezium.manager import ConnectorManager
from pillarbox.cdc.debezium.settings import NO_LOCK, ConnectorOptions
from pillarbox.db.engines import relay_engine
from pillarbox.db.schema import outbox_event
from tests.kafka_connect import delete_topics_of

WARM_UP_EVENTS: Final = 2
"""A connector's first event may come from its snapshot; the second one shows that it reads the log."""

_BATCHING: Final = {"producer.override.linger.ms": "50", "producer.override.batch.size": "1000000"}
DEBEZIUM: Final = {
    "tuned": ConnectorOptions(tuned=True, overrides=NO_LOCK),
    "batching": ConnectorOptions(tuned=True, overrides=NO_LOCK | _BATCHING),  # for backlogs, at the price of latency
    "untuned": ConnectorOptions(tuned=False, overrides=NO_LOCK),
}


class Sender(NamedTuple):
    """``confirmed_rate``: events a second between its first confirmation and its last, where it can tell."""

    pids: list[int]
    start: Callable[[], object]
    confirmed_rate: Callable[[], float] | None = None


@contextmanager
def own_process(side: str, url: str, broker: Broker) -> Iterator[Sender]:
    """The relay, which follows the outbox's mode, or the raw loop."""
    told = broker.told(url) | {"side": side, "batch": 2000 if side == "raw" else None, "poll": 0.002, "backlog": True}
    with started("relay", told) as child:
        yield Sender([child.pid], lambda: child.ask("go"), lambda: child.ask("state")["rate"])


@contextmanager
def debezium(connect: str, url: str, broker: Broker, *, side: str) -> Iterator[Sender]:
    """As `pillarbox cdc register` makes it, stopped at the end of the log."""
    assert broker.arrived is not None
    engine = relay_engine(url)
    capture = ConnectorManager(engine, ConnectClient(connect))
    try:
        capture.register(broker.url, DEBEZIUM[side])
        for row in event_rows(range(1, WARM_UP_EVENTS + 1), broker.destination, payload_of(300), 1):
            before = broker.arrived()
            with engine.begin() as connection:
                write(connection, outbox_event, [row | {"event_type": WARM_UP_TYPE}])
            wait_for_count(broker.arrived, before + 1)
        capture.connector.stop()
        yield Sender(cpu.servers_at(connect), capture.connector.start)
    finally:
        if capture.connector.settings() is not None:
            capture.connector.delete()
        delete_topics_of(capture.name, broker.url)
        engine.dispose()


def wait_for_count(count: Callable[[], int], expected: int, seconds: float = 120.0) -> None:
    """RuntimeError unless so many come."""
    deadline = time.monotonic() + seconds
    while (found := count()) < expected:
        if time.monotonic() > deadline:
            raise RuntimeError(f"{expected - found} events are missing after {seconds:g} s")
        time.sleep(0.1)
