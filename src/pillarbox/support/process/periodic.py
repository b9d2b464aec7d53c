"""Threads that repeat a task. An unexpected exception ends one round of the task, and never the thread.

Stopping the process would interrupt running handlers for an error that may not recur. If a guarantee depends on a
thread that keeps failing, the consumer is not ready. Pruning, crash detection and notifications only log.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from pillarbox.support.process.background_work import create_thread
from pillarbox.support.text.logs import LogRateLimiter, get_logger

_log = get_logger("pillarbox.threads")

FAILURES_UNTIL_NOT_READY: Final = 3


class ThreadErrors:
    """Logs the unexpected exceptions of one thread, each class at most once a minute.

    Attributes:
        problem: A description for readiness checks while the thread keeps failing. Otherwise an empty string.
    """

    def __init__(self) -> None:
        self.problem = ""
        self._failures = 0
        self._limiter = LogRateLimiter()

    @contextmanager
    def catching(self) -> Iterator[None]:
        """Surround one round of the thread's task."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - nothing would notice that the thread has ended
            self._record(error)
        else:
            self._failures = 0
            self.problem = ""

    def _record(self, error: Exception) -> None:
        name = threading.current_thread().name
        error_class = type(error).__name__
        if self._limiter.allow(error_class, time.monotonic()) is not None:
            _log.error("the thread %s has failed, and will try again", name, exc_info=error)

        self._failures += 1
        if self._failures >= FAILURES_UNTIL_NOT_READY:
            self.problem = f"the thread {name} keeps failing with {error_class}; see the log"


@contextmanager
def repeating(
    task: Callable[[threading.Event], object],
    *,
    name: str,
    interval: float,
    first_delay: float | None = None,
    stop_timeout: float = 0.0,
    errors: ThreadErrors | None = None,
) -> Iterator[None]:
    """Call a task in a new thread, again and again, until the block ends.

    Args:
        task: Receives an event that is set when the block ends.
        name: The thread's name.
        interval: The seconds between two calls.
        first_delay: The seconds before the first call. Defaults to ``interval``.
        stop_timeout: For how many seconds the end of the block waits for a call that is in progress.
        errors: Pass this if a guarantee depends on the task, and report its ``problem`` in the readiness check.
    """
    stopping = threading.Event()
    thread_errors = errors or ThreadErrors()

    def run() -> None:
        delay = interval if first_delay is None else first_delay
        while not stopping.wait(delay):
            delay = interval
            with thread_errors.catching():
                task(stopping)

    thread = create_thread(target=run, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join(stop_timeout)
