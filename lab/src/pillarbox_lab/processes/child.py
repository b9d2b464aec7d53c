"""A process of the lab from the inside: it does its role's work, and tells the lab of every point that it reaches.

At some points it waits until the lab says how it goes on: that is where it is killed or frozen, where a link is cut, or
where an error is raised. Where nobody is to be waited for, the lab names a point and a signal beforehand.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import count
from queue import SimpleQueue
from typing import Any, Final

from pillarbox import faultpoints
from pillarbox.testing.faults import PointFault, signal_at

Task = Mapping[str, Any]

LOG_BYTES: Final = 2_000_000
"""A log is begun anew beyond this: a thousand deaths must not fill the disk."""

_event: ContextVar[str | None] = ContextVar("event", default=None)


@contextmanager
def about(event_id: str) -> Iterator[None]:
    """Within the block, the points that this thread reaches belong to ``event_id``."""
    before = _event.set(event_id)
    try:
        yield
    finally:
        _event.reset(before)


def now_about(event_id: str) -> None:
    """From here on this thread's points belong to ``event_id``."""
    _event.set(event_id)


class InjectedError(Exception):
    """The error that the lab raises at a point, in place of one that the program could meet there."""


class LabConnection:
    """The conversation with the lab, over a Unix socket. Any thread may use it."""

    def __init__(
        self, path: str, name: str, waits_at: frozenset[str], *, tells: bool, fault: PointFault | None
    ) -> None:
        self._waits_at = waits_at
        self._tells = tells
        self._fault = fault
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.connect(path)
        self._writing = threading.Lock()
        self._numbers = count(1)
        self._waiting: dict[int, SimpleQueue[dict[str, Any]]] = {}
        self._told_to_end = threading.Event()
        self._when_told: Callable[[], None] = lambda: None
        self._say({"name": name, "pid": os.getpid()})
        threading.Thread(target=self._listen, name="lab", daemon=True).start()

    @property
    def goes_on(self) -> bool:
        """False once the lab has asked this process to end in good order."""
        return not self._told_to_end.is_set()

    def when_told(self, end: Callable[[], None]) -> None:
        """Call ``end``, from another thread, when the process is asked to end; at once if it was already."""
        self._when_told = end
        if self._told_to_end.is_set():
            end()

    def reach(self, point: str) -> None:
        """The fault hook: say it, and where the lab wants it, wait for the answer. May raise InjectedError."""
        if self._fault is not None:
            self._fault(point)
        if point in self._waits_at:
            if self.ask(point).get("do") == "fail":
                raise InjectedError(f"the lab's fault at {point}")
        elif self._tells:
            self.tell(point)

    def tell(self, point: str, **more: Any) -> None:
        """Say that ``point`` is reached."""
        self._say({"point": point, "event": _event.get(), "at": time.time(), **more})

    def ask(self, point: str) -> dict[str, Any]:
        """Say that ``point`` is reached, and wait for what the lab answers."""
        number = next(self._numbers)
        answer = self._waiting[number] = SimpleQueue()
        self.tell(point, ticket=number)
        try:
            return answer.get()
        finally:
            del self._waiting[number]

    def _say(self, what: dict[str, Any]) -> None:
        with self._writing:
            self._socket.sendall(json.dumps(what).encode() + b"\n")

    def _listen(self) -> None:
        with self._socket.makefile("rb") as lines:
            for line in lines:
                order = json.loads(line)
                match order["do"]:
                    case "signal":
                        self._fault = signal_at(order["point"], order["signal"])
                    case "end":
                        self._told_to_end.set()
                        self._when_told()
                        for answer in list(self._waiting.values()):
                            answer.put(order)
                    case _:
                        self._waiting[order["ticket"]].put(order)
        os._exit(70)  # the lab is gone


Role = Callable[[Task, LabConnection], None]
"""What a process does, given its task; it ends when the lab says so, or by itself."""


def live(roles: Mapping[str, Role], role: str, task: Task, fork_server: int) -> int:
    """Do the work of ``role`` until it ends or is ended; returns the exit status."""
    if os.fstat(2).st_size > LOG_BYTES:
        os.ftruncate(2, 0)
    logging.basicConfig(level=logging.WARNING, format=f"%(asctime)s {role} %(process)d %(name)s %(message)s")
    threading.Thread(target=_end_with, args=(fork_server,), name="fork server", daemon=True).start()
    fault = signal_at(task["kill_at"][0], signal.SIGKILL, task["kill_at"][1]) if task["kill_at"] else None
    lab = LabConnection(task["lab"], task["name"], frozenset(task["waits_at"]), tells=task["tells"], fault=fault)
    faultpoints.attach(lab.reach)
    try:
        roles[role](task, lab)
    except BaseException as error:  # noqa: BLE001 - the status says it, the log keeps it
        traceback.print_exc()
        sys.stderr.flush()
        lab.tell("ended", error=f"exception {type(error).__name__}: {error}")
        return 1
    return 0


def _end_with(fork_server: int) -> None:
    """However the process that forked this one has ended: its end of the pipe is closed."""
    os.read(fork_server, 1)
    os._exit(70)
