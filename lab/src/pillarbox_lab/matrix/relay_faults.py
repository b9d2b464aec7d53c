"""Faults of relays: several events wait in the outbox, a relay has them in its hands, and the fault hits them all."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, assert_never

from pillarbox.errors import LabError
from pillarbox_lab.matrix.application_faults import serve
from pillarbox_lab.matrix.running_cell import REST, RunningCell
from pillarbox_lab.matrix.schedule import schedule, waves
from pillarbox_lab.model import Actor, CommitFails, EventId, Fail, Freeze, Kill, LoseResponse
from pillarbox_lab.processes import Process, Reached

AT_ONCE: Final = 10
"""Events that a fault hits at most: a killed relay's lease has to run out each time."""

_ANSWER_COMES_BACK: Final = 0.2
"""Seconds from a record that can be read to its confirmation at the relay, at most."""


def break_relays(cell: RunningCell, strategy: str) -> None:
    """Wave after wave: the events are written, a relay takes them and meets the fault, another one does the rest."""
    fault = cell.plan.fault
    if isinstance(fault, LoseResponse):
        _lose_answers(cell, strategy)
        return
    for group in waves(cell.seed, cell.key, cell.alarms, AT_ONCE):
        serve(cell, strategy, group)
        relay = cell.relay(pause_at={fault.point})
        reached = relay.wait_for(fault.point)
        cell.hit.update(EventId(one.alarm.event_id) for one in group)
        time.sleep(group[0].pause)
        match fault:
            case Kill():
                cell.timeline.fault(relay, "SIGKILL")
                relay.kill()
                rest(cell, cell.relay())
            case Fail():
                cell.timeline.fault(relay, "the answer is thrown away")
                relay.fail(reached)
                rest(cell, relay)
            case Freeze():
                _freeze(cell, relay, reached)
            case CommitFails():
                raise LabError("A relay commits no transaction of the broker.")
            case _:
                assert_never(fault)


def _freeze(cell: RunningCell, relay: Process, reached: Reached) -> None:
    """SIGSTOP until the lease is over and another relay has sent everything; then the first one goes on."""
    relay.freeze()
    cell.timeline.fault(relay, f"SIGSTOP, for longer than its lease of {cell.lease:g} s")
    second = cell.relay()
    cell.until(lambda: cell.database.count_pending() == 0, "the second relay's end of the work")
    relay.thaw()
    cell.timeline.fault(relay, "SIGCONT")
    relay.resume(reached)
    # It sends what it had claimed, and finds that it may not settle it.
    confirmed = relay.count("relay.after-confirm")
    _let_pass(
        cell, relay, lambda: relay.count("relay.after-confirm") > confirmed, cell.broker_deadline + 2 * cell.lease
    )
    second.stop()
    rest(cell, relay)


def _lose_answers(cell: RunningCell, strategy: str) -> None:
    """One more event goes through unharmed, so that the relay's connection stands; the cell's own lose their answers.

    While the relay waits with that one in its hands, the others are written: its next claim has all of them.
    """
    with cell.link_to("broker") as (link, url):
        opening = schedule(cell.seed, cell.key, len(cell.alarms) + 1)[-1]
        cell.apart.add(EventId(opening.alarm.event_id))
        serve(cell, strategy, (opening,))
        relay = cell.relay(pause_at={"relay.after-claim"}, broker_url=url)
        unharmed = relay.wait_for("relay.after-claim")
        serve(cell, strategy, cell.alarms)
        relay.resume(unharmed)
        reached = relay.wait_for("relay.after-claim")
        # A relay that sends in another thread claims on before the first answer is there.
        cell.until(lambda: bool(cell.broker.records()), "the opening event")
        time.sleep(_ANSWER_COMES_BACK)
        before = link.lost
        link.drop_responses()
        cell.timeline.note(Actor.BROKER, "from here on the answers of the broker are lost")
        cell.hit.update(EventId(one.alarm.event_id) for one in cell.alarms)
        claims = relay.count("relay.after-claim")
        relay.resume(reached)
        if not cell.comes_true(lambda: link.lost > before, 3.0):
            raise LabError(f"{cell.key}: the broker did not answer, so nothing can have been lost.")
        _let_pass(cell, relay, lambda: relay.count("relay.after-confirm") >= claims)
        link.heal()
        cell.timeline.note(Actor.BROKER, "the link to the broker is whole again")
        rest(cell, relay)


def rest(cell: RunningCell, relay: Process) -> None:
    """Until everything in the outbox is sent; then the relay ends."""
    _let_pass(cell, relay, lambda: cell.database.count_pending() == 0, REST)
    if cell.database.count_pending():
        raise LabError(f"{cell.key}: the outbox did not become empty.")
    relay.stop()


def _let_pass(cell: RunningCell, relay: Process, condition: Callable[[], bool], seconds: float = 30.0) -> None:
    """Let it go on wherever it waits, until ``condition`` holds."""
    relay.run_until(condition, seconds)
    if relay.has_exited:
        raise LabError(f"{cell.key}: the relay has ended: {relay.exit_reason}.")
