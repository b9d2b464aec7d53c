"""The processes of a soak: started, killed, frozen, thawed, and started again, as a supervisor would."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from pillarbox_lab.processes import Launcher, Process
from pillarbox_lab.processes.child import Task
from pillarbox_lab.soak.result import Happened
from pillarbox_lab.soak.schedule import HitProcess, RoleName

PATIENCE: Final = 1.0
"""Seconds in which a process has to pass the point where it is to be hit; then it is hit wherever it is."""

START_AGAIN: Final = (0.0, 0.4)
"""Seconds from a death to the next start: a supervisor is not faster."""

AWAY_PAUSE: Final = 0.5  # seconds until a process that ended by itself is started again
STOP_DEADLINE: Final = 20.0  # seconds that a process may take to end when it is asked to

TaskOf = Callable[[RoleName, int, int], Task]
"""What a process is told: by its role, its index, and how often it was started before."""


@dataclass(slots=True)
class Member:
    """One place, and the process that fills it at the moment."""

    role: RoleName
    index: int
    process: Process | None = None
    starts: int = 0
    due: float | None = 0.0  # when it is to be started; None: not at all
    thaw_at: float | None = None
    fault: HitProcess | None = None  # what is about to happen to it
    until: float = 0.0  # when that happens wherever it is
    forced: bool = False  # it did not pass the point by then, and was sent the signal

    @property
    def name(self) -> str:
        return f"{self.role}-{self.index}"

    @property
    def runs(self) -> bool:
        """It runs, and nothing is planned for it."""
        return self.process is not None and self.process.pid > 0 and not self.process.has_exited and self.fault is None


class Members:
    """Keeps ``counts`` processes of each role running. Not thread-safe: call :meth:`tend` again and again.

    ``tell`` is told whatever happened, once it has.
    """

    def __init__(
        self,
        launcher: Launcher,
        counts: Mapping[RoleName, int],
        task_of: TaskOf,
        folder: Path,
        tell: Callable[[Happened], None],
        *,
        seed: int,
    ) -> None:
        self.all = [Member(role, index) for role, count in counts.items() for index in range(count)]
        self._launcher = launcher
        self._task_of = task_of
        self._folder = folder
        self._tell = tell
        self._dice = Random(f"{seed} starts")

    def tend(self, seconds: float) -> None:
        """Wait so long, then do what is due: start, thaw, hit who did not pass its point."""
        time.sleep(seconds)
        now = time.monotonic()
        for member in self.all:
            self._tend(member, now)

    def hit(self, fault: HitProcess) -> bool:
        """Do this to the named process, or to another one of its role; False when none can be hit now."""
        mates = [one for one in self.all if one.role == fault.role]
        running = [one for one in mates[fault.index :] + mates[: fault.index] if one.runs]
        member = next((one for one in running if one.thaw_at is None), None)
        if member is None and fault.what == "kill":  # one that is frozen dies as well
            member = next(iter(running), None)
        if member is None or member.process is None:
            return False
        member.fault, member.until, member.forced = fault, time.monotonic(), False
        if fault.point is None or member.thaw_at is not None:
            self._force(member)
        else:
            member.until += PATIENCE
            member.process.signal_at(fault.point, _number(fault))
        return True

    def thaw_all(self) -> None:
        """Let everybody go on who is frozen."""
        for member in self.all:
            if member.thaw_at is not None:
                member.thaw_at = 0.0
        self.tend(0.0)

    def end(self, *, kill: bool = False) -> None:
        """End all processes for good: in good order within a deadline, or at once by SIGKILL."""
        processes = [one.process for one in self.all if one.process is not None]
        for process in processes:
            process.thaw()
            if not kill:
                process.request_stop()
        for process in processes:
            process.wait_or_kill(0.0 if kill else STOP_DEADLINE)
        for member in self.all:
            member.process = member.due = member.thaw_at = member.fault = None

    def begin(self, roles: Sequence[RoleName]) -> None:
        """Start these roles' processes, all of them."""
        for member in self.all:
            if member.role in roles and member.process is None:
                member.due = 0.0
        self.tend(0.0)

    def _tend(self, member: Member, now: float) -> None:
        process = member.process
        if process is None:
            if member.due is not None and now >= member.due:
                task, log = self._task_of(member.role, member.index, member.starts), f"{member.name}.log"
                member.process = self._launcher.start(member.role, task, log=self._folder / log, report_points=False)
                member.starts += 1
        elif process.exit is not None:
            self._ended(member, process.exit.cause, now)
        elif process.frozen and member.thaw_at is None:
            self._stopped(member, process, now)
        elif member.thaw_at is not None and now >= member.thaw_at:
            member.thaw_at = None
            process.thaw()
        elif member.fault is not None and now >= member.until and not member.forced:
            self._force(member)

    def _stopped(self, member: Member, process: Process, now: float) -> None:
        fault = member.fault
        if (
            fault is None or fault.seconds is None
        ):  # frozen elsewhere before, it passes the point that it was told about
            process.thaw()
            return
        self._tell(Happened(time.time(), "freeze", member.name, _where(member), fault.seconds))
        member.fault, member.thaw_at = None, now + fault.seconds

    def _ended(self, member: Member, how: str, now: float) -> None:
        killed = how == "signal 9" and member.fault is not None and member.fault.what == "kill"
        if killed:
            self._tell(Happened(time.time(), "kill", member.name, _where(member)))
        else:
            self._tell(Happened(time.time(), "ended by itself", member.name, how.partition(":")[0]))
        member.due = now + (self._dice.uniform(*START_AGAIN) if killed else AWAY_PAUSE)
        member.process = member.thaw_at = member.fault = None

    def _force(self, member: Member) -> None:
        assert member.process is not None
        assert member.fault is not None
        member.forced = True
        member.process.signal(_number(member.fault))


def _number(fault: HitProcess) -> int:
    return signal.SIGKILL if fault.what == "kill" else signal.SIGSTOP


def _where(member: Member) -> str:
    if member.thaw_at is not None:
        return "frozen"
    point = member.fault.point if member.fault is not None else None
    return "anywhere" if point is None or member.forced else point
