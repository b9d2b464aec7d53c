"""Run the same work on several outboxes or clients at once, so that a slow one delays no other."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Final, TypeVar

from pillarbox.errors import PillarboxError
from pillarbox.support.process.background_work import create_thread

A = TypeVar("A")
T = TypeVar("T")

MAX_THREADS: Final = 16
"""How many outboxes are used at once. They may be on one server, whose connections are limited."""


def map_concurrently(work: Callable[[A], T], arguments: Mapping[str, A]) -> dict[str, T | PillarboxError]:
    """Call `work` with each argument. Return each call's result or PillarboxError under the argument's name.

    Any other exception is raised after all calls have ended.
    """
    pending = iter(arguments.items())
    lock = threading.Lock()
    outcomes: dict[str, T | PillarboxError] = {}
    unexpected: list[Exception] = []

    def take_next() -> tuple[str, A] | None:
        with lock:
            return next(pending, None)

    def run() -> None:
        for name, argument in iter(take_next, None):
            try:
                outcomes[name] = work(argument)
            except PillarboxError as error:
                outcomes[name] = error
            except Exception as error:  # noqa: BLE001 - raised in the calling thread below
                unexpected.append(error)

    # The threads of a ThreadPoolExecutor would continue after Ctrl-C, because Python waits for them at exit.
    count = min(MAX_THREADS, len(arguments))
    threads = [create_thread(target=run, name="pillarbox-concurrent", daemon=True) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    if unexpected:
        raise unexpected[0]

    return {name: outcomes[name] for name in arguments}


def require_all(outcomes: Mapping[str, T | PillarboxError]) -> dict[str, T]:
    """Return the results of `map_concurrently`, or raise the first of its errors."""
    results = {}
    for name, outcome in outcomes.items():
        if isinstance(outcome, PillarboxError):
            raise outcome
        results[name] = outcome
    return results
