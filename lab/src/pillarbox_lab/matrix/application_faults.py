"""Injects faults into the application process, one event at a time, and restarts the process when necessary.

A *cell* is one test with one planned fault. Each request stores an *alarm*, a sample row with one event. The process
pauses at a named step (a *point*) while the lab injects the fault. A *link* is a proxy in front of a server.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from typing import Final, assert_never

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.errors import LabError
from pillarbox_lab.links import Link
from pillarbox_lab.matrix.running_cell import RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm
from pillarbox_lab.model import ACTOR_NAMES, Actor, CommitFails, EventId, Fail, Freeze, Kill, LoseResponse
from pillarbox_lab.processes import Process, Reached

RESPONSE_TIMEOUT: Final = 3.0
"""Seconds to wait until the proxy has dropped a response."""

READY_POINT: Final = "application.ready"
"""The point at which the application waits for its next request. If resumed without an alarm, it exits."""


def inject_application_faults(cell: RunningCell, strategy: str) -> None:
    """Send each of the cell's alarms with the planned fault, then start the application once more without faults."""
    fault = cell.plan.fault
    with ExitStack() as open_links:
        link: Link | None = None
        urls: dict[str, str] = {}
        if isinstance(fault, LoseResponse):
            link, url = open_links.enter_context(cell.link_to(fault.server))
            urls = {"shop_url" if fault.server == "database" else "broker_url": url}

        process: Process | None = None
        for scheduled in cell.alarms:
            if process is None:
                process = cell.start_application(strategy, pause_at={fault.point}, **urls)
            has_exited = _send_with_fault(cell, process, scheduled, link)
            if has_exited:
                process = None

        if process is not None:
            stop_application(process)

        # The restart creates a new producer, which makes Kafka abort a transaction that the old one left open.
        stop_application(cell.start_application(strategy))


def send_alarms(cell: RunningCell, strategy: str, alarms: Sequence[ScheduledAlarm]) -> None:
    """Send ``alarms`` through a new application process, without faults."""
    process = cell.start_application(strategy)
    for scheduled in alarms:
        process.resume(process.wait_for(READY_POINT), alarm=asdict(scheduled.alarm))
    stop_application(process)
    if failed := process.count("application.failed"):
        raise LabError(f"{cell.key}: {failed} of {len(alarms)} requests failed although no fault was injected.")


def _send_with_fault(cell: RunningCell, process: Process, scheduled: ScheduledAlarm, link: Link | None) -> bool:
    """Send one alarm and inject the fault. Return True if the process has exited."""
    fault = cell.plan.fault
    event_id = EventId(scheduled.alarm.event_id)
    process.resume(process.wait_for(READY_POINT), alarm=asdict(scheduled.alarm))
    reached = process.run_to(fault.point, READY_POINT)
    if reached is None or reached.point == READY_POINT:
        raise LabError(f"{cell.key}: the request ended without reaching {fault.point}.")

    cell.affected_events.add(event_id)
    time.sleep(scheduled.pause_seconds)
    match fault:
        case Kill():
            cell.timeline.record_process_fault(process, gettext("SIGKILL"), event_id)
            process.kill()
            return True
        case Fail():
            cell.timeline.record_process_fault(process, gettext("an exception is raised"), event_id)
            process.fail(reached)
            return False
        case LoseResponse(_, server):
            assert link is not None
            _drop_response(cell, process, reached, link, server, event_id)
        case CommitFails():
            from pillarbox_lab.clients.kafka import fence_producer

            fence_producer(cell.broker.url, cell.transactional_id)
            cell.timeline.record_fault(
                Actor.BROKER, gettext("another producer takes over the transactional ID"), event_id
            )
            process.resume(reached)
            stop_application(process)
        case Freeze():
            raise LabError("The Freeze fault applies only to relays and consumers.")
        case _:
            assert_never(fault)

    return True  # The fault may have broken a client, so the next alarm gets a new process.


def _drop_response(
    cell: RunningCell, process: Process, reached: Reached, link: Link, server: str, event_id: EventId
) -> None:
    """Drop the server's response and cut the link. Once the request has ended, restore it and stop the process."""
    actor = Actor(server)
    dropped_bytes_before = link.lost
    link.drop_responses()
    cell.timeline.record_fault(
        actor, gettext("start dropping the responses of the {server}", server=ACTOR_NAMES[actor]), event_id
    )
    process.resume(reached)
    # A dropped response does not prove that this request has arrived, because clients also send background requests.
    # Cutting the link too early would lose the request instead of its response.
    cell.wait_or_fail(lambda: _is_stored(cell, actor, event_id), f"the {server} to store {event_id}", interval=0.1)
    if not cell.wait_until(lambda: link.lost > dropped_bytes_before or process.has_exited, RESPONSE_TIMEOUT):
        raise LabError(f"{cell.key}: the {server} sent no response that could be dropped.")

    link.refuse()
    cell.timeline.record_fault(actor, gettext("the link to the {server} is cut", server=ACTOR_NAMES[actor]), event_id)
    # Strategy S3 retries a failed send instead of failing the request, so also stop at the end of its first attempt.
    next_report = process.run_to("application.failed", "s3.failed", "s3.acknowledged", READY_POINT)
    link.heal()
    cell.timeline.record_fault(
        actor, gettext("the link to the {server} is restored", server=ACTOR_NAMES[actor]), event_id
    )
    ready_report = next_report if next_report and next_report.point == READY_POINT else None
    stop_application(process, ready=ready_report)


def _is_stored(cell: RunningCell, server: Actor, event_id: EventId) -> bool:
    """Return whether the database has committed the alarm's row, or the broker its message."""
    if server is Actor.DATABASE:
        return cell.database.facts([event_id], ())[0].business is not None
    return event_id in cell.read_published_ids()


def stop_application(process: Process, ready: Reached | None = None) -> None:
    """Tell the application that there are no more requests, and wait for it to exit.

    ``ready`` is the process's report of `READY_POINT`, if the caller has already read it.

    Raises:
        LabError: The application crashed while it was starting or handling a request.
    """
    process.resume(ready or process.wait_for(READY_POINT), alarm=None)
    process.wait()
