"""Handlers under watch: one that takes too long is reported with its stack, and interrupted as well as Python allows.

A thread can be interrupted between two of its bytecodes, and in a statement that its database drops on request. In any
other call into C (a socket without time-out, ``time.sleep``) it goes on until that returns; its transaction stays open
so long, the mark in it keeps other copies of the event out, and the log says again and again that it still runs.
"""

from __future__ import annotations

import ctypes
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol

from sqlalchemy.engine import Connection

from pillarbox.consumer.lifecycle import DrainInterrupted
from pillarbox.errors import HandlerTimeoutError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

AGAIN_SECONDS: Final = 10.0
"""The least time between two reports on one handler."""

_CANCEL_SECONDS: Final = 5.0


class HandlerInterrupted(BaseException):
    """Raised inside a handler that is out of time. Not an Exception, so that ``except Exception`` lets it pass."""


class Interrupt(Protocol):
    """How a running handler is stopped: by an exception in its thread, or by cancelling its task."""

    def fire(self) -> None:
        """Ask for it, from any thread; only while the handler runs, and again if it goes on for long."""
        ...

    def retract(self) -> None:
        """The handler has ended: what was asked for and has not happened yet must not happen any more."""
        ...

    def stack(self) -> str:
        """Where the handler is just now, for the log."""
        ...


class ThreadInterrupt:
    """An exception in this thread; ``cancel`` drops the statement that it may be waiting for."""

    def __init__(self, cancel: Callable[[], None]) -> None:
        self._thread = threading.get_ident()
        self._cancel = cancel

    def fire(self) -> None:
        _set_exception(self._thread, HandlerInterrupted)
        self._cancel()

    def retract(self) -> None:
        _set_exception(self._thread, None)

    def stack(self) -> str:
        frame = sys._current_frames().get(self._thread)
        return "(it has ended)" if frame is None else "".join(traceback.format_stack(frame, limit=40)).rstrip()


class RunningHandler:
    """One call of a handler, from its beginning to its end."""

    def __init__(self, name: str, seconds: float | None, interrupt: Interrupt) -> None:
        self.name = name
        self.due = None if seconds is None else time.monotonic() + seconds
        self.interrupt = interrupt
        self.reported = 0
        self.fired: BaseException | None = None
        self._lock = threading.Lock()
        self._running = True

    def end(self, error: BaseException, *, again: bool = False) -> None:
        """Interrupt the handler if it still runs; the first ``error`` is what the call ends with.

        ``again``: even if that was done before. Python drops an exception that is raised in a finalizer.
        """
        with self._lock:
            if self._running and (again or self.fired is None):
                self.fired = self.fired or error
                self.interrupt.fire()

    def over(self) -> BaseException | None:
        """The handler has ended; returns what it was interrupted for."""
        with self._lock:
            self._running = False
            if self.fired is not None:
                self.interrupt.retract()
        return self.fired


class HandlerWatchdog:
    """Watches the handlers of one consumer. ``seconds`` None: they have all the time there is until a stop.

    ``count`` is called once for each handler that ran out of time.
    """

    def __init__(self, consumer: str, seconds: float | None, count: Callable[[], None]) -> None:
        self._consumer = consumer
        self.seconds = seconds
        self._count = count
        self._calls: dict[int, RunningHandler] = {}
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._main, name=f"pillarbox-metrics-{consumer}", daemon=True)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Watch while this is open."""
        if self.seconds is not None:
            self._thread.start()
        try:
            yield
        finally:
            self._ended.set()

    def run(self, name: str, handler: Callable[[], None], interrupt: Interrupt) -> None:
        """Call ``handler``. Raises HandlerTimeoutError (PB-049) when its time ran out, even if it returned after all."""
        call = RunningHandler(name, self.seconds, interrupt)
        self._calls[id(call)] = call
        fired: BaseException | None = None
        try:
            try:
                handler()
            finally:
                fired = call.over()
        except BaseException as error:
            # Once at most it comes late, in the lines above; then the handler has ended all the same.
            fired = call.over()
            if fired is None or not isinstance(error, Exception | HandlerInterrupted | type(fired)):
                raise
        finally:
            del self._calls[id(call)]
        if fired is not None:
            raise fired

    def interrupt_all(self) -> None:
        """The drain deadline is over."""
        for call in list(self._calls.values()):
            call.end(DrainInterrupted("The drain deadline is over."))

    def _main(self) -> None:
        assert self.seconds is not None
        while not self._ended.wait(min(self.seconds / 10, 1.0)):
            now = time.monotonic()
            for call in list(self._calls.values()):
                if call.due is not None and call.due <= now:
                    self._late(call, now)

    def _late(self, call: RunningHandler, now: float) -> None:
        assert self.seconds is not None
        call.due = now + max(self.seconds, AGAIN_SECONDS)
        first, call.reported = call.reported == 0, call.reported + 1
        says = "is out of time and interrupted" if first else "was interrupted and still runs"
        _log.error("consumer %s: the handler %s %s:\n%s", self._consumer, call.name, says, call.interrupt.stack())
        if first:
            self._count()
        try:
            call.end(
                HandlerTimeoutError(f"The handler {call.name} took longer than {self.seconds:g} s."), again=not first
            )
        except Exception:  # noqa: BLE001 - the watch goes on, whatever a driver says to being cancelled
            _log.exception("consumer %s: interrupting %s failed", self._consumer, call.name)


def _set_exception(thread: int, kind: type[BaseException] | None) -> None:
    """Have a thread raise ``kind`` at its next bytecode; None takes it back."""
    raised = ctypes.py_object(kind) if kind is not None else None
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), raised)


def cancel_statement(connection: Connection) -> None:
    """Ask the server, from another thread, to end the statement that runs on ``connection``; else nothing happens.

    PostgreSQL by a cancel request, SQLite by an interrupt, MySQL by KILL QUERY from a connection of its own. A driver
    that knows no way is left alone. Failing is logged and no error: the server ends the statement some day.
    """
    try:
        driver: Any = connection.connection.driver_connection
        if hasattr(driver, "interrupt"):
            driver.interrupt()
        elif hasattr(driver, "cancel_safe"):
            driver.cancel_safe(timeout=_CANCEL_SECONDS)
        elif hasattr(driver, "cancel"):
            driver.cancel()
        elif hasattr(driver, "thread_id"):
            _kill_query(connection, int(driver.thread_id()))
    except Exception as error:  # noqa: BLE001 - any driver, in any state
        _log.warning("the statement of a handler that is out of time could not be cancelled: %s", error)


def _kill_query(connection: Connection, thread_id: int) -> None:
    pool = connection.engine.pool.recreate()  # the engine's own may have no connection to spare
    try:
        other = pool.connect()
        try:
            other.cursor().execute(f"KILL QUERY {thread_id}")
        finally:
            other.close()
    finally:
        pool.dispose()
