"""The event loop thread that the NATS publisher's session runs on."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import pytest

from pillarbox.brokers.loop_thread import LoopThread


def test_a_loop_is_alive_while_another_thread_is_starting_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a concurrent ``publish`` replaces the session, and ``close`` never ends the first connection."""
    has_ident, resume = threading.Event(), threading.Event()

    def pause() -> None:
        has_ident.set()
        resume.wait()

    def create_slow_thread(**options: Any) -> threading.Thread:
        thread = threading.Thread(**options)
        # CPython calls this method after it has set ``ident``, and before ``is_alive`` becomes true.
        monkeypatch.setattr(thread, "_set_native_id", pause)
        return thread

    monkeypatch.setattr("pillarbox.brokers.loop_thread.create_thread", create_slow_thread)
    loop = LoopThread("starting")
    with ThreadPoolExecutor(2) as pool:
        pool.submit(loop.call_soon, lambda: None)
        has_ident.wait()
        alive = pool.submit(lambda: loop.alive)
        wait([alive], 0.2)
        resume.set()
    loop.stop()
    assert alive.result()
    assert not loop.alive
