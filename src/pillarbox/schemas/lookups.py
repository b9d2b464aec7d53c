"""Cache the schema registry's answers, and limit how long and how often callers wait for it.

Requests run in a background thread, one lookup at a time. A registry that does not respond therefore delays neither the
relay's other events nor a consumer's other handlers for more than a moment.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Hashable
from typing import Any, Final, TypeVar, cast

from sqlalchemy.util.concurrency import await_only, in_greenlet

from pillarbox.db.outages import OutageTracker
from pillarbox.errors import PillarboxError, SchemaRegistryUnavailableError
from pillarbox.process.background_work import create_thread
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.schemas")

T = TypeVar("T")

MAX_RESULTS: Final = 1_000
ERROR_SECONDS: Final = 1.0
"""How long a failed lookup is not repeated."""
MAX_ERRORS: Final = 20
"""No lookup starts while this many have failed within `ERROR_SECONDS`, so random schema IDs cannot flood a registry."""
WAIT_SECONDS: Final = 2.0
WAIT_SECONDS_IN_OUTAGE: Final = 0.25
ABANDON_SECONDS: Final = 120.0
"""Each request has a timeout, but a server can send a response very slowly. After this time, another lookup starts."""
_ASYNC_CHECK_SECONDS: Final = 0.005


class Lookups:
    """A thread-safe cache of lookups. ``name`` describes the registry in error messages."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._results: dict[Hashable, Any] = {}
        self._errors: dict[Hashable, tuple[PillarboxError, float]] = {}  # Each error and when it expires.
        self._changed = threading.Condition()
        self._busy_until = self._wait_until = 0.0
        self._outage_error: PillarboxError | None = None
        self._outage = OutageTracker(_log, "an event", "the schema registry", time.monotonic)

    def find(self, key: Hashable) -> Any:
        """Return the cached result, or None."""
        return self._results.get(key)

    def get(self, key: Hashable, look_up: Callable[[], T]) -> T:
        """Return the cached result of ``look_up``, which must raise only PillarboxErrors.

        Raises:
            SchemaRegistryUnavailableError: There is no answer yet (PB-190).
            PillarboxError: The error of a recent call of ``look_up``.
        """
        if (cached := self.find(key)) is not None:
            return cast("T", cached)
        with self._changed:
            self._wait_for_lookup(key)
            now = time.monotonic()
            self._errors = {other: failure for other, failure in self._errors.items() if failure[1] > now}
            if not self._has_answer(key) and now >= self._busy_until and len(self._errors) < MAX_ERRORS:
                self._start_lookup(key, look_up)
                self._busy_until = now + ABANDON_SECONDS
                self._wait_until = now + (WAIT_SECONDS_IN_OUTAGE if self._outage_error else WAIT_SECONDS)
                self._wait_for_lookup(key)
            result: T | None = self.find(key)
            if result is not None:
                return result
            error = self._errors[key][0] if key in self._errors else self._outage_error
        if error is None:
            raise SchemaRegistryUnavailableError(f"{self._name} has not answered yet.")
        raise type(error)(error.message, fix=error.fix)  # A shared exception would accumulate tracebacks.

    def _start_lookup(self, key: Hashable, look_up: Callable[[], object]) -> None:
        try:
            create_thread(target=self._run, args=(key, look_up), name="pillarbox-registry", daemon=True).start()
        except RuntimeError as error:  # Callers would blame the event for any other error, and dead-letter it.
            raise SchemaRegistryUnavailableError(
                f"{self._name} was not contacted: {error}.",
                fix="Unless the process is exiting, raise its limit on threads or memory.",
            ) from error

    def _has_answer(self, key: Hashable) -> bool:
        return key in self._results or key in self._errors

    def _wait_for_lookup(self, key: Hashable) -> None:
        """Wait for the running lookup. The caller holds the lock, which is released during the wait."""
        deadline = self._wait_until
        while self._busy_until and not self._has_answer(key) and (timeout := deadline - time.monotonic()) > 0:
            if not in_greenlet():
                self._changed.wait(timeout)
                continue
            self._changed.release()  # The caller is an async consumer, whose event loop must keep running.
            try:
                await_only(asyncio.sleep(_ASYNC_CHECK_SECONDS))
            finally:
                self._changed.acquire()

    def _run(self, key: Hashable, look_up: Callable[[], object]) -> None:
        result, failure = None, None
        try:
            result = look_up()
        except PillarboxError as error:
            failure = error
        with self._changed:
            if failure is not None:
                self._errors[key] = failure, time.monotonic() + ERROR_SECONDS
            else:
                if len(self._results) >= MAX_RESULTS:
                    del self._results[next(iter(self._results))]
                self._results[key] = result
            self._outage_error = failure if isinstance(failure, SchemaRegistryUnavailableError) else None
            if self._outage_error is None:
                self._outage.record_success()
            else:
                self._outage.record_failure(self._outage_error, 0.0)
            self._busy_until = 0.0
            self._changed.notify_all()
