"""The Pillarbox side of the benchmarks: the real relay, with wrappers that time its store and publisher."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final, TypeVar

from bench.job import Job, Stopwatch
from pillarbox.brokers.publishing import (
    Confirmed,
    InFlightBatch,
    Outcome,
    Publisher,
    PublisherCapabilities,
)
from pillarbox.core.relay import Relay, RelaySettings
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.core.relay.sql.wakeup import CommitWatcher
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.message import Message
from pillarbox.support.process.memory_limit import tuned_memory_management
from pillarbox_lab.brokers import make_publisher

RELAY_ID: Final = "bench"


def run(job: Job, watch: Stopwatch) -> None:
    """Drain the outbox. Raise RuntimeError if a submitted event was not published."""
    settings = RelaySettings(batch=job.batch)
    publisher = watched(open_publisher(job.broker, settings.broker_timeout), measure=partial(watch.measure, "publish"))
    relay = make_relay(job.database, publisher, settings, watch=watch)
    with tuned_memory_management():  # The same setting as in `pillarbox relay`.
        relay.run(until_empty=True)
    if relay.stats.sent != relay.stats.submitted and not relay.stats.held:  # A held event is submitted again.
        raise RuntimeError(f"not every event was sent: {relay.stats.as_dict()}")


def make_relay(
    database: str,
    publisher: Publisher,
    settings: RelaySettings,
    *,
    relay_id: str = RELAY_ID,
    watch: Stopwatch | None = None,
    wake: bool = True,
) -> Relay:
    """Build a relay. ``watch`` times its reads and settlements. Without ``wake``, it only polls."""
    engine = create_own_engine(database)
    store: Any = SqlStore(engine, relay_id=relay_id, lease=settings.lease)
    return RelayRunner(
        store if watch is None else TimedStore(store, watch),
        publisher,
        settings,
        journal=store.journal,
        create_watcher=partial(CommitWatcher, engine) if wake else None,
        crash_detector=store.crash_detector,
    )


def open_publisher(url: str, timeout: float) -> Publisher:
    """Return the publisher for the URL, or a `NullPublisher` for ``null:``."""
    return NullPublisher() if url.startswith("null:") else make_publisher(url, timeout=timeout)


class NullPublisher(Publisher):
    """Confirms every message immediately, so that only the relay's database work is measured."""

    capabilities = PublisherCapabilities("null", positions=True, headers=True)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [Confirmed(0, offset) for offset in range(len(messages))]


class TimedStore:
    """Wraps a store and times its reads and settlements."""

    def __init__(self, store: Any, watch: Stopwatch) -> None:
        self._store = store
        self._watch = watch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def read(self, *arguments: Any, **named: Any) -> Any:
        with self._watch.measure("take"):
            return self._store.read(*arguments, **named)

    def settle(self, settlement: Any) -> Any:
        with self._watch.measure("settle"):
            settled = self._store.settle(settlement)
        self._watch.count(settled.sent)
        return settled


T = TypeVar("T", bound=Sequence[Outcome] | None)
Measure = Callable[[], AbstractContextManager[None]]
OutcomeCallback = Callable[[Sequence[Message], Sequence[Outcome]], None]


class WatchedPublisher:
    """Wraps a publisher, times the calls that block, and passes the outcomes to a callback."""

    def __init__(self, publisher: Any, measure: Measure, on_outcomes: OutcomeCallback) -> None:
        self._publisher = publisher
        self._measure = measure
        self._on_outcomes = on_outcomes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._publisher, name)

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        with self._measure():
            wait = self._publisher.begin(messages, unordered)
        return lambda seconds: self._collect_outcomes(messages, partial(wait, seconds))

    def _collect_outcomes(self, messages: Sequence[Message], call: Callable[[], T]) -> T:
        with self._measure():
            outcomes = call()
        if outcomes is not None:
            self._on_outcomes(messages, outcomes)
        return outcomes


def watched(
    publisher: Publisher, *, measure: Measure = nullcontext, on_outcomes: OutcomeCallback = lambda *_: None
) -> Any:
    return WatchedPublisher(publisher, measure, on_outcomes)
