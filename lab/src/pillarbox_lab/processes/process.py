"""Control one child process of the fault lab: read its reports, resume it, signal it and wait for it to exit.

A *point* is a named step in the child's code. The child reports each point that it reaches, and can pause there so that
the lab can inject a fault.
"""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, Protocol

from pillarbox_lab.errors import LabError
from pillarbox_lab.model import EventId, Exit, Model
from pillarbox_lab.signals import SIGCONT, SIGKILL, SIGSTOP

PROCESS_TIMEOUT: Final = 30.0
"""Seconds allowed for a process to start, to reach its next point, or to exit."""

_LATE_CONNECTION_TIMEOUT: Final = 0.5
"""Seconds to wait for reports if a process exits before its connection is accepted. It may never have connected."""


class ChildConnection(Protocol):
    """The lab's end of a `multiprocessing` connection, whose class depends on the platform."""

    def send_bytes(self, data: bytes, /) -> None: ...

    def recv_bytes(self) -> bytes: ...

    def close(self) -> None: ...


class Reached(Model, frozen=True):
    """A report that a process has reached a point.

    If a thread of the process is paused there, `ticket` identifies that pause. The lab sends the ticket back to resume
    the thread.
    """

    at: float
    point: str
    event_id: EventId | None
    ticket: int | None


