"""Injects faults into RocketMQ half messages (strategy S7), and waits until the broker has resolved all of them.

A *half message* is hidden from consumers until the application commits it. A *check-back* is the broker's request to
the application to commit or roll back a half message that is still open. A *cell* is one test, an *alarm* is one of its
sample events, and a *point* is a named step at which the application can be paused to inject the fault.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Final

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.errors import LabError
from pillarbox_lab.matrix.application_faults import READY_POINT, inject_application_faults, stop_application
from pillarbox_lab.matrix.running_cell import RECOVERY_TIMEOUT, RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm
from pillarbox_lab.model import Actor, CommitFails, EventId, Freeze, Kill, LoseResponse
from pillarbox_lab.processes import Process
from pillarbox_lab.sandboxes.rocketmq import RocketMQSandbox

_CHECK_BACK_POINT: Final = "s7.asked"


def inject_half_message_faults(cell: RunningCell) -> None:
    """Send all alarms with the planned fault. A healthy application answers check-backs during or after the fault.

    For a crash after the database commit, the lab kills a single process that is handling all alarms. If it killed one
    process per alarm, no process would live long enough to answer check-backs. That case has its own scenario, B5, in
    which the application stays down until the broker stops its check-backs.
    """
    match cell.plan.fault:
        case Kill("s7.database-committed"):
            _kill_application(cell)
            if cell.key.window == "B5":
                _wait_until_resolved(cell)
        case Freeze():
            _freeze_application(cell)
        case CommitFails():
            _cut_link_before_message_commits(cell)
        case _:
            _run_check_back_responder(cell, meanwhile=_inject_per_alarm)
            return

    _run_check_back_responder(cell)


def _inject_per_alarm(cell: RunningCell) -> None:
    if isinstance(cell.plan.fault, LoseResponse) and cell.plan.fault.server == "broker":
        for scheduled in cell.alarms:
            _drop_response(cell, scheduled)
    else:
        inject_application_faults(cell, cell.key.strategy)


def _kill_application(cell: RunningCell) -> None:
    process = _pause_all_requests(cell)
    cell.timeline.record_process_fault(process, gettext("SIGKILL"))
    process.kill()


def _freeze_application(cell: RunningCell) -> None:
    process = _pause_all_requests(cell)
    process.freeze()
    cell.timeline.record_process_fault(process, gettext("SIGSTOP"))
    _run_check_back_responder(cell)
    process.thaw()
    cell.timeline.record_process_fault(process, gettext("SIGCONT"))
    _finish_requests(cell, process)
    process.run_until(lambda: process.has_exited)


def _cut_link_before_message_commits(cell: RunningCell) -> None:
    """Cut the link to the broker after the database commits, so that the half messages cannot be committed."""
    with cell.link_to("broker") as (link, url):
        process = _pause_all_requests(cell, url)
        link.refuse()
        cell.timeline.record_fault(Actor.BROKER, gettext("the link to the broker is cut"))
        _finish_requests(cell, process)
        if process.count("s7.committed"):
            raise _proxy_bypassed_error(cell)

        link.heal()
        process.run_until(lambda: process.has_exited)


def _drop_response(cell: RunningCell, scheduled: ScheduledAlarm) -> None:
    """Break the connection after the broker has stored the half message, so that the client retries the send."""
    event_id = EventId(scheduled.alarm.event_id)
    point = cell.plan.fault.point
    with cell.link_to("broker") as (link, url):
        process = cell.start_application(cell.key.strategy, pause_at={point}, broker_url=url)
        process.resume(process.wait_for(READY_POINT), alarm=asdict(scheduled.alarm))
        reached = process.wait_for(point)
        link.drop_responses()
        cell.affected_events.add(event_id)
        cell.timeline.record_fault(Actor.BROKER, gettext("start dropping the responses of the broker"), event_id)
        process.resume(reached)
        cell.wait_or_fail(
            lambda: event_id in {half.properties["id"] for half in _rocketmq_sandbox(cell).half_messages()},
            "the half message",
        )
        # `link.lost` counts the dropped bytes. Reaching s7.inserted would mean that the client got its response.
        if not cell.wait_until(lambda: link.lost > 0, RECOVERY_TIMEOUT) or process.count("s7.inserted"):
            raise _proxy_bypassed_error(cell)

        link.heal()
        cell.timeline.record_fault(Actor.BROKER, gettext("the link to the broker is restored"), event_id)
        stop_application(process)


def _pause_all_requests(cell: RunningCell, broker_url: str | None = None) -> Process:
    """Start an application with one request per alarm, and wait until all requests are paused at the fault point.

    The application also pauses before it answers a check-back.
    """
    point = cell.plan.fault.point
    process = cell.start_application(cell.key.strategy, pause_at={point, _CHECK_BACK_POINT}, broker_url=broker_url)
    process.resume(
        process.wait_for(READY_POINT), concurrent_alarms=[asdict(scheduled.alarm) for scheduled in cell.alarms]
    )
    cell.wait_or_fail(lambda: process.count(point) == len(cell.alarms), f"all requests to reach {point}")
    cell.affected_events.update(EventId(scheduled.alarm.event_id) for scheduled in cell.alarms)
    return process


def _finish_requests(cell: RunningCell, process: Process) -> None:
    """Run the process until each of its requests has succeeded or failed."""

    def all_finished() -> bool:
        return process.count("s7.committed") + process.count("application.failed") == len(cell.alarms)

    process.run_until(all_finished)
    if not all_finished():
        raise LabError(f"{cell.key}: the application did not finish its requests ({process.exit_reason}).")


def _run_check_back_responder(cell: RunningCell, meanwhile: Callable[[RunningCell], None] = lambda _: None) -> None:
    """Start an idle application to answer check-backs, call ``meanwhile``, and wait until no half message is open."""
    process = cell.start_application(cell.key.strategy)
    ready = process.wait_for(READY_POINT)
    meanwhile(cell)
    _wait_until_resolved(cell)
    process.resume(ready)  # When it is resumed without an alarm to send, the application exits.
    process.wait_or_kill()


def _wait_until_resolved(cell: RunningCell) -> None:
    timeout = 2 * _rocketmq_sandbox(cell).check_back_duration() + RECOVERY_TIMEOUT
    if not cell.wait_until(_rocketmq_sandbox(cell).all_half_messages_resolved, timeout, interval=0.5):
        raise LabError(f"{cell.key}: some half messages are still unresolved after {timeout:g} s.")


def _rocketmq_sandbox(cell: RunningCell) -> RocketMQSandbox:
    assert isinstance(cell.broker, RocketMQSandbox)
    return cell.broker


def _proxy_bypassed_error(cell: RunningCell) -> LabError:
    needs = "RocketMQ's proxy needs proxyMode CLUSTER and useEndpointPortFromRequest"
    return LabError(f"{cell.key}: the client bypassed the lab's proxy. {needs}.")
