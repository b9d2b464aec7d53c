"""Faults at named points: kill this process there, raise an error there, or hold a thread there.

The points are those of :data:`pillarbox.faultpoints.POINTS`, and your own: ``reach("shop.paid")`` in your code names
one. Each fault hits one passage, the first unless ``times`` says another, in whatever thread makes it. A block that
ends without its point having been reached raises :class:`FaultPointNotReachedError`: a fault that never came proves
nothing.
"""

from __future__ import annotations

import multiprocessing
import os
import runpy
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from pillarbox import faultpoints
from pillarbox.errors import FaultPointNotReachedError, LabError
from pillarbox.faultpoints import reach

SIGKILL: Final = 9
"""By its number: Windows has no name for it, and ends the process all the same."""

_STALLED = 60.0  # seconds after which a held thread goes on by itself: a test must not hang


class PointFault:
    """What is done at one passage of a point, as a hook for :func:`pillarbox.faultpoints.attach`."""

    def __init__(self, point: str, act: Callable[[], object], times: int = 1) -> None:
        self.point = point
        self._act = act
        self._left = times
        self._lock = threading.Lock()
        self._reached = threading.Event()

    @property
    def reached(self) -> bool:
        """Whether the fault has come."""
        return self._reached.is_set()

    def wait(self, seconds: float = 10.0) -> None:
        """Wait until it has come; FaultPointNotReachedError (PB-111) when it does not in time."""
        if not self._reached.wait(seconds):
            raise FaultPointNotReachedError(f"{self.point} was not reached within {seconds:g} s.")

    def __call__(self, name: str) -> None:
        """The point ``name`` is passed."""
        if name != self.point:
            return
        with self._lock:
            self._left -= 1
            hit = self._left == 0
        if hit:
            self._reached.set()
            self._act()


def signal_at(point: str, number: int, times: int = 1) -> PointFault:
    """This process sends itself a signal in the very statement that passes the point: it is hit there, nowhere else."""
    return PointFault(point, lambda: os.kill(os.getpid(), number), times)


class StalledThread(PointFault):
    """A thread is held at the point until :meth:`go`, or the end of the block."""

    def __init__(self, point: str, times: int = 1) -> None:
        self._going = threading.Event()
        super().__init__(point, lambda: self._going.wait(_STALLED), times)

    def go(self) -> None:
        """Let it go on."""
        self._going.set()


@contextmanager
def fail_at(point: str, error: BaseException | type[BaseException], *, times: int = 1) -> Iterator[PointFault]:
    """Within the block, raise ``error`` where ``point`` is reached, as the code around it would.

    >>> from pillarbox.testing.faults import fail_at, reach
    >>> with fail_at("shop.paid", ConnectionError("gone")) as fault:
    ...     try:
    ...         reach("shop.paid")
    ...     except ConnectionError as error:
    ...         print(error, fault.reached)
    gone True
    """

    def fail() -> None:
        raise error

    with _attached(PointFault(point, fail, times)) as fault:
        yield fault


@contextmanager
def stall_at(point: str, *, times: int = 1) -> Iterator[StalledThread]:
    """Within the block, hold the thread that reaches ``point`` until ``go()``; ``wait()`` waits until it is there.

    The thread goes on at the end of the block in any case, and after 60 s.
    """
    stalled = StalledThread(point, times)
    with _attached(stalled):
        try:
            yield stalled
        finally:
            stalled.go()


@contextmanager
def kill_at(point: str, *, times: int = 1) -> Iterator[PointFault]:
    """Within the block, SIGKILL **this process** where ``point`` is reached: nothing is flushed, closed or rolled back.

    For a process of its own (``multiprocessing``, a script); refused with LabError (PB-100) in the process that runs
    pytest. To kill a program without changing it, start it with ``python -m pillarbox.testing.faults``.
    """
    if "pytest" in sys.modules and multiprocessing.parent_process() is None:
        raise LabError(
            "kill_at would kill the test run itself.",
            fix="Use it in a child process, or start the program with python -m pillarbox.testing.faults.",
        )
    with _attached(signal_at(point, SIGKILL, times)) as fault:
        yield fault


@contextmanager
def _attached(fault: PointFault) -> Iterator[PointFault]:
    def hook(name: str) -> None:
        if before is not None:
            before(name)
        fault(name)

    before = faultpoints.attach(hook)
    try:
        yield fault
    finally:
        faultpoints.attach(before)
    if not fault.reached:
        raise FaultPointNotReachedError(f"{fault.point} was never reached, so there was no fault.")


__all__ = ["SIGKILL", "PointFault", "StalledThread", "fail_at", "kill_at", "reach", "signal_at", "stall_at"]


_USAGE: Final = (
    "usage: python -m pillarbox.testing.faults (--kill-at|--stop-at) POINT[:TIMES] (-m MODULE | FILE) [ARGUMENT …]"
)


def main(arguments: list[str]) -> None:
    """Attach the fault and become the program."""
    if len(arguments) < 3 + (arguments[2:3] == ["-m"]) or arguments[0] not in ("--kill-at", "--stop-at"):
        sys.exit(_USAGE)
    point, _, times = arguments[1].partition(":")
    _refuse_misspelt(point)
    number = SIGKILL if arguments[0] == "--kill-at" else signal.SIGSTOP
    faultpoints.attach(signal_at(point, number, int(times or 1)))
    if arguments[2] == "-m":
        sys.argv = arguments[3:]
        runpy.run_module(arguments[3], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments[2:]
        runpy.run_path(arguments[2], run_name="__main__")


def _refuse_misspelt(point: str) -> None:
    # Other programs may have points of any name; those of Pillarbox's own parts are all known, and one that is never
    # reached would let a relay or a consumer run for ever.
    parts = {one.partition(".")[0] for one in faultpoints.POINTS}
    if point.partition(".")[0] in parts and point not in faultpoints.POINTS:
        sys.exit(f"There is no point {point!r}; Pillarbox has {', '.join(faultpoints.POINTS)}.")


if __name__ == "__main__":
    main(sys.argv[1:])
