"""Faults around half messages. Such a cell is at rest only when the broker has no more questions."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import Final

from pillarbox.errors import LabError
from pillarbox_lab.matrix.application_faults import READY, break_applications, dismiss
from pillarbox_lab.matrix.running_cell import REST, RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm
from pillarbox_lab.model import Actor, CommitFails, EventId, Freeze, Kill, LoseResponse
from pillarbox_lab.processes import Process
from pillarbox_lab.sandboxes.rocketmq import RocketMQSandbox

_ASKED: Final = "s7.asked"


def break_half_messages(cell: RunningCell) -> None:
    """All alarms with their fault. An unharmed application answers the broker's questions, meanwhile or afterwards.

    Committed alarms die with one process: a kill for each would be a crash loop, in which nobody answers, as in B5.
    """
    match cell.plan.fault:
        case Kill("s7.database-committed"):
            _kill(cell)
            if cell.key.window == "B5":
                _settle(cell)
        case Freeze():
            _stand_still(cell)
        case CommitFails():
            _refuse_commits(cell)
        case _:
            _answer_check_backs(cell, meanwhile=_break_one_by_one)
            return
    _answer_check_backs(cell)


def _break_one_by_one(cell: RunningCell) -> None:
    if isinstance(cell.plan.fault, LoseResponse) and cell.plan.fault.server == "broker":
        for one in cell.alarms:
            _lose_the_answer(cell, one)
    else:
        break_applications(cell, cell.key.strategy)


def _kill(cell: RunningCell) -> None:
    process = _all_at_the_point(cell)
    cell.timeline.fault(process, "SIGKILL")
    process.kill()


def _stand_still(cell: RunningCell) -> None:
    process = _all_at_the_point(cell)
    process.freeze()
    cell.timeline.fault(process, "SIGSTOP")
    _answer_check_backs(cell)
    process.thaw()
    cell.timeline.fault(process, "SIGCONT")
    _finish(cell, process)
    dismiss(process)


def _refuse_commits(cell: RunningCell) -> None:
    with cell.link_to("broker") as (link, url):
        process = _all_at_the_point(cell, url)
        link.refuse()
        cell.timeline.note(Actor.BROKER, "the link to the broker is cut")
        _finish(cell, process)
        if process.count("s7.committed"):
            raise _passed_by(cell)
        link.heal()
        dismiss(process)


def _lose_the_answer(cell: RunningCell, one: ScheduledAlarm) -> None:
    """The half message is stored, and the connection breaks before its answer: the client tries again by itself."""
    event_id, point = EventId(one.alarm.event_id), cell.plan.fault.point
    with cell.link_to("broker") as (link, url):
        process = cell.application(cell.key.strategy, pause_at={point}, broker_url=url)
        process.resume(process.wait_for(READY), alarm=asdict(one.alarm))
        reached = process.wait_for(point)
        link.drop_responses()
        cell.hit.add(event_id)
        cell.timeline.note(Actor.BROKER, "from here on the answers of the broker are lost", event_id)
        process.resume(reached)
        cell.until(
            lambda: event_id in {half.properties["id"] for half in _broker(cell).half_messages()}, "the half message"
        )
        if not cell.comes_true(lambda: link.lost > 0, REST) or process.count("s7.inserted"):
            raise _passed_by(cell)
        link.heal()
        cell.timeline.note(Actor.BROKER, "the link to the broker is whole again", event_id)
        dismiss(process)


def _all_at_the_point(cell: RunningCell, broker_url: str | None = None) -> Process:
    """One application with a request for each alarm, all waiting at the fault's point, as does any check-back."""
    point = cell.plan.fault.point
    process = cell.application(cell.key.strategy, pause_at={point, _ASKED}, broker_url=broker_url)
    process.resume(process.wait_for(READY), together=[asdict(one.alarm) for one in cell.alarms])
    cell.until(lambda: process.count(point) == len(cell.alarms), f"the last request's {point}")
    cell.hit.update(EventId(one.alarm.event_id) for one in cell.alarms)
    return process


def _finish(cell: RunningCell, process: Process) -> None:
    """Let its requests come to their end, either way."""
    process.run_until(lambda: process.count("s7.committed") + process.count("application.failed") == len(cell.alarms))


def _answer_check_backs(cell: RunningCell, meanwhile: Callable[[RunningCell], None] = lambda _: None) -> None:
    process = cell.application(cell.key.strategy)
    ready = process.wait_for(READY)
    meanwhile(cell)
    _settle(cell)
    process.resume(ready)
    process.wait_or_kill()


def _settle(cell: RunningCell) -> None:
    patience = 2 * _broker(cell).check_back_duration() + REST
    if not cell.comes_true(_broker(cell).is_settled, patience, pause=0.5):
        raise LabError(f"{cell.key}: half messages are still undecided after {patience:g} s.")


def _broker(cell: RunningCell) -> RocketMQSandbox:
    assert isinstance(cell.broker, RocketMQSandbox)
    return cell.broker


def _passed_by(cell: RunningCell) -> LabError:
    needs = "RocketMQ's proxy needs proxyMode CLUSTER and useEndpointPortFromRequest"
    return LabError(f"{cell.key}: the client went past the lab's link; {needs}.")
