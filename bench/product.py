"""The product's side: its store, relay and publisher as users run them; for a drain, timed at the ports."""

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
    PipelinedPublisher,
    Publisher,
    PublisherCapabilities,
)
from pillarbox.brokers.registry import make_publisher
from pillarbox.cdc.store import ModeSwitchingStore
from pillarbox.db.engines import relay_engine
from pillarbox.events.message import Message
from pillarbox.memory_limit import reduced_garbage_collection
from pillarbox.relay import Relay, RelaySettings
from pillarbox.relay.loop import RelayLoop

RELAY_ID: Final = "bench"


def run(job: Job, watch: Stopwatch) -> None:
    """Drain until nothing is left; RuntimeError if any event was not simply sent."""
    settings = RelaySettings(batch=job.batch)
    publisher = watched(open_publisher(job.broker, settings.broker_deadline), measure=partial(watch.measure, "publish"))
    relay = make_relay(job.database, publisher, settings, watch=watch)
    with reduced_garbage_collection():  # as `pillarbox relay` does
        relay.run(until_empty=True)
    if relay.stats.sent != relay.stats.claimed:
        raise RuntimeError(f"not every event was sent: {relay.stats.as_dict()}")


def make_relay(
    database: str,
    publisher: Publisher,
    settings: RelaySettings,
    *,
    relay_id: str = RELAY_ID,
    watch: Stopwatch | None = None,
) -> Relay:
    """A relay that is ready to run."""
    store: Any = ModeSwitchingStore(relay_engine(database), relay_id=relay_id, lease=settings.lease)
    return RelayLoop(
        store if watch is None else TimedStore(store, watch),
        publisher,
        settings,
        journal=store.journal,
        transaction_log=store,
    )


def open_publisher(url: str, deadline: float) -> Publisher:
    """The real one for its URL, or one that confirms at once."""
    return NullPublisher() if url.startswith("null:") else make_publisher(url, deadline=deadline)


class NullPublisher:
    """No broker: what the database's part of the relay costs."""

    capabilities = PublisherCapabilities("null", positions=True, headers=True)

    def open(self) -> None:
        """Nothing to connect to."""

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return [Confirmed(0, offset) for offset in range(len(messages))]

    def close(self) -> None:
        """Nothing to end."""


class TimedStore:
    """A store that is measured: what takes work out, and what settles it."""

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
See = Callable[[Sequence[Message], Sequence[Outcome]], None]


class WatchedPublisher:
    """A Publisher of which each call is measured and each outcome seen."""

    def __init__(self, publisher: Any, measure: Measure, see: See) -> None:
        self._publisher = publisher
        self._measure = measure
        self._see = see

    def __getattr__(self, name: str) -> Any:
        return getattr(self._publisher, name)

    def publish(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> list[Outcome]:
        return self._ended(messages, partial(self._publisher.publish, messages, unordered))

    def _ended(self, messages: Sequence[Message], call: Callable[[], T]) -> T:
        with self._measure():
            outcomes = call()
        if outcomes is not None:
            self._see(messages, outcomes)
        return outcomes


class WatchedPipeline(WatchedPublisher):
    """One that has the next batch while it waits for the one before: the time in which its thread does nothing else."""

    def begin(self, messages: Sequence[Message], unordered: Collection[int] = ()) -> InFlightBatch:
        with self._measure():
            wait = self._publisher.begin(messages, unordered)
        return lambda seconds: self._ended(messages, partial(wait, seconds))


def watched(publisher: Publisher, *, measure: Measure = nullcontext, see: See = lambda *_: None) -> Any:
    """The same publisher, with the same methods."""
    return (WatchedPipeline if isinstance(publisher, PipelinedPublisher) else WatchedPublisher)(publisher, measure, see)