class Process:
    """A child process. `next_report` returns its reports in order, and ``exit`` is set after the last one arrives.

    ``check`` is called regularly while the lab waits for the process. It can raise an exception to stop waiting.
    """

    def __init__(
        self, role: str, name: str, send_signal: Callable[[int, int], None], check: Callable[[], None] = lambda: None
    ) -> None:
        self.role = role
        self.name = name
        self.pid = 0  # 0 until the process has been forked.
        self.started_at = time.time()
        self.exit: Exit | None = None
        self.frozen = False
        self.reached: list[Reached] = []

        self._signal = send_signal
        self._check = check
        self._changed = threading.Condition()
        self._unread: deque[Reached] = deque()
        self._connection: ChildConnection | None = None
        self._error: str | None = None
        self._exit_info: tuple[str, float] | None = None  # the cause and the Unix time
        self._disconnected = False  # Once the child has disconnected, all its reports have arrived.

    # Reading reports ----------------------------------------------------------------------------------------------

    def next_report(self, timeout: float) -> Reached | None:
        """Return the next report, or None if the process has exited or ``timeout`` seconds pass without one."""
        with self._changed:
            self._changed.wait_for(lambda: self._unread or self.has_exited, timeout)
            return self._unread.popleft() if self._unread else None

    def run_to(self, *points: str, timeout: float = PROCESS_TIMEOUT) -> Reached | None:
        """Run the process until it reports one of ``points``, resuming it at any other point.

        Returns:
            The report, or None if the process has exited.

        Raises:
            LabError: The process did not reach any of the points within ``timeout`` seconds.
        """
        deadline = time.monotonic() + timeout
        while True:
            self._check()
            report = self.next_report(min(0.5, max(0.0, deadline - time.monotonic())))
            if report is None and self.has_exited and not self._unread:
                return None
            if report is None and time.monotonic() > deadline:
                last = self.reached[-1].point if self.reached else "its start"
                raise LabError(
                    f"The {self.role} process {self.pid} did not reach {' or '.join(points)} within {timeout:g} s"
                    f" after {last}."
                )

            if report is not None:
                if report.point in points:
                    return report
                self.resume(report)

    def wait_for(self, point: str, timeout: float = PROCESS_TIMEOUT) -> Reached:
        """Like `run_to` with a single point, but also raise ``LabError`` if the process has exited."""
        if (report := self.run_to(point, timeout=timeout)) is None:
            raise LabError(f"The {self.role} process did not reach {point} before it exited: {self.exit_reason}.")
        return report

    def run_until(self, condition: Callable[[], bool], timeout: float = PROCESS_TIMEOUT) -> None:
        """Resume the process at every point until ``condition`` is true, the process exits, or ``timeout`` passes."""
        deadline = time.monotonic() + timeout
        while not condition() and not self.has_exited and time.monotonic() < deadline:
            self._check()
            if (report := self.next_report(0.05)) is not None:
                self.resume(report)

    def count(self, point: str) -> int:
        """Return how often the process has reached ``point``."""
        return sum(report.point == point for report in list(self.reached))

    @property
    def has_exited(self) -> bool:
        """True once the process has exited and all its reports have arrived."""
        return self.exit is not None

    @property
    def exit_reason(self) -> str:
        """How the process exited, such as ``signal 9``, without a final period."""
        return self.exit.cause.rstrip(".") if self.exit else "still running"

    # Controlling the process --------------------------------------------------------------------------------------

    def resume(self, reached: Reached, **fields: Any) -> None:
        """Resume the process if it is paused at ``reached``. ``fields`` are added to the reply."""
        if reached.ticket is not None:
            self._send({"do": "resume", "ticket": reached.ticket, **fields})

    def fail(self, reached: Reached) -> None:
        """Resume the process by making it raise ``InjectedError``."""
        self._send({"do": "fail", "ticket": reached.ticket})

    def signal(self, signal_number: int) -> None:
        """Send a signal without waiting for its effect."""
        if signal_number == SIGCONT:
            self.frozen = False
        self._signal(self.pid, signal_number)

    def signal_at(self, point: str, signal_number: int) -> None:
        """Make the process send itself a signal the next time it reaches ``point``."""
        self._send({"do": "signal", "point": point, "signal": int(signal_number)})

    def kill(self) -> Exit:
        """Send SIGKILL and wait for the process to exit."""
        with self._changed:
            self._changed.wait_for(lambda: self.pid or self.has_exited, PROCESS_TIMEOUT)
        if self.exit is None:
            self.signal(SIGKILL)
        return self.wait()

    def freeze(self) -> None:
        """Send SIGSTOP and wait for the process to stop."""
        self.signal(SIGSTOP)
        with self._changed:
            if not self._changed.wait_for(lambda: self.frozen or self.has_exited, PROCESS_TIMEOUT):
                raise LabError(f"The {self.role} process {self.pid} could not be stopped.")

    def thaw(self) -> None:
        """Send SIGCONT."""
        self.signal(SIGCONT)

    def request_stop(self) -> None:
        """Ask the process to stop gracefully, without waiting for it."""
        self._send({"do": "stop"})

    def stop(self, timeout: float = PROCESS_TIMEOUT) -> Exit:
        """Ask the process to stop gracefully, and kill it if it still runs after ``timeout`` seconds."""
        self.request_stop()
        return self.wait_or_kill(timeout)

    def wait_or_kill(self, timeout: float = PROCESS_TIMEOUT) -> Exit:
        """Wait for the process to exit, and kill it if it still runs after ``timeout`` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: self.has_exited, timeout)
        return self.exit or self.kill()

    def wait(self, timeout: float = PROCESS_TIMEOUT) -> Exit:
        """Wait for the process to exit, and raise ``LabError`` if it still runs after ``timeout`` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: self.has_exited, timeout)
        if self.exit is None:
            raise LabError(f"The {self.role} process {self.pid} did not exit within {timeout:g} s.")
        return self.exit

    def _send(self, command: Mapping[str, Any]) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._connection is not None or self.has_exited, PROCESS_TIMEOUT)
            if self._connection is not None and not self._disconnected:
                with suppress(OSError):  # The process has just exited; `exit` will hold the reason.
                    self._connection.send_bytes(json.dumps(command).encode())

    # Callbacks for the launcher -----------------------------------------------------------------------------------

    def update(
        self,
        *,
        pid: int = 0,
        connection: ChildConnection | None = None,
        frozen: bool = False,
        disconnected: bool = False,
    ) -> None:
        """Record that the process was forked, has connected, was frozen or has disconnected."""
        with self._changed:
            self.pid = pid or self.pid
            self._connection = connection or self._connection
            self.frozen = frozen or self.frozen
            self._disconnected = disconnected or self._disconnected
            self._update_exit_and_notify()

    def on_report(self, report: Mapping[str, Any]) -> None:
        """Record a report from the process."""
        with self._changed:
            if report["point"] == "ended":  # not a real point: the child reports the exception that ends it
                self._error = report["error"]
            else:
                event_id = EventId(report["event"]) if report["event"] else None
                reached = Reached(report["at"], report["point"], event_id, report.get("ticket"))
                self.reached.append(reached)
                self._unread.append(reached)

            self._changed.notify_all()

    def on_exit(self, cause: str) -> None:
        """Record that the process has exited. Its last reports may not have arrived yet."""
        with self._changed:
            self._exit_info = cause, time.time()
            if self._connection is None:  # It never connected, or its connection has not been accepted yet.
                threading.Timer(_LATE_CONNECTION_TIMEOUT, self.update, kwargs={"disconnected": True}).start()
            self._update_exit_and_notify()

    def _update_exit_and_notify(self) -> None:
        if self._exit_info is not None and self._disconnected and self.exit is None:
            cause, at = self._exit_info
            self.exit = Exit(self.role, self.pid, self._error or cause, at)
        self._changed.notify_all()
