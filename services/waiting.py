"""Waiting for a condition, so that no test has to sleep for a fixed time."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until(
    condition: Callable[[], T],
    seconds: float = 60.0,
    what: str | Callable[[], str] = "the condition",
    *,
    interval: float = 0.01,
) -> T:
    """Call ``condition`` until it returns a true value, and return that value.

    Args:
        condition: The check to repeat. An exception from it fails the test immediately.
        seconds: The timeout. It only ends a test that has failed, so it should be generous.
        what: What the test waits for, or a function that describes the state after a timeout.
        interval: The shortest pause between two checks, in seconds. The pause is longer after a slow check, so that
            queries do not take the CPU from the processes that the test waits for.
    """
    __tracebackhide__ = True
    started_at = time.monotonic()
    while True:
        checked_at = time.monotonic()
        if result := condition():
            return result
        # Only a check that began after the deadline counts, because this process may have stalled during the check.
        if checked_at > started_at + seconds:
            raise AssertionError(f"Timed out after {seconds:g} s waiting for {what() if callable(what) else what}")

        now = time.monotonic()
        time.sleep(max(interval, min(4 * (now - checked_at), (now - started_at) / 10, 0.5)))
