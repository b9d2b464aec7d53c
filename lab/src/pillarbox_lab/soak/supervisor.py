"""A supervisor that starts, kills, freezes, resumes and restarts the processes of a soak test.

To *freeze* a process is to send it SIGSTOP, and to *thaw* it is to send SIGCONT. A *fault point* is a named step in the
code. The supervisor can ask a process to send itself a signal when it reaches that step.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from pillarbox_lab.processes import Launcher, Process
from pillarbox_lab.processes.child import Task
from pillarbox_lab.signals import SIGKILL, SIGSTOP
from pillarbox_lab.soak.result import TimelineEntry
from pillarbox_lab.soak.schedule import ProcessFault, RoleName

FAULT_POINT_TIMEOUT: Final = 1.0
"""Seconds to wait for a process to reach the fault point. After that, the supervisor sends the signal itself."""

RESTART_DELAY_RANGE: Final = (0.0, 0.4)
"""The minimum and maximum seconds between a kill and the restart. A production supervisor takes at least as long."""

EXIT_RESTART_DELAY: Final = 0.5  # seconds before a process that exited unexpectedly is restarted
STOP_TIMEOUT: Final = 20.0  # seconds that a graceful shutdown may take

TaskFactory = Callable[[RoleName, int, int], Task]
"""Builds a process's task from its role, its index and the number of earlier starts."""


@dataclass(slots=True)
class Slot:
    """One supervised instance of a role, such as ``relay-2``, and its current process."""

    role: RoleName
    index: int
    process: Process | None = None
    starts: int = 0
    start_at: float | None = 0.0  # when to start the process (monotonic clock), or None for never
    thaw_at: float | None = None  # when to resume the process, or None if it is not frozen
    fault: ProcessFault | None = None  # the pending fault
    force_at: float = 0.0  # when to inject the pending fault even if its fault point was not reached
    forced: bool = False  # whether the signal was sent without waiting for the fault point

    @property
    def name(self) -> str:
        return f"{self.role}-{self.index}"

    @property
    def can_take_fault(self) -> bool:
        """Whether the process is running and has no pending fault."""
        return self.process is not None and self.process.pid > 0 and not self.process.has_exited and self.fault is None


class Supervisor:
    """Keeps ``counts`` processes of each role running, and injects faults into them.

    The caller must call `poll` repeatedly, from a single thread. ``record`` is called after each kill, freeze and
    unexpected exit.
    """

    def __init__(
        self,
        launcher: Launcher,
        counts: Mapping[RoleName, int],
        make_task: TaskFactory,
        folder: Path,
        record: Callable[[TimelineEntry], None],
        *,
        seed: int,
    ) -> None:
        self.slots = [Slot(role, index) for role, count in counts.items() for index in range(count)]
        self._launcher = launcher
        self._make_task = make_task
        self._folder = folder
        self._record = record
        self._rng = Random(f"{seed} starts")

    def poll(self, seconds: float) -> None:
        """Sleep for ``seconds``, and then perform the starts, resumptions and faults that are due."""
        time.sleep(seconds)
        now = time.monotonic()
        for slot in self.slots:
            self._update(slot, now)

    def inject(self, fault: ProcessFault) -> bool:
        """Inject a fault into its target, or into another process of that role. Return False if none is available."""
        candidates = [slot for slot in self.slots if slot.role == fault.role]
        target_first = candidates[fault.index :] + candidates[: fault.index]
        available = [slot for slot in target_first if slot.can_take_fault]
        slot = next((slot for slot in available if slot.thaw_at is None), None)
        if slot is None and fault.action == "kill":  # a frozen process can still be killed
            slot = next(iter(available), None)
        if slot is None or slot.process is None:
            return False

        slot.fault = fault
        slot.force_at = time.monotonic()
        slot.forced = False
        if fault.point is None or slot.thaw_at is not None:
            self._signal_now(slot)
        else:
            slot.force_at += FAULT_POINT_TIMEOUT
            slot.process.signal_at(fault.point, _signal_number(fault))

        return True

    def thaw_all(self) -> None:
        """Resume all frozen processes."""
        for slot in self.slots:
            if slot.thaw_at is not None:
                slot.thaw_at = 0.0  # a time in the past, so that poll() resumes the process now
        self.poll(0.0)

    def stop(self, *, kill: bool = False) -> None:
        """Stop all processes without restarting them: gracefully, or with SIGKILL if ``kill`` is true."""
        processes = [slot.process for slot in self.slots if slot.process is not None]
        for process in processes:
            process.thaw()
            if not kill:
                process.request_stop()
        for process in processes:
            process.wait_or_kill(0.0 if kill else STOP_TIMEOUT)

        for slot in self.slots:
            slot.process = slot.start_at = slot.thaw_at = slot.fault = None

    def start(self, roles: Sequence[RoleName]) -> None:
        """Start all processes of these roles."""
        for slot in self.slots:
            if slot.role in roles and slot.process is None:
                slot.start_at = 0.0  # a time in the past, so that poll() starts the process now
        self.poll(0.0)

    def _update(self, slot: Slot, now: float) -> None:
        process = slot.process
        if process is None:
            if slot.start_at is not None and now >= slot.start_at:
                task = self._make_task(slot.role, slot.index, slot.starts)
                log = f"{slot.name}.log"
                slot.process = self._launcher.start(slot.role, task, log=self._folder / log, report_points=False)
                slot.starts += 1
        elif process.exit is not None:
            self._on_exit(slot, process.exit.cause, now)
        elif process.frozen and slot.thaw_at is None:
            self._on_frozen(slot, process, now)
        elif slot.thaw_at is not None and now >= slot.thaw_at:
            slot.thaw_at = None
            process.thaw()
        elif slot.fault is not None and now >= slot.force_at and not slot.forced:
            self._signal_now(slot)

    def _on_frozen(self, slot: Slot, process: Process, now: float) -> None:
        fault = slot.fault
        if fault is None or fault.seconds is None:
            # In an earlier freeze, the process did not reach the fault point in time, so the supervisor sent SIGSTOP.
            # The request to stop at that point stayed active, and the process has now reached it and stopped itself.
            # This second freeze is not part of the schedule, so end it immediately.
            process.thaw()
            return

        self._record(TimelineEntry(time.time(), "freeze", slot.name, _fault_location(slot), fault.seconds))
        slot.fault = None
        slot.thaw_at = now + fault.seconds

    def _on_exit(self, slot: Slot, cause: str, now: float) -> None:
        killed = cause == "signal 9" and slot.fault is not None and slot.fault.action == "kill"
        if killed:
            self._record(TimelineEntry(time.time(), "kill", slot.name, _fault_location(slot)))
        else:
            self._record(TimelineEntry(time.time(), "unexpected exit", slot.name, cause.partition(":")[0]))
        slot.start_at = now + (self._rng.uniform(*RESTART_DELAY_RANGE) if killed else EXIT_RESTART_DELAY)
        slot.process = slot.thaw_at = slot.fault = None

    def _signal_now(self, slot: Slot) -> None:
        assert slot.process is not None
        assert slot.fault is not None
        slot.forced = True
        slot.process.signal(_signal_number(slot.fault))


def _signal_number(fault: ProcessFault) -> int:
    return SIGKILL if fault.action == "kill" else SIGSTOP


def _fault_location(slot: Slot) -> str:
    """Return where the process was when it got the signal: a fault point, "anywhere" or "frozen"."""
    if slot.thaw_at is not None:
        return "frozen"
    point = slot.fault.point if slot.fault is not None else None
    return "anywhere" if point is None or slot.forced else point
