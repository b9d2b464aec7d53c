"""Faults of applications: one event after the other, the fault at its point, and a fresh start behind it."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from typing import Final, assert_never

from pillarbox.errors import LabError
from pillarbox_lab.links import Link
from pillarbox_lab.matrix.running_cell import RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm
from pillarbox_lab.model import Actor, CommitFails, EventId, Fail, Freeze, Kill, LoseResponse
from pillarbox_lab.processes import Process, Reached

ARRIVES: Final = 3.0
"""Seconds within which the server answers into the cut link: what was sent has then reached it."""

READY: Final = "application.ready"


def break_applications(cell: RunningCell, strategy: str) -> None:
    """Hand out all alarms of the cell, each with its fault. At the end the application runs once unharmed."""
    fault = cell.plan.fault
    with ExitStack() as open_links:
        link: Link | None = None
        urls: dict[str, str] = {}
        if isinstance(fault, LoseResponse):
            link, url = open_links.enter_context(cell.link_to(fault.server))
            urls = {"shop_url" if fault.server == "database" else "broker_url": url}
        process: Process | None = None
        for one in cell.alarms:
            if process is None:
                process = cell.application(strategy, pause_at={fault.point}, **urls)
            if _break(cell, process, one, link):
                process = None
        if process is not None:
            dismiss(process)
        dismiss(cell.application(strategy))  # Kafka's open transaction is aborted by its successor


def serve(cell: RunningCell, strategy: str, alarms: Sequence[ScheduledAlarm]) -> None:
    """Let an application serve these without any fault."""
    process = cell.application(strategy)
    for one in alarms:
        process.resume(process.wait_for(READY), alarm=asdict(one.alarm))
    dismiss(process)
    if failed := process.count("application.failed"):
        raise LabError(f"{cell.key}: {failed} of {len(alarms)} events were not served, though there was no fault.")


def _break(cell: RunningCell, process: Process, one: ScheduledAlarm, link: Link | None) -> bool:
    """One event, with the fault at its point. Returns True when the process is no more."""
    fault, event_id = cell.plan.fault, EventId(one.alarm.event_id)
    process.resume(process.wait_for(READY), alarm=asdict(one.alarm))
    reached = process.reach(fault.point, READY)
    if reached is None or reached.point == READY:
        raise LabError(f"{cell.key}: the request ended without reaching {fault.point}.")
    cell.hit.add(event_id)
    time.sleep(one.pause)
    match fault:
        case Kill():
            cell.timeline.fault(process, "SIGKILL", event_id)
            process.kill()
            return True
        case Fail():
            cell.timeline.fault(process, "an exception is raised", event_id)
            process.fail(reached)
            return False
        case LoseResponse(_, server):
            assert link is not None
            _lose_the_answer(cell, process, reached, link, server)
        case CommitFails():
            from pillarbox_lab.clients.kafka import fence

            fence(cell.broker.url, cell.transactional_id)
            cell.timeline.note(Actor.BROKER, "another producer takes the transactional id", event_id)
            process.resume(reached)
        case Freeze():
            raise LabError("Freeze is a fault of relays and consumers.")
        case _:
            assert_never(fault)
    dismiss(process)  # a client that has met a fault is not used again
    return True


def _lose_the_answer(cell: RunningCell, process: Process, reached: Reached, link: Link, server: str) -> None:
    """The answer is lost, then the link is cut; it is whole again when the program has noticed, either way."""
    lane, event_id = Actor(server), reached.event_id
    before = link.lost
    link.drop_responses()
    cell.timeline.note(lane, f"from here on the answers of the {server} are lost", event_id)
    process.resume(reached)
    if not cell.comes_true(lambda: link.lost > before or process.has_exited, ARRIVES):
        raise LabError(f"{cell.key}: the {server} did not answer, so nothing can have been lost.")
    if cell.broker.name == "rocketmq" and event_id is not None:  # what was lost may be the answer to a check-back
        cell.until(lambda: cell.database.facts([event_id], ())[0].business is not None, "the commit", pause=0.1)
    link.refuse()
    cell.timeline.note(lane, f"the link to the {server} is cut", event_id)
    noticed = process.reach("application.failed", "s3.failed", "s3.acknowledged", READY)
    link.heal()
    cell.timeline.note(lane, f"the link to the {server} is whole again", event_id)
    if noticed is not None and noticed.point == READY:
        process.resume(noticed, alarm=None)


def dismiss(process: Process) -> None:
    """Let it end by itself: there are no more requests."""
    while (ready := process.reach(READY)) is not None:
        process.resume(ready, alarm=None)
