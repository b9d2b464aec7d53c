"""Interrupt handlers that exceed their timeout, and log their stack.

Python can interrupt a thread between two bytecodes, and a database can cancel a running statement. Nothing can end a
blocking system call in a worker's thread, such as ``time.sleep`` or a socket read without a timeout. Until it returns,
the handler's transaction stays open, its inbox record blocks duplicates of the event, and the timeout is logged again.
"""

from __future__ import annotations

import asyncio
import ctypes
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from types import FrameType
from typing import Any, Final, Protocol

from sqlalchemy.engine import Connection
from sqlalchemy.util import await_only

from pillarbox.brokers.greenlets import detect_monkey_patching
from pillarbox.errors import HandlerTimeoutError
from pillarbox.support.process.periodic import ThreadErrors, repeating
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

MIN_REPORT_INTERVAL_SECONDS: Final = 10.0
"""The minimum time between two log entries about the same handler call."""

_CANCEL_TIMEOUT_SECONDS: Final = 5.0
_NO_STACK: Final = "(the handler has finished)"


class HandlerInterrupted(BaseException):
    """Raised inside a handler to stop it. It is not an Exception, so that ``except Exception`` does not catch it."""


class ShutdownInterrupted(BaseException):
    """A handler exceeded the shutdown timeout. Its transaction is rolled back, and the event runs again later.

    Like KeyboardInterrupt, this is not an Exception, so that ``except Exception`` in a handler does not catch it.
    """


class Interrupter(Protocol):
    """Stops one running handler."""

    def interrupt(self) -> None:
        """Interrupt the handler. Any thread may call this, more than once, but only while the handler runs."""
        ...

    def cancel_pending(self) -> None:
        """Withdraw an interrupt that has not been delivered, because the handler has finished."""
        ...

    def format_stack(self) -> str:
        """Return the handler's current stack, for the log."""
        ...


class ThreadInterrupter:
    """Raises an exception in the thread that created this object, and cancels its database statement."""

    def __init__(self, cancel_statement: Callable[[], None]) -> None:
        self._thread_id = threading.get_ident()
        self._cancel_statement = cancel_statement

    def interrupt(self) -> None:
        raise_in_thread(self._thread_id, HandlerInterrupted)
        self._cancel_statement()

    def cancel_pending(self) -> None:
        """Replace a pending interrupt with one that is caught at once. Only the handler's thread calls this.

        Withdrawing the exception would leave a flag set in Python 3.11. The interpreter then loops forever in any
        thread that has a trace function, for example under a debugger.
        """
        with suppress(HandlerInterrupted):
            raise_in_thread(self._thread_id, HandlerInterrupted)

    def format_stack(self) -> str:
        return _format_frames(sys._current_frames().get(self._thread_id))


class GreenletInterrupter:
    """Raises an exception where a worker's greenlet is waiting. Under gevent, each worker's thread is a greenlet."""

    def __init__(self, cancel_statement: Callable[[], None]) -> None:
        import gevent

        self._greenlet = gevent.getcurrent()
        self._run_in_hub = gevent.get_hub().loop.run_callback
        self._cancel_statement = cancel_statement
        self._has_finished = False

    def interrupt(self) -> None:
        self._run_in_hub(self._raise_in_greenlet)
        self._cancel_statement()

    def _raise_in_greenlet(self) -> None:
        if not self._has_finished:
            self._greenlet.throw(HandlerInterrupted)

    def cancel_pending(self) -> None:
        self._has_finished = True

    def format_stack(self) -> str:
        return _format_frames(self._greenlet.gr_frame)


def create_interrupter(cancel_statement: Callable[[], None]) -> Interrupter:
    """Return the interrupter for a synchronous handler that is about to run in the calling thread."""
    if detect_monkey_patching() == "gevent":
        return GreenletInterrupter(cancel_statement)
    return ThreadInterrupter(cancel_statement)


