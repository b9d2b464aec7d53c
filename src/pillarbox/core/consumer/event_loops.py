"""All async handlers of a process run on one event loop, so that they can share clients and engines.

In a lifespan, that loop is the application's own. Otherwise it runs on a thread that Pillarbox starts.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Final, TypeVar

from sqlalchemy.util import greenlet_spawn

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.support.process.futures import wait_for_future

T = TypeVar("T")

_threads_by_process_id: Final[dict[int, LoopThread]] = {}


def get_default_loop() -> asyncio.AbstractEventLoop:
    """Return the loop for handlers outside a lifespan.

    It runs until the process exits. The application's clients are bound to it, and outlive a run of a consumer.
    """
    if os.getpid() not in _threads_by_process_id:
        thread = LoopThread("pillarbox-handlers")
        if _threads_by_process_id.setdefault(os.getpid(), thread) is not thread:
            thread.stop()
    return _threads_by_process_id[os.getpid()].get_loop()


def start_on_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], T]) -> Future[T]:
    """Call ``work`` on a loop, in a greenlet in which it can use async connections."""
    return asyncio.run_coroutine_threadsafe(greenlet_spawn(work), loop)


def run_on_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], T], timeout: float | None) -> T:
    """Like `start_on_loop`, but return the result. After ``timeout`` seconds, cancel it and raise TimeoutError."""
    future = start_on_loop(loop, work)
    try:
        wait_for_future(future, timeout)
        return future.result(0)
    finally:
        future.cancel()


def call_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Schedule a call from any thread. Do nothing if the loop is closed, because it then has no tasks to notify."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(function)
