"""Wait for another thread from code that runs both in threads and, through SQLAlchemy's greenlets, on event loops."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import Any

from sqlalchemy.util.concurrency import await_only, in_greenlet


def wait_for_future(future: Future[Any], timeout: float | None) -> bool:
    """Wait for at most ``timeout`` seconds, and return whether the future is done. An event loop keeps running."""
    if in_greenlet():
        await_only(_wait_on_loop(future, timeout))
    else:
        wait([future], timeout)
    return future.done()


async def _wait_on_loop(future: Future[Any], timeout: float | None) -> None:
    # asyncio.wrap_future would cancel the future at the timeout, or log its exception as never retrieved.
    loop = asyncio.get_running_loop()
    is_done = asyncio.Event()

    def notify(_future: object) -> None:
        with suppress(RuntimeError):  # The loop was closed after the timeout.
            loop.call_soon_threadsafe(is_done.set)

    future.add_done_callback(notify)
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await is_done.wait()