def _format_frames(frame: FrameType | None) -> str:
    if frame is None:
        return _NO_STACK
    return "".join(traceback.format_stack(frame, limit=40)).rstrip()


class TaskInterrupter:
    """Cancels the asyncio task of an async handler."""

    def __init__(self, task: asyncio.Future[Any]) -> None:
        self._task = task
        self._interrupted = False

    def wait(self) -> None:
        """Wait for the task, in SQLAlchemy's greenlet. Raise HandlerInterrupted if ``interrupt()`` cancelled it."""
        try:
            await_only(self._task)
        except asyncio.CancelledError as error:
            if self._interrupted:
                raise HandlerInterrupted from None

            worker_task = asyncio.current_task(self._task.get_loop())
            if worker_task is not None and worker_task.cancelling():
                raise

            # The cancellation came from inside the handler. Fail only this event, and keep the consumer running.
            raise RuntimeError("The handler awaited a task or future that was cancelled.") from error

    def interrupt(self) -> None:
        self._interrupted = True
        self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    def cancel_pending(self) -> None:
        """Do nothing, because cancelling a finished task has no effect."""

    def format_stack(self) -> str:
        frames: list[traceback.FrameSummary] = []
        coroutine = self._task.get_coro() if isinstance(self._task, asyncio.Task) else None
        while coroutine is not None:
            frame = getattr(coroutine, "cr_frame", None)
            if frame is None:
                break
            frames += traceback.extract_stack(frame, limit=1)
            coroutine = getattr(coroutine, "cr_await", None)

        return "".join(traceback.format_list(frames)).rstrip() or _NO_STACK


class _HandlerCall:
    """One call of a handler. The lock ensures that the thread is not interrupted after the call has finished."""

    def __init__(self, name: str, timeout: float | None, interrupter: Interrupter) -> None:
        self.name = name
        self.deadline = None if timeout is None else time.monotonic() + timeout
        self.interrupter = interrupter
        self.timed_out_at: float | None = None
        self._error: BaseException | None = None
        self._lock = threading.Lock()
        self._running = True

    def interrupt(self, error: BaseException, *, force: bool = False) -> None:
        """Interrupt the handler if it is still running. ``finish()`` returns the first ``error`` passed here.

        Python ignores an exception that is raised inside a finalizer, so an interrupt can get lost. With ``force``,
        the handler is interrupted even if it was interrupted before.
        """
        with self._lock:
            if self._running and (force or self._error is None):
                self._error = self._error or error
                self.interrupter.interrupt()

    def finish(self) -> BaseException | None:
        """Mark the call as finished. If it was interrupted, return the error that the call must raise."""
        with self._lock:
            self._running = False
            if self._error is not None:
                self.interrupter.cancel_pending()
        return self._error


