"""Handle SIGTERM and SIGINT in this process, but not in the processes that it forks."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

_DUPLICATE_SECONDS: Final = 1.0
"""Signals that arrive within this many seconds of the first signal are ignored.

One Ctrl-C can arrive twice: the terminal signals the whole process group, and a parent such as `uv run` forwards it.
"""


class StopSignals:
    """Passes the number of each SIGTERM and SIGINT, except duplicates, to ``handler``. Use it in the main thread.

    A process that an event handler forks must not inherit the signal handler, or it would ignore ``terminate()``.
    Signals are blocked during the fork, so that one that arrives immediately waits until the child has reset them.
    """

    def __init__(self, handler: Callable[[int], None]) -> None:
        self._handler = handler
        self._duplicates_until: float | None = None
        self._previous_handlers: dict[int, Any] = {}
        self._forking_thread = threading.local()

    def install(self) -> None:
        if hasattr(os, "register_at_fork"):  # Windows cannot fork.
            os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._reset_child)
        for number in _STOP_SIGNALS:
            self._previous_handlers[number] = signal.signal(number, self._receive)

    def uninstall(self, *, ignore: bool = False) -> None:
        """Restore the previous signal handlers, or with ``ignore``, ignore both signals from now on."""
        while self._previous_handlers:
            number, previous = self._previous_handlers.popitem()
            if ignore:
                signal.signal(number, signal.SIG_IGN)
            else:
                signal.signal(number, previous or signal.SIG_DFL)

    def wait_for_duplicates(self) -> None:
        """Wait until no copy of the first signal is expected. After `uninstall`, a copy would end the process."""
        if self._duplicates_until is not None:
            time.sleep(max(0.0, self._duplicates_until - time.monotonic()))

    def _receive(self, number: int, _frame: FrameType | None) -> None:
        now = time.monotonic()
        if self._duplicates_until is None:
            self._duplicates_until = now + _DUPLICATE_SECONDS
        elif now < self._duplicates_until:
            return

        self._handler(number)

    def _block(self) -> None:
        if sys.platform != "win32" and self._previous_handlers:  # Fork hooks still run after uninstall().
            self._forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)

    def _unblock(self) -> None:
        if sys.platform == "win32":
            return

        mask = vars(self._forking_thread).pop("mask", None)
        if mask is not None:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, set(_STOP_SIGNALS) - mask)

    def _reset_child(self) -> None:
        self.uninstall()
        self._unblock()
