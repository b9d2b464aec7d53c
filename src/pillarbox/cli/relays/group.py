"""All relays of this process, each on a thread of its own: run until empty or told to stop, and how it went."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.relays.plan import PlannedRelay, RelayTask
from pillarbox.cli.relays.runner import RelayRunner
from pillarbox.cli.signals import run_until_signalled
from pillarbox.logs import get_logger
from pillarbox.telemetry.backlog import BacklogReading
from pillarbox.telemetry.server import ListenAddress, serving
from pillarbox.telemetry.snapshot import Snapshot

log = get_logger("pillarbox.relay")

PATIENCE = 60.0
"""Seconds that a relay waits for a broker that is away, when it was told to end and not when."""


class RelayGroup:
    """Runs the planned relays to their end: what happens to one is nothing to the others. Observed by the endpoints."""

    def __init__(self, planned: Sequence[PlannedRelay]) -> None:
        self.runners = [RelayRunner(one, patient=len(planned) > 1) for one in planned]

    def run(self, *, until_empty: bool, patience: float | None = None) -> None:
        """Until all have ended. Raises the first error of those that are not patient."""
        if len(self.runners) == 1:
            self.runners[0].run(until_empty=until_empty, patience=patience)
            return
        failures: list[BaseException] = []

        def guarded(runner: RelayRunner) -> None:
            try:
                runner.run(until_empty=until_empty, patience=patience)
            except BaseException as error:  # noqa: BLE001 - raised again below
                failures.append(error)

        threads = [
            threading.Thread(target=guarded, args=(one,), name=f"relay-{one.planned.outbox}", daemon=True)
            for one in self.runners
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if failures:
            raise failures[0]

    def stop(self) -> None:
        """Ask all for their end."""
        for runner in self.runners:
            runner.stop()

    def snapshots(self) -> Sequence[Snapshot]:
        return [runner.snapshot() for runner in self.runners]

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        return {runner.planned.outbox: runner.backlog.latest(wait=wait) for runner in self.runners}

    def reports(self, *, until_empty: bool) -> list[dict[str, Any]]:
        """What each relay has done; after ``until_empty`` also what is left."""
        found = []
        for runner in self.runners:
            planned, counters = runner.planned, runner.counters()
            said = ", ".join(f"{name} {n}" for name, n in counters.items() if n)
            log.info("relay %s ended: %s", planned.relay_id, said or "nothing to do")
            where = {"outbox": planned.outbox} if len(self.runners) > 1 else {}
            left = {"left": runner.left()} if until_empty else {}
            found.append({"relay": planned.relay_id, **where, **counters, **left})
        return found


class RelaysEnded(NamedTuple):
    """The exit code, and what `--json` prints."""

    code: ExitCode
    report: dict[str, Any]


def run_group(group: RelayGroup, task: RelayTask, http: ListenAddress | None = None) -> RelaysEnded:
    """Blocks. Raises what a relay that is alone raised."""
    with serving(http, group) if http else nullcontext(), _timer(task.timeout, group.stop) as timed_out:
        patience = PATIENCE if task.until_empty and task.timeout is None else None
        work = partial(group.run, until_empty=task.until_empty, patience=patience)
        run_until_signalled(work, group.stop, task.config.relay.stop_deadline)
    relays = group.reports(until_empty=task.until_empty)
    report = relays[0] if len(relays) == 1 else together(relays)
    if not task.until_empty:
        return RelaysEnded(ExitCode.OK, report)
    if timed_out.is_set():
        return RelaysEnded(ExitCode.UNAVAILABLE, report)
    return RelaysEnded(ExitCode.FAILED if report["left"] or report.get("dead") else ExitCode.OK, report)


def together(relays: list[dict[str, Any]]) -> dict[str, Any]:
    """Sums over several relays, and each one's own figures under ``relays``."""
    total: Counter[str] = Counter()
    for one in relays:
        total.update({name: value for name, value in one.items() if isinstance(value, int) and name != "process"})
    return {**total, "relays": relays}


@contextmanager
def _timer(seconds: float | None, stop: Callable[[], None]) -> Iterator[threading.Event]:
    """Call ``stop`` after ``seconds``, if any; the event tells whether it came to that."""
    rang = threading.Event()

    def ring() -> None:
        rang.set()
        stop()

    timer = threading.Timer(seconds or 0.0, ring)
    timer.daemon = True
    if seconds is not None:
        timer.start()
    try:
        yield rang
    finally:
        timer.cancel()
