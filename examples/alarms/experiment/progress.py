"""Measure the progress of each stage and the latency of alarms."""

import math
import time
from typing import NamedTuple

from examples.harness.backlog import waiting

from .system import System, within

ACCEPTED = "coalesce(answer, 'stored') = 'stored'"


class Stage(NamedTuple):
    """The numbers of items that a process has finished and that are waiting for it."""

    done: int
    waiting: int


class Latency(NamedTuple):
    """The time from the measurement on the device to the text at the gateway, in milliseconds."""

    samples: int
    p50: int
    p99: int


def stages(system: System) -> dict[str, Stage]:
    """Return each process's progress.

    Earlier stages are read first. Once the devices are quiet, a result with nothing waiting is therefore final.
    """
    ((reports, unanswered),) = system.simulation_rows("SELECT count(*), count(*) - count(answer) FROM reports")
    ((alarms, raised),) = system.rows("SELECT COUNT(*), COUNT(NULLIF(state, 'recovered')) FROM alarms")
    unsent = waiting(system.engine)
    ((decided, escalated),) = system.rows("SELECT COUNT(*), COUNT(NULLIF(escalated, 0)) FROM decisions")
    counted = system.number("SELECT SUM(times) FROM totals")
    requested = system.number("SELECT COUNT(*) FROM pillarbox_sms_event")
    ((notified, texts),) = system.simulation_rows("SELECT count(*), count(DISTINCT key) FROM notified")

    return {
        "devices": Stage(reports, 0),
        "service": Stage(alarms, unanswered),
        "relay": Stage(max(0, alarms - unsent), unsent),
        "rules": Stage(decided, max(0, raised - decided)),
        "statistics": Stage(counted, max(0, alarms - counted)),
        "notification": Stage(notified, max(0, alarms + escalated - notified)),
        "sms": Stage(texts, max(0, requested - texts)),
    }


def unnotified(system: System) -> int:
    """Count the reports that were not rejected and have not reached the phone."""
    sql = f"SELECT count(*) FROM reports WHERE {ACCEPTED} AND id NOT IN (SELECT id FROM notified)"
    return int(system.simulation_rows(sql)[0][0])


def latency(system: System, since: float = 0, until: float = math.inf) -> Latency:
    """Return the latency of the reports made between two Unix times. A pending report counts with its current age."""
    rows = system.simulation_rows(
        "SELECT 1000 * (coalesce(notified.at, ?) - reports.at) FROM reports LEFT JOIN notified USING (id)"
        f" WHERE {ACCEPTED} AND reports.at BETWEEN ? AND ? ORDER BY 1",
        time.time(),
        since,
        until,
    )
    if not rows:
        return Latency(samples=0, p50=0, p99=0)

    def percentile(share: float) -> int:
        milliseconds: float = rows[math.ceil(share * len(rows)) - 1][0]
        return round(milliseconds)

    return Latency(samples=len(rows), p50=percentile(0.5), p99=percentile(0.99))


def warm_up(system: System, seconds: float = 90) -> None:
    """Send at a low rate until every stage has processed something. Raise TimeoutError otherwise."""

    def idle() -> list[str]:
        readings = system.rows("SELECT 1 FROM readings LIMIT 1")
        names = [name for name, stage in stages(system).items() if not stage.done]
        if not readings:
            names.append("recorder")
        return names

    system.set_controls(alarms=2, readings=20)
    if not within(seconds, lambda: not idle()):
        raise TimeoutError(
            f"{', '.join(idle())} processed nothing within {seconds:g} s. See the logs in {system.folder}"
        )


def drain(system: System, seconds: float = 120) -> bool:
    """Stop new measurements and wait until no alarm is pending. Return False on timeout."""

    def drained() -> bool:
        ((quiet,),) = system.simulation_rows("SELECT quiet FROM counters")
        return bool(quiet) and not any(stage.waiting for stage in stages(system).values())

    system.set_controls(quiet=True)
    return within(seconds, drained)
