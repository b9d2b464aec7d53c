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
        interval: Seconds between two checks. Raise it if a check is expensive.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"Timed out after {seconds:g} s waiting for {what() if callable(what) else what}")
        time.sleep(interval)
    return result
