"""Inject faults at fault points: raise an error, stall a thread, or kill the process.

A fault point is a named place in the code. Pillarbox's own points are in ``FAULT_POINTS``, and ``reach("shop.paid")``
defines a point in your code. A fault triggers once, in whichever thread reaches the point. If a ``with`` block ends
before its fault has triggered, FaultPointNotReachedError is raised, so that the test cannot pass by accident.

This module can also run an unmodified Python program with a fault:

    python -m pillarbox.testing.faults --kill-at relay.after-confirm -m pillarbox relay --database … --broker …
    python -m pillarbox.testing.faults --stop-at outbox.after-commit:3 shop.py

``--kill-at`` sends SIGKILL. ``--stop-at`` sends SIGSTOP, and the parent process resumes the program with SIGCONT.
``:3`` triggers the fault the third time that the point is reached.
"""

from __future__ import annotations

import os
import runpy
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from pillarbox.errors import FaultPointNotReachedError
from pillarbox.support import faultpoints

SIGKILL: Final = 9
"""A plain number, because Windows does not have ``signal.SIGKILL``. Sending 9 still ends the process there."""

_MAX_STALL = 60.0  # Seconds after which a stalled thread resumes by itself, so that a test cannot hang.


class PointFault:
    """A hook for `faultpoints.attach` that runs an action once, after a point is reached `times` times."""

    def __init__(self, point: str, action: Callable[[], object], times: int = 1) -> None:
        self.point = point
        self._action = action
        self._remaining = times
        self._lock = threading.Lock()
        self._reached = threading.Event()

    @property
    def reached(self) -> bool:
        """True if the fault has been triggered."""
        return self._reached.is_set()

    def wait(self, seconds: float = 10.0) -> None:
        """Wait until the fault is triggered, or raise FaultPointNotReachedError (PB-111) after ``seconds``."""
        if not self._reached.wait(seconds):
            raise FaultPointNotReachedError(f"{self.point} was not reached within {seconds:g} s.")

    def __call__(self, name: str) -> None:
        if name != self.point:
            return

        with self._lock:
            self._remaining -= 1
            triggered = self._remaining == 0

        if triggered:
            self._reached.set()
            self._action()


def signal_at(point: str, signal_number: int, times: int = 1) -> PointFault:
    """Return a fault that sends a signal to this process.

    The thread that reaches the point sends the signal, so the timing is exact.
    """
    return PointFault(point, lambda: os.kill(os.getpid(), signal_number), times)


class StalledThread(PointFault):
    """A fault that stalls the thread at the point until `resume` is called or the ``with`` block ends."""

    def __init__(self, point: str, times: int = 1) -> None:
        self._resumed = threading.Event()
        super().__init__(point, lambda: self._resumed.wait(_MAX_STALL), times)

    def resume(self) -> None:
        """Let the stalled thread continue."""
        self._resumed.set()


@contextmanager
def fail_at(point: str, error: BaseException | type[BaseException], *, times: int = 1) -> Iterator[PointFault]:
    """Raise an error at a fault point while the block runs.

    Args:
        point: The name of the fault point.
        error: The exception, or exception class, to raise.
        times: Trigger the fault when the point is reached for the n-th time. Defaults to 1.

    Yields:
        The fault. Its ``reached`` attribute is True once it has triggered, and ``wait(seconds)`` waits for that.

    Raises:
        FaultPointNotReachedError: The block ended before the fault was triggered (PB-111).

    Example:
        >>> from pillarbox.testing import fail_at, reach
        >>> with fail_at("shop.paid", ConnectionError("reset")) as fault:
        ...     try:
        ...         reach("shop.paid")
        ...     except ConnectionError as error:
        ...         print(error, fault.reached)
        reset True
    """

    def fail() -> None:
        raise error

    with _inject(PointFault(point, fail, times)) as fault:
        yield fault


@contextmanager
def stall_at(point: str, *, times: int = 1) -> Iterator[StalledThread]:
    """Block the thread that reaches a fault point, until ``resume()`` is called, the block ends or 60 s have passed.

    Args:
        point: The name of the fault point.
        times: Trigger the fault when the point is reached for the n-th time. Defaults to 1.

    Yields:
        The fault. ``wait(seconds)`` waits until a thread is stalled, and ``resume()`` lets it continue.

    Raises:
        FaultPointNotReachedError: The block ended before the fault was triggered (PB-111).

    Example:
        >>> from pillarbox.testing import reach, stall_at
        >>> with stall_at("shop.paid") as stalled:
        ...     threading.Thread(target=reach, args=["shop.paid"]).start()
        ...     stalled.wait()  # Inspect the database here, while the thread is stalled.
        ...     stalled.resume()
    """
    stalled = StalledThread(point, times)
    with _inject(stalled):
        try:
            yield stalled
        finally:
            stalled.resume()


@contextmanager
def _inject(fault: PointFault) -> Iterator[PointFault]:
    def hook(name: str) -> None:
        if previous_hook is not None:
            previous_hook(name)
        fault(name)

    previous_hook = faultpoints.attach(hook)
    try:
        yield fault
    finally:
        faultpoints.attach(previous_hook)

    if not fault.reached:
        raise FaultPointNotReachedError(
            f"The fault point {fault.point} was never reached, so the fault was not injected."
        )


_USAGE: Final = (
    "usage: python -m pillarbox.testing.faults (--kill-at|--stop-at) POINT[:TIMES] (-m MODULE | FILE) [ARGUMENT …]"
)


def main(arguments: list[str]) -> None:
    """Attach the fault, then run the program in this process."""
    required_count = 4 if arguments[2:3] == ["-m"] else 3
    if len(arguments) < required_count or arguments[0] not in ("--kill-at", "--stop-at"):
        sys.exit(_USAGE)

    option, point_and_times, *program = arguments
    point, _, times = point_and_times.partition(":")
    _check_point_name(point)

    signal_number = SIGKILL if option == "--kill-at" else getattr(signal, "SIGSTOP", None)
    if signal_number is None:
        sys.exit("--stop-at needs SIGSTOP, which Windows does not have. Use --kill-at, or run the test in WSL.")

    faultpoints.attach(signal_at(point, signal_number, int(times or 1)))

    if program[0] == "-m":
        sys.argv = program[1:]
        runpy.run_module(program[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = program
        runpy.run_path(program[0], run_name="__main__")


def _check_point_name(point: str) -> None:
    """Reject a misspelled Pillarbox fault point, because the fault would never trigger. Allow all other names."""
    components = {name.partition(".")[0] for name in faultpoints.FAULT_POINTS}
    if point.partition(".")[0] in components and point not in faultpoints.FAULT_POINTS:
        sys.exit(f"There is no point {point!r}. Pillarbox's points are {', '.join(faultpoints.FAULT_POINTS)}.")


if __name__ == "__main__":
    main(sys.argv[1:])
