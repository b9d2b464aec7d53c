"""Sends the requests of one endpoint in order for each key, without making other destinations wait for it.

A relay's batch contains events for many destinations, and ends when all have an outcome. A batch therefore waits only
for an endpoint that is as fast as a broker. The requests of any other endpoint continue in the background, and are
reported as `Withheld` with ``retry_after``. The relay parks these events and passes them again after that delay.
It then gets the outcomes of the requests that have finished, without a second request.

A request that is likely to fail gets only half of the connections, because it may occupy one until its timeout. Among
those requests, the newest event and the oldest retry take turns. A new event therefore does not wait for all earlier
failures, and a retry does not wait for all later ones.

Everything in this module runs on the publisher's event loop.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from bisect import insort_left
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import cycle
from math import inf
from typing import Final

from pillarbox.brokers.ordering import BlockedKeys, OrderingKey, withheld_behind
from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unknown, Withheld
from pillarbox.brokers.webhooks.health import EndpointHealth
from pillarbox.brokers.webhooks.http import Connection, Endpoint, build_request
from pillarbox.events.message import Message

# How long a batch waits for an endpoint, in seconds.
_SECONDS_PER_RESPONSE: Final = 0.001  # Each response extends the limits below by this much.
_BUSY_SECONDS_PER_RESPONSE: Final = 0.01  # They are extended by up to this much more if the relay itself is too busy.
_FAST_SECONDS: Final = 0.05  # If a batch waits for longer, the endpoint is slow, and later batches do not wait.
_MAX_WAIT_SECONDS: Final = 0.25  # The batch stops waiting.
_MIN_SLOW_SECONDS: Final = 5.0  # After this time, one fast response makes a slow endpoint count as fast again.

_MIN_RETRY_AFTER: Final = 0.2
_MAX_RETRY_AFTER: Final = 2.0

_MAX_REQUESTS: Final = 20_000
_MAX_BYTES: Final = 16 * 1024 * 1024

_QUEUED_SECONDS: Final = 10.0
"""A request is not started if the relay has not passed its message for this long. Another relay may own the partition
by now, or an operator may have discarded the event."""

_FINISHED_SECONDS: Final = 60.0
"""How long an outcome is kept for the relay. If the relay passes the message after that, it is sent again."""

_IN_PROGRESS: Final = "the endpoint has not responded yet"
_QUEUE_FULL: Final = Withheld("not sent: the endpoint has too many unfinished requests", retry_after=1.0)
_EXPIRED: Final = Withheld("not sent: the request was queued for too long", retry_after=_MIN_RETRY_AFTER)


class IdleTimeSelector(selectors.DefaultSelector):
    """Measures how long an event loop waits for the network. That tells a slow endpoint from an overloaded relay."""

    idle_seconds = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if (events := super().select(0)) or timeout == 0:
            return events
        started_at = time.monotonic()
        events = super().select(timeout)
        self.idle_seconds += time.monotonic() - started_at
        return events


@dataclass(slots=True, eq=False)
class _Waiter:
    """A call that waits for a number of requests."""

    unfinished: int = 0
    done: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(slots=True, eq=False)
class _Request:
    message: Message
    key: OrderingKey | None
    created_at: float
    updated_at: float  # When the relay last passed the message, or when the request finished.
    outcome: Outcome | None = None
    waiter: _Waiter | None = None
    rank: float = 0.0  # Sorts the likely failures: first attempts and then retries, each from newest to oldest.


class EndpointQueue:
    """The requests of one endpoint that are queued, in flight, or finished but not yet reported to the relay."""

    def __init__(self, endpoint: Endpoint, selector: IdleTimeSelector) -> None:
        self._endpoint = endpoint
        self._selector = selector
        self._health = EndpointHealth()
        self._unfinished: dict[str, _Request] = {}  # by event ID
        self._finished: dict[str, _Request] = {}  # by event ID, oldest first
        self._unfinished_bytes = 0
        self._ready: deque[_Request] = deque()
        self._likely_failures: deque[_Request] = deque()  # These are ready too, but wait for their share.
        self._pop_methods = cycle([self._likely_failures.popleft, self._likely_failures.pop])
        self._free_share = max(1, endpoint.concurrency // 2)  # How many more of them may be in flight.
        self._unanswered_types: deque[str] = deque(maxlen=100)  # Event types whose latest new event got no response.
        # Has an entry for each key with a ready or in-flight request. The value holds the key's later requests.
        self._successors: dict[OrderingKey, deque[_Request]] = {}
        self._connections = [Connection(endpoint) for _ in range(endpoint.concurrency)]
        self._idle_connections = list(self._connections)
        self._workers: set[asyncio.Task[None]] = set()
        self._responses = 0
        self._slow_since: float | None = None

    async def publish(
        self, messages: Sequence[tuple[Message, OrderingKey | None]], timeout: float, *, always_wait: bool
    ) -> list[Outcome]:
        """Queue the messages that are new, wait if the endpoint is fast, and return an outcome for each message."""
        entries = self._admit(messages, time.monotonic())
        self._start_workers()
        if always_wait or self._slow_since is None:
            requests = {entry for entry in entries if isinstance(entry, _Request) and entry.outcome is None}
            await self._wait(requests, timeout, timeout if always_wait else _MAX_WAIT_SECONDS)
        now = time.monotonic()
        return [self._take_outcome(entry, now) if isinstance(entry, _Request) else entry for entry in entries]

    async def close(self) -> None:
        """Abandon the unfinished requests. Their events are still in the outbox."""
        for worker in self._workers:
            worker.cancel()
        await asyncio.gather(*(connection.close() for connection in self._connections))

    def _admit(self, messages: Sequence[tuple[Message, OrderingKey | None]], now: float) -> list[_Request | Outcome]:
        """Return the existing or new request for each message, or the reason why the message is not sent."""
        while self._finished and now - (oldest := next(iter(self._finished.values()))).updated_at > _FINISHED_SECONDS:
            del self._finished[oldest.message.event_id]
        entries: list[_Request | Outcome] = []
        blocked = BlockedKeys()
        for message, key in messages:
            entry = blocked.get(key) or self._finished.get(message.event_id) or self._enqueue(message, key, now)
            outcome = entry.outcome if isinstance(entry, _Request) else entry
            if outcome is not None and not isinstance(outcome, Confirmed):
                blocked.block(key, message)
            entries.append(entry)
        return entries

    def _enqueue(self, message: Message, key: OrderingKey | None, now: float) -> _Request | Outcome:
        if (request := self._unfinished.get(message.event_id)) is not None:
            request.updated_at = now
            return request
        if self._health.outage is not None and now < self._health.paused_until:
            return self._health.outage
        if len(self._unfinished) >= _MAX_REQUESTS or self._unfinished_bytes >= _MAX_BYTES:
            return _QUEUE_FULL
        request = self._unfinished[message.event_id] = _Request(message, key, now, now)
        self._unfinished_bytes += len(message.payload)
        if key is not None and key in self._successors:
            self._successors[key].append(request)
        else:
            self._ready.append(request)
            if key is not None:
                self._successors[key] = deque()
        return request

    async def _wait(self, requests: set[_Request], timeout: float, max_wait: float) -> None:
        waiter, started_at = _Waiter(len(requests)), time.monotonic()
        earlier_responses, earlier_idle_seconds = self._responses, self._selector.idle_seconds

        def seconds_behind() -> float:
            responses, elapsed = self._responses - earlier_responses, time.monotonic() - started_at
            idle = self._selector.idle_seconds - earlier_idle_seconds
            return max(idle, elapsed - responses * _BUSY_SECONDS_PER_RESPONSE) - responses * _SECONDS_PER_RESPONSE

        for request in requests:
            request.waiter = waiter
        deadline = started_at + timeout
        while waiter.unfinished and (seconds := min(max_wait - seconds_behind(), deadline - time.monotonic())) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await waiter.done.wait()
        for request in requests:
            request.waiter = None
        if seconds_behind() > _FAST_SECONDS:
            self._slow_since = time.monotonic()

    def _take_outcome(self, request: _Request, now: float) -> Outcome:
        if request.outcome is not None:
            self._finished.pop(request.message.event_id, None)
            return request.outcome
        # During an outage, keep reporting it. Otherwise `status` would show no problem while a request is timing out.
        delay = min(max((now - request.created_at) / 2, _MIN_RETRY_AFTER), _MAX_RETRY_AFTER)
        return self._health.outage or Withheld(_IN_PROGRESS, retry_after=delay)

    # Sending

    def _start_workers(self) -> None:
        for _ in range(min(len(self._ready), len(self._idle_connections))):
            worker = asyncio.create_task(self._send_ready_requests(self._idle_connections.pop()))
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)

    async def _send_ready_requests(self, connection: Connection) -> None:
        while self._ready or (self._likely_failures and self._free_share):
            uses_share = bool(self._likely_failures and self._free_share)
            request = next(self._pop_methods)() if uses_share else self._ready.popleft()
            is_retry, event_type = self._health.has_failed(request.message.event_id), request.message.event_type
            if not uses_share and (is_retry or event_type in self._unanswered_types):
                request.rank = inf if is_retry else -request.message.occurred_at.timestamp()
                insort_left(self._likely_failures, request, key=lambda queued: queued.rank)
                continue
            if request.waiter is None and time.monotonic() - request.updated_at > _QUEUED_SECONDS:
                self._finish(request, _EXPIRED)
                continue
            self._free_share -= uses_share
            outcome = await self._send(connection, request.message)
            self._free_share += uses_share
            if not is_retry:
                self._track_unanswered_type(event_type, outcome)
            self._finish(request, outcome)
            # Keep the outcome for the relay, but not the payload.
            request.message, request.updated_at = request.message._replace(payload=b""), time.monotonic()
            self._finished[request.message.event_id] = request
            while self._health.outage is not None and (waiting := self._ready or self._likely_failures):
                self._finish(waiting.popleft(), self._health.outage)
        self._idle_connections.append(connection)

    def _track_unanswered_type(self, event_type: str, outcome: Outcome) -> None:
        if event_type in self._unanswered_types:
            self._unanswered_types.remove(event_type)
        if isinstance(outcome, Unknown):
            self._unanswered_types.append(event_type)

    async def _send(self, connection: Connection, message: Message) -> Outcome:
        started_at = time.monotonic()
        try:
            result = await connection.post(*build_request(self._endpoint, message, time.time()))
        except Exception as error:  # noqa: BLE001 - An invalid row must not end the worker and block its key forever.
            connection.abort()
            return Rejected(f"the request could not be sent: {type(error).__name__}", permanent=False)
        now = time.monotonic()
        self._responses += 1
        if self._slow_since and now - started_at < _FAST_SECONDS and now - self._slow_since > _MIN_SLOW_SECONDS:
            self._slow_since = None
        return self._health.record(message.event_id, result, monotonic=now, unix_time=time.time())

    def _finish(self, request: _Request, outcome: Outcome) -> None:
        """Set the outcome of a key's first request. Make the key's next request ready, or withhold all later ones."""
        self._set_outcome(request, outcome)
        if request.key is None:
            return
        if isinstance(outcome, Confirmed) and self._successors[request.key]:
            self._ready.append(self._successors[request.key].popleft())
            return
        for successor in self._successors.pop(request.key):
            self._set_outcome(successor, withheld_behind(request.message))

    def _set_outcome(self, request: _Request, outcome: Outcome) -> None:
        request.outcome = outcome
        del self._unfinished[request.message.event_id]
        self._unfinished_bytes -= len(request.message.payload)
        if (waiter := request.waiter) is not None:
            waiter.unfinished -= 1
            if not waiter.unfinished:
                waiter.done.set()
