"""Graceful shutdown on SIGTERM and SIGINT, with a timeout after which the process exits anyway."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from pillarbox.cli.exit_codes import ExitCode
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.signals import StopSignals
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.cli")

_POLL_INTERVAL: Final = 0.1  # seconds


def run_until_signaled(work: Callable[[], object], stop: Callable[[], None], timeout: float) -> None:
    """Run `work` until it returns, and call `stop` on the first SIGTERM or SIGINT.

    The process exits immediately on a second signal, or if `work` is still running `timeout` seconds after the first
    signal. Events that are in flight at such a forced exit are published or handled again later. A forced
    exit can therefore cause duplicates, but does not lose events. An exception from `work` is raised in the caller.

    `work` runs in a separate thread, while the calling thread polls for signals. Calling `stop` from the signal handler
    is not safe: setting a `threading.Event` there can deadlock if the interrupted thread is waiting on it.
    """
    errors: list[BaseException] = []

    def run_work() -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - raised in the calling thread below
            errors.append(error)

    with _record_signals() as signals:
        thread = create_thread(target=run_work, name="pillarbox-work", daemon=True)
        thread.start()
        _supervise_thread(thread, signals, stop, timeout)

    if errors:
        raise errors[0]


@contextmanager
def exit_on_signals() -> Iterator[None]:
    """Raise SystemExit in the block on SIGTERM or SIGINT, so that the block can undo its changes.

    Outside the main thread, where Python does not allow signal handlers, this does nothing.
    """
    stop_signals = StopSignals(lambda number: sys.exit(128 + number))
    if threading.current_thread() is threading.main_thread():
        stop_signals.install()

    try:
        yield
    finally:
        stop_signals.uninstall()


def _supervise_thread(thread: threading.Thread, signals: list[int], stop: Callable[[], None], timeout: float) -> None:
    deadline: float | None = None
    while thread.is_alive():
        if signals and deadline is None:
            name = signal.Signals(signals[0]).name
            log.info("%s: finishing the work in flight, for at most %g s", name, timeout)
            deadline = time.monotonic() + timeout
            stop()

        if len(signals) > 1:
            _force_exit("second signal: exiting immediately", 128 + signals[1])
        if deadline is not None and time.monotonic() >= deadline:
            _force_exit(f"not finished after {timeout:g} s: exiting", ExitCode.FAILED)

        thread.join(_POLL_INTERVAL)


@contextmanager
def _record_signals() -> Iterator[list[int]]:
    """Yield a list to which each SIGTERM and SIGINT is appended.

    The previous handlers are restored only if no signal arrived. Otherwise, SIGTERM and SIGINT are set to `SIG_IGN`,
    so that a late copy of the signal cannot interrupt the shutdown that is in progress. Installing a handler that
    does nothing would not be enough, because Python removes its handlers during interpreter shutdown.
    """
    signals: list[int] = []
    stop_signals = StopSignals(signals.append)
    stop_signals.install()
    try:
        yield signals
    finally:
        stop_signals.uninstall(ignore=bool(signals))


def _force_exit(reason: str, code: int) -> None:
    log.error("%s; events in flight will be published or handled again", reason)
    logging.shutdown()
    # sys.exit() would wait for the threads of broker clients, which may be blocked on the network.
    os._exit(code)
