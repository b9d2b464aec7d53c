"""Handle SIGTERM and SIGINT in this process, but not in the processes that it forks."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


class StopSignals:
    """Installs a signal handler for SIGTERM and SIGINT. Only the main thread may use this class.

    A process that an event handler forks must not inherit the signal handler, or it would ignore ``terminate()``.
    Signals are blocked during the fork, so that one that arrives immediately waits until the child has reset them.
    """

    def __init__(self, handler: Callable[[int, FrameType | None], None]) -> None:
        self._handler = handler
        self._previous_handlers: dict[int, Any] = {}
        self._forking_thread = threading.local()

    def install(self) -> None:
        if hasattr(os, "register_at_fork"):  # Windows cannot fork.
            os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._reset_child)
        for number in _STOP_SIGNALS:
            self._previous_handlers[number] = signal.signal(number, self._handler)

    def uninstall(self, *, ignore: bool = False) -> None:
        """Restore the previous signal handlers, or with ``ignore``, ignore both signals from now on."""
        while self._previous_handlers:
            number, previous = self._previous_handlers.popitem()
            signal.signal(number, signal.SIG_IGN if ignore else previous or signal.SIG_DFL)

    def _block(self) -> None:
        if sys.platform != "win32" and self._previous_handlers:  # Fork hooks still run after uninstall().
            self._forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)

    def _unblock(self) -> None:
        if sys.platform != "win32" and (mask := vars(self._forking_thread).pop("mask", None)) is not None:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, set(_STOP_SIGNALS) - mask)

    def _reset_child(self) -> None:
        self.uninstall()
        self._unblock()
