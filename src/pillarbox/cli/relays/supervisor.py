"""`pillarbox relay --processes N`: starts N workers, passes signals on, and starts again what died."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Final

from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.relays.group import RelayGroup, RelaysEnded, together
from pillarbox.cli.relays.plan import RelayTask, planned_relays
from pillarbox.cli.relays.restarts import Restarts
from pillarbox.cli.relays.worker_handle import WorkerHandle
from pillarbox.cli.signals import run_until_signalled
from pillarbox.logs import get_logger
from pillarbox.telemetry.backlog import BacklogReading
from pillarbox.telemetry.server import ListenAddress, serving
from pillarbox.telemetry.snapshot import Snapshot

log = get_logger("pillarbox.cli")

DEATHS: Final = 5
"""A process that dies so often in a row, each time within a minute, is not started again: all end."""

_HOPELESS: Final = frozenset({ExitCode.USAGE, ExitCode.CONFIG, ExitCode.TABLES, ExitCode.REFUSED})
"""What no restart mends."""

_BY_WEIGHT: Final = (
    ExitCode.OK,
    ExitCode.INTERRUPTED,
    ExitCode.FAILED,
    ExitCode.UNAVAILABLE,
    ExitCode.REFUSED,
    ExitCode.TABLES,
    ExitCode.CONFIG,
    ExitCode.USAGE,
)

_LOOK: Final = 0.1  # seconds between looks at the processes
_GRACE: Final = 5.0  # seconds beyond the workers' own deadline


def worst(codes: Sequence[int]) -> ExitCode:
    """The heaviest of several exit codes; a death by signal or an unknown code counts as FAILED.

    >>> worst([0, 4, -9]).name
    'UNAVAILABLE'
    """
    known = [ExitCode(code) if code in list(ExitCode) else ExitCode.FAILED for code in codes]
    return max(known, key=_BY_WEIGHT.index, default=ExitCode.OK)


class Supervisor:
    """The workers, as one thing to run, to stop and to observe."""

    def __init__(
        self,
        task: RelayTask,
        *,
        spawn: Callable[[], subprocess.Popen[bytes]] | None = None,
        restarts: Callable[[], Restarts] = lambda: Restarts(limit=DEATHS),
    ) -> None:
        self._until_empty = task.until_empty
        self._spawn = spawn or _spawn
        # Never run: it knows the outboxes, refuses settings that cannot work, and looks at the backlogs when scraped.
        self._outboxes = RelayGroup(planned_relays(task))
        relay = task.config.relay
        self.workers = [
            WorkerHandle(process, task._replace(process=process).to_json(), relay.lease, restarts())
            for process in range(relay.processes)
        ]
        self._stopping = threading.Event()

    def run(self) -> None:
        """Until every process has ended for good."""
        for worker in self.workers:
            worker.start(self._spawn)
        while any(worker.is_open for worker in self.workers):
            for worker in self.workers:
                code = worker.ended()
                if code is not None:
                    self._after(worker, code)
                worker.start_if_due(self._spawn)
            time.sleep(_LOOK)

    def stop(self) -> None:
        """Ask each for its end, once: a second signal would make it leave at once."""
        if self._stopping.is_set():
            return
        self._stopping.set()
        self.signal(signal.SIGTERM)

    def signal(self, number: int) -> None:
        """Pass it on to those that live."""
        for worker in self.workers:
            worker.close()
            worker.signal(number)

    def code(self) -> ExitCode:
        """The worst of what ended."""
        return worst([worker.code for worker in self.workers])

    def reports(self) -> list[dict[str, Any]]:
        """What the processes said at their end."""
        return [{"process": worker.process, **worker.report} for worker in self.workers if worker.report]

    def snapshots(self) -> Sequence[Snapshot]:
        outboxes = [one.planned.outbox for one in self._outboxes.runners]
        return [snapshot for worker in self.workers for snapshot in worker.snapshots(outboxes)]

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        return self._outboxes.backlogs(wait=wait)

    def _after(self, worker: WorkerHandle, code: int) -> None:
        if self._stopping.is_set() or self._until_empty:
            worker.close()
            return
        hopeless = code in _HOPELESS
        pause = None if hopeless else worker.plan_restart()
        if pause is None:
            why = "no restart would help" if hopeless else "it died too often in a row"
            log.error("relay process %d ended with %d, %s: ending all", worker.process, code, why)
            self.stop()
            return
        log.warning("relay process %d ended with %d, is started again in %g s", worker.process, code, pause)


def run_processes(task: RelayTask, http: ListenAddress | None) -> RelaysEnded:
    """Blocks until all have ended; the code is the worst of theirs."""
    supervisor = Supervisor(task)
    with serving(http, supervisor) if http else nullcontext():
        deadline = task.config.relay.stop_deadline + _GRACE
        run_until_signalled(supervisor.run, supervisor.stop, deadline, leaving=supervisor.signal)
    reports = supervisor.reports()
    # Each process has counted the whole outbox.
    left = {"left": max((one["left"] for one in reports if "left" in one), default=0)} if task.until_empty else {}
    return RelaysEnded(supervisor.code(), together(reports) | left)


def _spawn() -> subprocess.Popen[bytes]:
    """A new interpreter, not a fork: the supervisor may have threads, and broker clients do not survive one."""
    found_here = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}  # the folder of a manage.py, for one
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "pillarbox.cli.relays.worker"],  # -P: no imports from the working directory
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=found_here,
    )
