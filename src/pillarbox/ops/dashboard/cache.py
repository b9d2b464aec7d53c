"""Run queries in background threads and cache their results.

All dashboard users share the cached results, so more users add no load. A slow server does not block a page.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from pillarbox.errors import PillarboxError
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.dashboard")
T = TypeVar("T")

CACHE_SECONDS: Final = 4.5
"""How long a result is reused. This is slightly less than the refresh interval of a page."""
WAIT_SECONDS: Final = 2.0
"""How long a page waits for a query before it is rendered without the result."""
SHORT_WAIT_SECONDS: Final = 0.2
"""A shorter wait, used if a stale result can be shown instead or if the result is optional."""
_STALE_SECONDS: Final = 10.0  # how long an expired result may be shown while it is refreshed
_MAX_ENTRIES: Final = 128


@dataclass(frozen=True, slots=True)
class QueryResult(Generic[T]):
    """A query's value or error. A result that has neither is still pending."""

    value: T | None = None
    error: PillarboxError | str = ""

    @property
    def pending(self) -> bool:
        return self.value is None and not self.error


class CachedQuery(Generic[T]):
    """One query and its latest result. `idle` is set while the query is not running."""

    def __init__(self) -> None:
        self.idle = threading.Event()
        self.idle.set()
        self.fresh_until = float("-inf")
        self._started_at = float("-inf")
        self._usable_until = float("-inf")
        self._result: QueryResult[T] = QueryResult()

    def start(self, read: Callable[[], T], cache_seconds: float) -> None:
        self.idle.clear()
        self._started_at = time.monotonic()
        create_thread(target=self._run, args=(read, cache_seconds), name="pillarbox-dashboard", daemon=True).start()

    def result(self, timeout: float | None = None) -> QueryResult[T]:
        """Wait for the result.

        The timeout is measured from the start of the query. If a server hangs, requests that arrive after the timeout
        therefore do not wait at all.
        """
        had_usable_result = time.monotonic() < self._usable_until
        if timeout is None:
            timeout = WAIT_SECONDS
        if had_usable_result:
            timeout = min(timeout, SHORT_WAIT_SECONDS)

        self.idle.wait(self._started_at + timeout - time.monotonic())

        # Check the time again, because the query may have finished during the wait.
        if had_usable_result or time.monotonic() < self._usable_until:
            return self._result
        return QueryResult()

    def _run(self, read: Callable[[], T], cache_seconds: float) -> None:
        try:
            self._result = QueryResult(read())
        except PillarboxError as error:
            self._result = QueryResult(error=error)
        except Exception as error:
            log.exception("a dashboard query failed")
            self._result = QueryResult(error=f"{type(error).__name__}: see the log of this process.")

        self.fresh_until = time.monotonic() + cache_seconds
        self._usable_until = self.fresh_until + _STALE_SECONDS
        self.idle.set()


class QueryCache:
    """An LRU cache of queries.

    If `max_running` queries are already running, `get` does not start another one. A later `get` can start it.
    """

    def __init__(self, max_running: int) -> None:
        self._max_running = max_running
        self._lock = threading.Lock()
        self._queries: dict[Hashable, CachedQuery[Any]] = {}
        self._running: list[CachedQuery[Any]] = []

    def get(self, key: Hashable, read: Callable[[], T], cache_seconds: float | None = None) -> CachedQuery[T]:
        """Return the query for `key`, and start `read` in the background unless the cached result is fresh."""
        with self._lock:
            query = self._queries.pop(key, CachedQuery())
            self._queries[key] = query  # The key is now at the end (newest).
            if len(self._queries) > _MAX_ENTRIES:
                oldest_key = next(iter(self._queries))
                del self._queries[oldest_key]

            self._running = [running for running in self._running if not running.idle.is_set()]
            needs_refresh = query.idle.is_set() and time.monotonic() > query.fresh_until
            if needs_refresh and len(self._running) < self._max_running:
                if cache_seconds is None:
                    cache_seconds = CACHE_SECONDS
                self._running.append(query)
                query.start(read, cache_seconds)

            return query

    def clear(self) -> None:
        with self._lock:
            self._queries.clear()

    def wait(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the running queries to finish."""
        deadline = time.monotonic() + timeout
        for query in self._running:
            query.idle.wait(deadline - time.monotonic())