class HandlerWatchdog:
    """Enforces the handler timeout and the shutdown timeout of one consumer.

    Args:
        timeout: The handler timeout in seconds. With None, handlers are interrupted only at shutdown.
        on_timeout: Called once for each handler call that exceeds the timeout.

    Attributes:
        errors: The thread's unexpected errors. While they continue, the handler timeout may not apply.
    """

    def __init__(self, consumer: str, timeout: float | None, on_timeout: Callable[[], None]) -> None:
        self.timeout = timeout
        self.started_calls = 0
        self._consumer = consumer
        self._on_timeout = on_timeout
        self._calls: dict[int, _HandlerCall] = {}
        self.errors = ThreadErrors()

    def running(self) -> AbstractContextManager[None]:
        """Run the watchdog's thread until the block ends."""
        timeout = self.timeout
        if timeout is None:
            return nullcontext()

        return repeating(
            lambda _: self._check_deadlines(timeout),
            name=f"pillarbox-handler-timeout-{self._consumer}",
            interval=min(timeout / 10, 1.0),
            errors=self.errors,
        )

    def run(self, name: str, handler: Callable[[], None], interrupter: Interrupter) -> None:
        """Call ``handler``. Raise HandlerTimeoutError (PB-049) if it exceeds the timeout, even if it then returns."""
        call = _HandlerCall(name, self.timeout, interrupter)
        self._calls[id(call)] = call
        self.started_calls += 1
        interruption: BaseException | None = None

        try:
            try:
                handler()
            finally:
                interruption = call.finish()
        except BaseException as error:
            # HandlerInterrupted may have been raised inside the `finally` above, so finish the call again.
            interruption = call.finish()
            if interruption is None or not isinstance(error, Exception | HandlerInterrupted | type(interruption)):
                raise
        finally:
            del self._calls[id(call)]

        if interruption is not None:
            raise interruption

    def seconds_overdue(self) -> float:
        """Return the longest time for which a handler has kept running after its timeout. Any thread may call this."""
        now = time.monotonic()
        calls = list(self._calls.values())
        overdue = [now - call.timed_out_at for call in calls if call.timed_out_at]
        return max(overdue, default=0.0)

    def interrupt_all(self) -> None:
        """Interrupt every running handler, because the shutdown timeout has expired."""
        for call in list(self._calls.values()):
            call.interrupt(ShutdownInterrupted("The shutdown timeout has expired."))

    def _check_deadlines(self, timeout: float) -> None:
        now = time.monotonic()
        for call in list(self._calls.values()):
            if call.deadline is not None and call.deadline <= now:
                self._report_and_interrupt(call, timeout)  # After an exception, the call is still due.
                call.deadline = now + max(timeout, MIN_REPORT_INTERVAL_SECONDS)

    def _report_and_interrupt(self, call: _HandlerCall, timeout: float) -> None:
        already_reported = call.timed_out_at is not None
        status = "was interrupted but is still running" if already_reported else "timed out and is being interrupted"
        stack = call.interrupter.format_stack()
        _log.error("consumer %s: the handler %s %s:\n%s", self._consumer, call.name, status, stack)

        call.timed_out_at = call.timed_out_at or time.monotonic()
        if not already_reported:
            self._on_timeout()

        try:
            error = HandlerTimeoutError(f"The handler {call.name} took longer than {timeout:g} s.")
            call.interrupt(error, force=already_reported)
        except Exception:  # noqa: BLE001 - a driver error during cancellation must not stop the watchdog
            _log.exception("consumer %s: interrupting %s failed", self._consumer, call.name)


def raise_in_thread(thread_id: int, error_class: type[BaseException]) -> None:
    """Make a thread raise an exception at its next bytecode."""
    exception = ctypes.py_object(error_class)
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), exception)


def cancel_statement(connection: Connection) -> None:
    """Cancel the statement that is running on ``connection``, from another thread.

    This uses a cancel request on PostgreSQL, an interrupt on SQLite, and KILL QUERY from a second connection on MySQL.
    A failure is only logged, because the statement will end eventually.
    """
    try:
        driver: Any = connection.connection.driver_connection
        if hasattr(driver, "interrupt"):
            driver.interrupt()
        elif hasattr(driver, "cancel_safe"):
            driver.cancel_safe(timeout=_CANCEL_TIMEOUT_SECONDS)
        elif hasattr(driver, "cancel"):
            driver.cancel()
        elif hasattr(driver, "thread_id"):
            _kill_query(connection, int(driver.thread_id()))
    except Exception as error:  # noqa: BLE001 - the driver and its state are unknown
        _log.warning("could not cancel the statement of a handler that timed out: %s", error)


def _kill_query(connection: Connection, thread_id: int) -> None:
    pool = connection.engine.pool.recreate()  # the engine's pool may be exhausted
    try:
        second_connection = pool.connect()
        try:
            second_connection.cursor().execute(f"KILL QUERY {thread_id}")
        finally:
            second_connection.close()
    finally:
        pool.dispose()
