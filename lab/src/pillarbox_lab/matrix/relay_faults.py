"""Injects faults into relays. Each fault affects a batch of events that the relay has read in order to publish it.

A *wave* is the group of events in that batch. The relay has *settled* them once it has recorded the broker's
responses in the outbox.

A *cell* is one test, and *alarms* are its sample events. A *point* is a named step at which the relay can be paused.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, assert_never

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.errors import LabError
from pillarbox_lab.matrix.application_faults import RESPONSE_TIMEOUT, send_alarms
from pillarbox_lab.matrix.running_cell import RECOVERY_TIMEOUT, RunningCell
from pillarbox_lab.matrix.schedule import schedule_alarms, split_into_waves
from pillarbox_lab.model import Actor, CommitFails, EventId, Fail, Freeze, Kill, LoseResponse
from pillarbox_lab.processes import Process, Reached

MAX_WAVE_SIZE: Final = 10
"""The most events that one fault affects. Events are grouped because each takeover waits for a lease to expire."""

_MAX_ACK_LATENCY_SECONDS: Final = 0.2
"""The maximum time, in seconds, between a record becoming readable and the relay receiving its acknowledgment."""


def inject_relay_faults(cell: RunningCell, strategy: str) -> None:
    """For each wave, add the events, inject the fault into a relay, and then let a relay publish everything."""
    fault = cell.plan.fault
    if isinstance(fault, LoseResponse):
        _drop_responses(cell, strategy)
        return

    for wave in split_into_waves(cell.seed, cell.key, cell.alarms, MAX_WAVE_SIZE):
        send_alarms(cell, strategy, wave)
        relay = cell.start_relay(pause_at={fault.point})
        reached = relay.wait_for(fault.point)
        cell.affected_events.update(EventId(scheduled.alarm.event_id) for scheduled in wave)
        time.sleep(wave[0].pause_seconds)
        match fault:
            case Kill():
                cell.timeline.record_process_fault(relay, gettext("SIGKILL"))
                relay.kill()
                drain_outbox(cell, cell.start_relay())
            case Fail():
                cell.timeline.record_process_fault(relay, gettext("the response is discarded"))
                relay.fail(reached)
                drain_outbox(cell, relay)
            case Freeze():
                _freeze_relay(cell, relay, reached)
            case CommitFails():
                raise LabError("The CommitFails fault does not apply to relays, which use no broker transactions.")
            case _:
                assert_never(fault)


def _freeze_relay(cell: RunningCell, relay: Process, reached: Reached) -> None:
    """Freeze the relay until its lease expires and a second relay has published everything, then resume the first."""
    relay.freeze()
    cell.timeline.record_process_fault(
        relay, gettext("SIGSTOP, for longer than its lease of {seconds:g} s", seconds=cell.lease_seconds)
    )

    second = cell.start_relay()
    cell.wait_or_fail(lambda: cell.database.count_pending() == 0, "the second relay to drain the outbox")

    relay.thaw()
    cell.timeline.record_process_fault(relay, gettext("SIGCONT"))
    relay.resume(reached)
    # The first relay publishes the batch that it has read, and then cannot settle it because its lease has expired.
    confirmed_batches = relay.count("relay.after-confirm")
    _run_relay_until(
        cell,
        relay,
        lambda: relay.count("relay.after-confirm") > confirmed_batches,
        cell.broker_timeout + 2 * cell.lease_seconds,
    )

    second.stop()
    drain_outbox(cell, relay)


def _drop_responses(cell: RunningCell, strategy: str) -> None:
    """Drop the broker's acknowledgments of the cell's events.

    An extra warm-up event is published first, to open the relay's connection. The cell's events are added while the
    relay is paused after reading the warm-up event, so that its next batch contains all of them.
    """
    with cell.link_to("broker") as (link, url):
        warm_up = schedule_alarms(cell.seed, cell.key, len(cell.alarms) + 1)[-1]
        cell.helper_events.add(EventId(warm_up.alarm.event_id))
        send_alarms(cell, strategy, (warm_up,))
        relay = cell.start_relay(pause_at={"relay.before-publish"}, broker_url=url)
        first_batch = relay.wait_for("relay.before-publish")
        send_alarms(cell, strategy, cell.alarms)
        relay.resume(first_batch)
        reached = relay.wait_for("relay.before-publish")
        # The relay can read this batch before the warm-up event is acknowledged. That acknowledgment must not be
        # dropped, so wait until it has arrived.
        cell.wait_or_fail(lambda: bool(cell.broker.records()), "the warm-up event")
        time.sleep(_MAX_ACK_LATENCY_SECONDS)
        dropped_bytes_before = link.lost
        link.drop_responses()
        cell.timeline.record_fault(Actor.BROKER, gettext("start dropping the responses of the broker"))
        read_batches = relay.count("relay.before-publish")
        relay.resume(reached)
        if not cell.wait_until(lambda: link.lost > dropped_bytes_before, RESPONSE_TIMEOUT):
            raise LabError(f"{cell.key}: the broker sent no response that could be dropped.")

        _run_relay_until(cell, relay, lambda: relay.count("relay.after-confirm") >= read_batches)
        # The dropped bytes could belong to a background request, so ask the broker which events have arrived.
        cell.wait_or_fail(
            lambda: cell.read_published_ids() > cell.helper_events, "a record whose acknowledgment is dropped"
        )
        cell.affected_events.update(cell.read_published_ids() - cell.helper_events)
        link.heal()
        cell.timeline.record_fault(Actor.BROKER, gettext("the link to the broker is restored"))
        drain_outbox(cell, relay)


def drain_outbox(cell: RunningCell, relay: Process) -> None:
    """Run the relay until the outbox is empty, then stop it."""
    _run_relay_until(cell, relay, lambda: cell.database.count_pending() == 0, RECOVERY_TIMEOUT)
    if cell.database.count_pending():
        raise LabError(f"{cell.key}: the relay did not drain the outbox.")
    relay.stop()


def _run_relay_until(cell: RunningCell, relay: Process, condition: Callable[[], bool], timeout: float = 30.0) -> None:
    """Resume the relay at every point until ``condition`` is true or ``timeout`` has passed.

    Raises:
        LabError: The relay has exited. A timeout is not an error.
    """
    relay.run_until(condition, timeout)
    if relay.has_exited:
        raise LabError(f"{cell.key}: the relay exited: {relay.exit_reason}.")
