"""The thread that speaks to the broker, while the relay's own reads the next batch and settles the last one."""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Final, NamedTuple

from pillarbox import tracing
from pillarbox.brokers.publishing import InFlightBatch, Outcome, PipelinedPublisher, Publisher, Unavailable
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.partitions import UNORDERED
from pillarbox.relay.batch import Batch, key_hashes_of, messages_of

if TYPE_CHECKING:
    from pillarbox.tracing.spans import SendSpans

DEPTH: Final = 2
"""Batches handed over at once: one on its way, one that follows without a pause."""

_LOOK_EVERY: Final = 0.002
"""Seconds between looks for the next batch, which may be handed over while the one before waits for its answers."""

_LONG: Final = 1.0

_QUICK: Final = 4_000
"""Events a second. A batch of less than a quarter of that tells nothing, unless it takes long."""


class Finished(NamedTuple):
    """A batch with one outcome for each event that it sends."""

    batch: Batch
    outcomes: Sequence[Outcome]


class Sender:
    """Publishes batches one after the other, in the order in which they were handed over.

    A publisher that can begin a batch before the last one has ended gets it then: no two under way share an ordering
    key, since no two share a partition.
    """

    def __init__(self, publisher: Publisher, before_publish: Callable[[], None] = lambda: None) -> None:
        self._before_publish = before_publish  # raises BrokerUnavailableError to keep a batch in the outbox
        self._publisher = publisher
        self._todo: queue.SimpleQueue[Batch | None] = queue.SimpleQueue()
        self._finished: deque[Finished] = deque()
        self._news = threading.Condition()
        self._error: BaseException | None = None
        self._begun: deque[tuple[Batch, int, InFlightBatch]] = deque()
        self._ahead = publisher if isinstance(publisher, PipelinedPublisher) else None
        self._at_once = 1 if self._ahead is None else DEPTH
        self._ending = False
        self._thread = threading.Thread(target=self._run, name="pillarbox-sender", daemon=True)
        self._heard_at = 0.0
        self.under_way = 0
        self.bytes_under_way = 0
        self.is_quick = False  # the broker has shown that a large batch would take it two seconds at most

    def start(self) -> None:
        """Begin."""
        self._thread.start()

    @property
    def has_room(self) -> bool:
        """True when another batch may be handed over."""
        return self.under_way < DEPTH

    @property
    def unanswered_for(self) -> float:
        """Seconds for which it has been waiting for the broker."""
        return time.monotonic() - self._heard_at if self.under_way > len(self._finished) else 0.0

    def submit(self, batch: Batch) -> None:
        """Hand a batch over; it comes back through :meth:`take`."""
        if self.under_way <= len(self._finished):
            self._heard_at = time.monotonic()
        self.under_way += 1
        self.bytes_under_way += batch.bytes
        self._todo.put(batch)

    def take(self, timeout: float) -> list[Finished]:
        """What has finished; waits up to ``timeout`` seconds for the first. Then raises what broke the thread."""
        with self._news:
            if not self._finished and self._error is None and timeout > 0:
                self._news.wait(timeout)
            if self._error is not None and not self._finished:
                raise self._error
            done = list(self._finished)
            self._finished.clear()
        for one in done:
            self.under_way -= 1
            self.bytes_under_way -= one.batch.bytes
        return done

    def wake(self) -> None:
        """End a :meth:`take` that waits."""
        with self._news:
            self._news.notify_all()

    def begin_no_more(self) -> None:
        """What was handed over and is not on its way yet stays here: the partitions are about to be given up."""
        self._ending = True

    def stop(self, seconds: float) -> None:
        """End the thread; what it is publishing is waited for at most so long."""
        self.begin_no_more()
        self._todo.put(None)
        if self._thread.is_alive():
            self._thread.join(seconds)

    def _run(self) -> None:
        try:
            while self._begin_what_is_there():
                self._await_first()
        except BaseException as error:  # noqa: BLE001 - raised again in the relay's own thread, by take()
            with self._news:
                self._error = error
                self._news.notify_all()

    def _begin_what_is_there(self) -> bool:
        """Hand over all that may go now; waits for a batch where none is begun. False: that was all, for ever."""
        while not self._ending and len(self._begun) < self._at_once:
            try:
                batch = self._todo.get(block=not self._begun)
            except queue.Empty:
                break
            if not self._ending and batch is not None:
                self._begun.append((batch, time.time_ns(), self._begin(batch)))
        return bool(self._begun)

    def _begin(self, batch: Batch) -> InFlightBatch:
        try:
            self._before_publish()
        except BrokerUnavailableError as error:
            outcomes: list[Outcome] = [Unavailable(error.message)] * len(batch.send)
            return lambda seconds: outcomes
        messages = messages_of(batch.send)
        unordered = [place for place, key_hash in enumerate(key_hashes_of(batch.send)) if key_hash >= UNORDERED]
        if self._ahead is not None:
            return self._ahead.begin(messages, unordered)
        return lambda seconds: self._publisher.publish(messages, unordered)

    def _await_first(self) -> None:
        batch, began, wait = self._begun[0]
        may_begin_another = len(self._begun) < self._at_once and not self._ending
        try:
            outcomes = wait(_LOOK_EVERY if may_begin_another else _LONG)
        except BrokerUnavailableError as error:
            outcomes = [Unavailable(error.message)] * len(batch.send)
        if outcomes is not None:
            self._begun.popleft()
            self._note_pace(len(outcomes), (time.time_ns() - began) / 1e9)
            if tracing.is_enabled():
                self._spans.record(messages_of(batch.send), outcomes, began)
            self._heard_at = time.monotonic()
            with self._news:
                self._finished.append(Finished(batch, outcomes))
                self._news.notify_all()

    def _note_pace(self, events: int, seconds: float) -> None:
        if events >= _QUICK / 4 or seconds > _LONG:
            self.is_quick = events >= _QUICK * seconds

    @cached_property
    def _spans(self) -> SendSpans:
        from pillarbox.tracing.spans import SendSpans

        return SendSpans(self._publisher.capabilities.scheme)
