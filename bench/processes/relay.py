"""The role of a relay: the product's or a raw loop, running until it is told to end.

Asked anything, it says how much it has sent, its memory, and when each event was confirmed (if told to note that).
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
from bench.processes.child import Told, questions, say
from bench.product import RELAY_ID, make_relay, open_publisher, watched
from bench.raw import open_broker, open_database
from bench.raw.loop import Position, RawBroker, Row, drain, follow
from pillarbox.brokers.publishing import Confirmed, Outcome
from pillarbox.db.engines import relay_engine
from pillarbox.events.message import Message
from pillarbox.memory_limit import reduced_garbage_collection
from pillarbox.relay import RelaySettings

Notes = list[tuple[str, int]]
"""Event ids, and when their confirmation was known, in nanoseconds of the machine's clock."""


def main(told: Told) -> None:
    """``told``: database, broker, destination, and for some side, batch, poll, note, relay_id.

    With backlog it begins at the first question, and the raw loop drains before it follows.
    """
    logging.basicConfig(level=logging.WARNING)
    if told.get("backlog"):
        open_publisher(told["broker"], 1.0)  # imports are not to be measured
        relay_engine(told["database"])
        say("waiting")
        next(questions())
    with reduced_garbage_collection():
        (raw if told.get("side") == "raw" else product)(told)


def product(told: Told) -> None:
    """The relay on a thread, with the publisher's confirmations noted."""
    settings = RelaySettings(batch=told.get("batch", 1000))
    confirmed = Confirmations(noted=told.get("note", False))
    publisher = watched(open_publisher(told["broker"], settings.broker_deadline), see=confirmed.see)
    relay = make_relay(told["database"], publisher, settings, relay_id=told.get("relay_id", RELAY_ID))
    gc.freeze()
    thread = threading.Thread(target=relay.run, daemon=True)
    thread.start()
    say("ready")
    for _ in questions():
        say(_state(relay.stats.sent, confirmed))
    relay.stop()
    thread.join(30)
    last = {"notes": confirmed.notes, "stats": relay.stats.as_dict()}
    say(_state(relay.stats.sent, confirmed) | last)


def raw(told: Told) -> None:
    """The raw loop that follows a trickle."""
    batch = told.get("batch", 2000)
    confirmed = Confirmations(noted=told.get("note", False))
    if told.get("backlog"):
        with closing(NotingBroker(open_broker(told["broker"], told["destination"], batch), confirmed)) as draining:
            drain(open_database(told["database"]), draining, batch, Stopwatch())
    database = open_database(told["database"], ahead=False)
    broker = open_broker(told["broker"], told["destination"], batch, linger_ms=told.get("linger_ms", 0))
    noting = NotingBroker(broker, confirmed)
    stop = threading.Event()
    sent: list[int] = []
    gc.freeze()
    thread = threading.Thread(target=lambda: sent.append(follow(database, noting, batch, told["poll"], stop)))
    thread.start()
    say("ready")
    for _ in questions():
        say(_state(0, confirmed))
    stop.set()
    thread.join(30)
    broker.close()
    say(_state(sum(sent), confirmed) | {"notes": confirmed.notes})


def _state(sent: int, confirmed: Confirmations) -> dict[str, Any]:
    memory = {"rss_mib": machine.rss_mib(), "peak_rss_mib": machine.rss_mib(peak=True)}
    return {"sent": sent, "confirmed": confirmed.count, "rate": confirmed.rate, "cpu": time.process_time()} | memory


class Confirmations:
    """Counts what was confirmed, and notes when, if that is wanted."""

    def __init__(self, *, noted: bool) -> None:
        self.count = 0
        self.rate = 0.0  # a second, of those behind the first batch
        self._first: tuple[int, int] | None = None
        self.notes: Notes = []
        self._noted = noted

    def add(self, count: int, event_ids: Iterator[str]) -> None:
        """They were confirmed now."""
        now = time.time_ns()
        self.count += count
        began, before = self._first = self._first or (now, self.count)
        self.rate = (self.count - before) * 1e9 / max(now - began, 1)
        if self._noted:
            self.notes += [(event_id, now) for event_id in event_ids]

    def see(self, messages: Sequence[Message], outcomes: Sequence[Outcome]) -> None:
        """Those of a publisher."""
        kinds = [*map(type, outcomes)]
        self.add(
            kinds.count(Confirmed), (m.event_id for m, kind in zip(messages, kinds, strict=True) if kind is Confirmed)
        )


class NotingBroker:
    """A raw loop's broker whose confirmations are noted."""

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
