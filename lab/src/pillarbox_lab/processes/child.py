"""The code that runs inside a child process: its role, and its connection to the lab.

A *point*, or *fault point*, is a named step in a program. A child reports each point that it reaches to the lab, the
process that runs the test. At selected points it pauses until the lab replies, so that the lab can kill or freeze it,
cut a network link, or make it raise an exception. Alternatively, the child can send itself a signal, such as SIGKILL,
at a point without waiting for the lab.

A child's *role* is the program that it runs, such as the relay, and its *task* is that program's argument. Each pause
has a number, its *ticket*. The lab's reply repeats the ticket, so that it resumes the right thread.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count
from multiprocessing.connection import Client
from queue import SimpleQueue
from typing import Any, Final

from pillarbox.support import faultpoints
from pillarbox.testing.faults import SIGKILL, PointFault, signal_at

Task = Mapping[str, Any]
"""The JSON-serializable argument of a role, with values such as the URLs of the servers."""

ABNORMAL_EXIT_STATUS: Final = 70
"""The exit status of a child that could not start, or whose parent has exited. This is EX_SOFTWARE in sysexits.h."""

# File descriptors
STDIN = 0
STDOUT = 1
STDERR = 2

MAX_LOG_BYTES: Final = 2_000_000
"""A child empties its log on start if the log exceeds this size, so that many restarts cannot fill the disk."""


class _CurrentEvent(threading.local):
    """The event that a thread is working on.

    A context variable would lose its value before the commit, because a consumer runs each handler in its own context.
    """

    id: str | None = None


_current_event = _CurrentEvent()


@contextmanager
def event_context(event_id: str) -> Iterator[None]:
    """Attribute the points that this thread reaches inside the block to ``event_id``."""
    previous_id = _current_event.id
    _current_event.id = event_id
    try:
        yield
    finally:
        _current_event.id = previous_id


def set_current_event(event_id: str) -> None:
    """Attribute the points that this thread reaches from now on to ``event_id``."""
    _current_event.id = event_id


class InjectedError(Exception):
    """Raised at a point to simulate an error that the program could encounter there."""


class LabConnection:
    """A child's connection to the lab. It is thread-safe."""

    def __init__(
        self, path: str, name: str, pause_at: frozenset[str], *, report_points: bool, fault: PointFault | None
    ) -> None:
        self._pause_at = pause_at
        self._report_points = report_points
        self._fault = fault
        self._connection = Client(path)
        self._write_lock = threading.Lock()
        self._tickets = count(1)
        self._pending_replies: dict[int, SimpleQueue[dict[str, Any]]] = {}
        self._stop_requested = threading.Event()
        self._stop_callback: Callable[[], None] = lambda: None
        self._send({"name": name, "pid": os.getpid()})
        threading.Thread(target=self._read_commands, name="lab", daemon=True).start()

    @property
    def keep_running(self) -> bool:
        """True until the lab asks this process to stop gracefully."""
        return not self._stop_requested.is_set()

    def on_stop_request(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` from another thread on a stop request, or call it now if a request has already arrived."""
        self._stop_callback = callback
        if self._stop_requested.is_set():
            callback()

    def reach(self, point: str) -> None:
        """Report a fault point, and pause there if the lab selected it. `faultpoints.reach` calls this method.

        Raises:
            InjectedError: The lab replied that the process must fail at this point.
        """
        if self._fault is not None:
            self._fault(point)
        if point in self._pause_at:
            if self.pause(point).get("do") == "fail":
                raise InjectedError(f"fault injected by the lab at {point}")
        elif self._report_points:
            self.report(point)

    def report(self, point: str, **fields: Any) -> None:
        """Report that the process has reached ``point``."""
        self._send({"point": point, "event": _current_event.id, "at": time.time(), **fields})

    def pause(self, point: str) -> dict[str, Any]:
        """Report ``point``, wait for the lab's reply and return it."""
        ticket = next(self._tickets)
        replies = self._pending_replies[ticket] = SimpleQueue()
        self.report(point, ticket=ticket)
        try:
            return replies.get()
        finally:
            del self._pending_replies[ticket]

    def _send(self, message: dict[str, Any]) -> None:
        with self._write_lock:
            self._connection.send_bytes(json.dumps(message).encode())

    def _read_commands(self) -> None:
        with suppress(EOFError, ConnectionError):
            while True:
                command = json.loads(self._connection.recv_bytes())
                match command["do"]:
                    case "signal":
                        self._fault = signal_at(command["point"], command["signal"])
                    case "stop":
                        self._stop_requested.set()
                        self._stop_callback()
                        for replies in list(self._pending_replies.values()):  # Resume all paused threads.
                            replies.put(command)
                    case _:
                        self._pending_replies[command["ticket"]].put(command)

        os._exit(ABNORMAL_EXIT_STATUS)  # The lab has exited.


Role = Callable[[Task, LabConnection], None]
"""The main function of a child process. It returns when its task is done or the lab requests a stop."""


def run_role(roles: Mapping[str, Role], command: Mapping[str, Any]) -> int:
    """Run the role that a start command names in this process, and return the exit status."""
    role = command["role"]
    task = command["task"]
    with open(command["log"], "ab") as log:
        if log.tell() > MAX_LOG_BYTES:
            log.truncate(0)
        os.dup2(log.fileno(), STDOUT)
        os.dup2(log.fileno(), STDERR)

    logging.basicConfig(level=logging.WARNING, format=f"%(asctime)s {role} %(process)d %(name)s %(message)s")
    fault = None
    if task["kill_at"]:
        point, nth_time = task["kill_at"]
        fault = signal_at(point, SIGKILL, nth_time)

    lab = LabConnection(
        task["lab"], task["name"], frozenset(task["pause_at"]), report_points=task["report_points"], fault=fault
    )
    faultpoints.attach(lab.reach)
    try:
        roles[role](task, lab)
    except BaseException as error:  # noqa: BLE001 - the error is logged and reported to the lab
        traceback.print_exc()
        sys.stderr.flush()
        lab.report("ended", error=f"exception {type(error).__name__}: {error}")
        return 1

    return 0
