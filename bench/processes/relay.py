"""A child process that runs a Pillarbox relay or the raw loop until its input is closed.

It replies to any request with its counters and memory use. With ``record_times``, its final line also lists when each
event was confirmed.
"""

from __future__ import annotations

import gc
import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Any

from bench import machine
from bench.job import Stopwatch
from bench.processes.child import ChildConfig, parent_requests, reply
from bench.product import RELAY_ID, make_relay, open_publisher, watched
from bench.raw import open_broker, open_database
from bench.raw.loop import Position, RawBroker, Row, drain, poll_until_stopped
from pillarbox.brokers.publishing import Confirmed, Outcome
from pillarbox.core.relay import RelaySettings
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.message import Message
from pillarbox.support.process.memory_limit import tuned_memory_management

ConfirmationTimes = list[tuple[str, int]]
"""Pairs of event ID and confirmation time (wall clock, in nanoseconds)."""


def main(config: ChildConfig) -> None:
    """Run the relay. Config keys: database, broker, destination; optionally side, batch, poll, record_times, relay_id.

    With ``wake`` set to false, the relay only polls.
    With the ``backlog`` key, it starts at the first request, and the raw loop drains the backlog before it polls.
    """
    logging.basicConfig(level=logging.WARNING)
    if config.get("backlog"):
        open_publisher(config["broker"], 1.0)  # Import the client libraries before the measurement starts.
        create_own_engine(config["database"])
        reply("waiting")
        next(parent_requests())
    with tuned_memory_management():
        (run_raw_loop if config.get("side") == "raw" else run_product)(config)


def run_product(config: ChildConfig) -> None:
    """Run a Pillarbox relay on a thread and count its confirmations."""
    settings = RelaySettings(batch=config.get("batch", 1000))
    confirmed = Confirmations(record_times=config.get("record_times", False))
    publisher = watched(open_publisher(config["broker"], settings.broker_timeout), on_outcomes=confirmed.on_outcomes)
    relay_id = config.get("relay_id", RELAY_ID)
    wake = config.get("wake", True)
    relay = make_relay(config["database"], publisher, settings, relay_id=relay_id, wake=wake)
    gc.freeze()
    thread = threading.Thread(target=relay.run, daemon=True)
    thread.start()
    reply("ready")
    for _ in parent_requests():
        reply(_state(relay.stats.sent, confirmed))

    relay.stop()
    thread.join(30)
    last = {"confirmations": confirmed.times, "stats": relay.stats.as_dict()}
    reply(_state(relay.stats.sent, confirmed) | last)


def run_raw_loop(config: ChildConfig) -> None:
    """Run the raw polling loop on a thread and count its confirmations."""
    batch = config.get("batch", 2000)
    confirmed = Confirmations(record_times=config.get("record_times", False))
    if config.get("backlog"):
        with closing(
            RecordingBroker(open_broker(config["broker"], config["destination"], batch), confirmed)
        ) as draining:
            drain(open_database(config["database"]), draining, batch, Stopwatch())

    database = open_database(config["database"], ahead=False)
    broker = open_broker(config["broker"], config["destination"], batch, linger_ms=config.get("linger_ms", 0))
    recording = RecordingBroker(broker, confirmed)
    stop = threading.Event()
    sent: list[int] = []
    gc.freeze()
    thread = threading.Thread(
        target=lambda: sent.append(poll_until_stopped(database, recording, batch, config["poll"], stop))
    )
    thread.start()
    reply("ready")
    for _ in parent_requests():
        reply(_state(0, confirmed))

    stop.set()
    thread.join(30)
    broker.close()
    reply(_state(sum(sent), confirmed) | {"confirmations": confirmed.times})


def _state(sent: int, confirmed: Confirmations) -> dict[str, Any]:
    memory = {"rss_mib": machine.rss_mib(), "peak_rss_mib": machine.rss_mib(peak=True)}
    return {"sent": sent, "confirmed": confirmed.count, "rate": confirmed.rate, "cpu": time.process_time()} | memory


class Confirmations:
    """Counts confirmations and optionally records their times."""

    def __init__(self, *, record_times: bool) -> None:
        self.count = 0
        self.rate = 0.0  # Events per second, excluding the first batch.
        self._first: tuple[int, int] | None = None
        self.times: ConfirmationTimes = []
        self._record_times = record_times

    def add(self, count: int, event_ids: Iterator[str]) -> None:
        """Record that these events have just been confirmed."""
        now = time.time_ns()
        self.count += count
        began, before = self._first = self._first or (now, self.count)
        self.rate = (self.count - before) * 1e9 / max(now - began, 1)
        if self._record_times:
            self.times += [(event_id, now) for event_id in event_ids]

    def on_outcomes(self, messages: Sequence[Message], outcomes: Sequence[Outcome]) -> None:
        """Record the confirmations among a publisher's outcomes."""
        kinds = [*map(type, outcomes)]
        self.add(
            kinds.count(Confirmed), (m.event_id for m, kind in zip(messages, kinds, strict=True) if kind is Confirmed)
        )


class RecordingBroker:
    """Wraps a raw broker and records its confirmations."""

    def __init__(self, broker: RawBroker, confirmed: Confirmations) -> None:
        self._broker = broker
        self._confirmed = confirmed
        self._rows: Sequence[Row] = ()
        self.close = broker.close

    def start(self, rows: Sequence[Row]) -> None:
        self._rows = rows
        self._broker.start(rows)

    def finish(self) -> Sequence[Position]:
        positions = self._broker.finish()
        self._confirmed.add(len(self._rows), (row[2] for row in self._rows))
        return positions
