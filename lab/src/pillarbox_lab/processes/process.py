"""One process of the lab, seen from outside: what it says, what it is told, how it ends."""

from __future__ import annotations

import json
import signal
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from pillarbox.errors import LabError
from pillarbox_lab.model import EventId, Exit, Model

DEADLINE: Final = 30.0
"""Seconds for a process to start, to reach its next point, or to end."""

_LAST_WORDS: Final = 0.5
"""Seconds in which a process that was gone before its call was answered may still be heard."""


class Reached(Model, frozen=True):
    """A process has reached a point; with a ``ticket`` it waits there until it is answered."""

    at: float
    point: str
    event_id: EventId | None
    ticket: int | None


class Process:
    """One process. Its reports come in order from :meth:`next`; its end is the last of them.

    ``check`` is called while it is waited for, and may raise to give that up.
    """

    def __init__(
        self, role: str, name: str, signal_: Callable[[int, int], None], check: Callable[[], None] = lambda: None
    ) -> None:
        self.role = role
        self.name = name
        self.pid = 0  # not forked yet
        self.began = time.time()
        self.exit: Exit | None = None
        self.frozen = False
        self.reached: list[Reached] = []
        self._signal = signal_
        self._check = check
        self._news = threading.Condition()
        self._fresh: deque[Reached] = deque()
        self._connection: socket.socket | None = None
        self._error: str | None = None
        self._ended: tuple[str, float] | None = None
        self._silent = False  # its connection has ended: everything that it said has been read

    # Asking -------------------------------------------------------------------------------------------------------

    def next(self, timeout: float) -> Reached | None:
        """Its next report; None when it has ended, or when nothing came within ``timeout`` seconds."""
        with self._news:
            self._news.wait_for(lambda: self._fresh or self.is_over, timeout)
            return self._fresh.popleft() if self._fresh else None

    def reach(self, *points: str, timeout: float = DEADLINE) -> Reached | None:
        """Its next report of one of ``points``. Where it waits before, it is let go on. None when it has ended.

        LabError when it does not come there within ``timeout`` seconds.
        """
        end = time.monotonic() + timeout
        while True:
            self._check()
            found = self.next(min(0.5, max(0.0, end - time.monotonic())))
            if found is None and self.is_over and not self._fresh:
                return None
            if found is None and time.monotonic() > end:
                last = self.reached[-1].point if self.reached else "its start"
                raise LabError(
                    f"The {self.role} process {self.pid} did not reach {' or '.join(points)} within {timeout:g} s"
                    f" after {last}."
                )
            if found is not None:
                if found.point in points:
                    return found
                self.go(found)

    def wait_for(self, point: str, timeout: float = DEADLINE) -> Reached:
        """The same for one point; LabError also when it has ended."""
        if (found := self.reach(point, timeout=timeout)) is None:
            raise LabError(f"The {self.role} process did not reach {point}, it has ended: {self.how_it_ended}.")
        return found

    def let_pass(self, condition: Callable[[], bool], seconds: float = DEADLINE) -> None:
        """Let it go on wherever it waits, until ``condition`` holds, it has ended, or the time is over."""
        end = time.monotonic() + seconds
        while not condition() and not self.is_over and time.monotonic() < end:
            self._check()
            if (found := self.next(0.05)) is not None:
                self.go(found)

    def count(self, point: str) -> int:
        """How often it has reached ``point``."""
        return sum(one.point == point for one in list(self.reached))

    @property
    def is_over(self) -> bool:
        """It has ended, and all that it said is known."""
        return self.exit is not None

    @property
    def how_it_ended(self) -> str:
        """For a sentence."""
        return self.exit.cause.rstrip(".") if self.exit else "not yet"

    # Telling ------------------------------------------------------------------------------------------------------

    def go(self, reached: Reached, **more: Any) -> None:
        """Let it go on from a point, if it waits there."""
        if reached.ticket is not None:
            self._tell({"do": "go", "ticket": reached.ticket, **more})

    def fail(self, reached: Reached) -> None:
        """Let it go on with an exception."""
        self._tell({"do": "fail", "ticket": reached.ticket})

    def signal(self, number: int) -> None:
        """Send it a signal, and do not wait for what it does."""
        if number == signal.SIGCONT:
            self.frozen = False
        self._signal(self.pid, number)

    def signal_at(self, point: str, number: int) -> None:
        """It sends itself the signal in the very statement that passes ``point`` next."""
        self._tell({"do": "signal", "point": point, "signal": int(number)})

    def kill(self) -> Exit:
        """SIGKILL; returns when it was waited for."""
        with self._news:
            self._news.wait_for(lambda: self.pid or self.is_over, DEADLINE)
        if self.exit is None:
            self.signal(signal.SIGKILL)
        return self.wait()

    def freeze(self) -> None:
        """SIGSTOP; returns when it stands still."""
        self.signal(signal.SIGSTOP)
        with self._news:
            if not self._news.wait_for(lambda: self.frozen or self.is_over, DEADLINE):
                raise LabError(f"The {self.role} process {self.pid} could not be stopped.")

    def thaw(self) -> None:
        """SIGCONT."""
        self.signal(signal.SIGCONT)

    def ask_to_end(self) -> None:
        """Ask it to end in good order, and do not wait for that."""
        self._tell({"do": "end"})

    def stop(self, timeout: float = DEADLINE) -> Exit:
        """Ask it to end in good order; SIGKILL when it does not within ``timeout`` seconds."""
        self.ask_to_end()
        return self.wait_or_kill(timeout)

    def wait_or_kill(self, timeout: float = DEADLINE) -> Exit:
        """Its end, by SIGKILL when it does not come within ``timeout`` seconds."""
        with self._news:
            self._news.wait_for(lambda: self.is_over, timeout)
        return self.exit or self.kill()

    def wait(self, timeout: float = DEADLINE) -> Exit:
        """Its end; LabError when it does not come."""
        with self._news:
            self._news.wait_for(lambda: self.is_over, timeout)
        if self.exit is None:
            raise LabError(f"The {self.role} process {self.pid} did not end within {timeout:g} s.")
        return self.exit

    def _tell(self, order: Mapping[str, Any]) -> None:
        with self._news:
            self._news.wait_for(lambda: self._connection is not None or self.is_over, DEADLINE)
            connection = self._connection
        if connection is not None:
            try:
                connection.sendall(json.dumps(order).encode() + b"\n")
            except OSError:  # it has just ended: its exit says how
                return

    # What the launcher hears --------------------------------------------------------------------------------------

    def hear(
        self, *, pid: int = 0, connection: socket.socket | None = None, frozen: bool = False, silent: bool = False
    ) -> None:
        """It was forked, has called, stands still; or its connection has ended, and no more will be heard of it."""
        with self._news:
            self.pid = pid or self.pid
            self._connection = connection or self._connection
            self.frozen = frozen or self.frozen
            self._silent = silent or self._silent
            self._settle()

    def said(self, what: Mapping[str, Any]) -> None:
        """A report."""
        with self._news:
            if what["point"] == "ended":
                self._error = what["error"]
            else:
                event_id = EventId(what["event"]) if what["event"] else None
                one = Reached(what["at"], what["point"], event_id, what.get("ticket"))
                self.reached.append(one)
                self._fresh.append(one)
            self._news.notify_all()

    def ended(self, how: str) -> None:
        """It was waited for and is gone. What it said last may still be on its way."""
        with self._news:
            self._ended = how, time.time()
            if self._connection is None:  # it did not call, or its call is not answered yet
                threading.Timer(_LAST_WORDS, self.hear, kwargs={"silent": True}).start()
            self._settle()

    def _settle(self) -> None:
        if self._ended is not None and self._silent and self.exit is None:
            how, at = self._ended
            self.exit = Exit(self.role, self.pid, self._error or how, at)
        self._news.notify_all()
