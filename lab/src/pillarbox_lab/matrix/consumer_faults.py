"""Injects faults into consumers. The events themselves are sent without faults.

A *cell* is one test of a consumer strategy, and its *alarms* are its sample events. Each fault affects a *wave*, which
is a group of consecutive events. A *point* is a named step at which a consumer can be paused to inject the fault.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from typing import Final

from pillarbox.support.text.i18n import gettext
from pillarbox_lab.consumers import CONSUMER_STRATEGY_BY_ID
from pillarbox_lab.errors import LabError
from pillarbox_lab.matrix.application_faults import send_alarms
from pillarbox_lab.matrix.relay_faults import drain_outbox
from pillarbox_lab.matrix.running_cell import CONSUMER_LEASE_SECONDS, RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm, split_into_waves
from pillarbox_lab.model import EventId, Freeze, Kill
from pillarbox_lab.processes import Process, Reached
from pillarbox_lab.sandboxes.database_broker import DatabaseBrokerSandbox

MAX_WAVE_SIZE: Final = 10
"""The most events that one fault affects. Events are grouped because replacing a consumer takes time."""

_NEXT_WORKER_TIMEOUT: Final = 1.0
"""Seconds to wait for another worker thread to reach the fault point."""

_TAKEOVER_TIMEOUT: Final = 3.0
"""Seconds to wait for the second consumer to receive the messages that the frozen consumer has not acknowledged."""

_IDLE_SECONDS: Final = 1.0
"""Seconds without activity after which a consumer is considered idle."""


def inject_consumer_faults(cell: RunningCell, strategy: str) -> None:
    """Send and consume all alarms with the planned fault, then publish any events in the consumer's outbox."""
    if cell.output_broker is None or not CONSUMER_STRATEGY_BY_ID[strategy].uses_inbox:
        _run_waves(cell, strategy)
        return
    # The consumer adds events to its own outbox. `downstream` runs a relay from that outbox to the output broker.
    downstream = replace(cell, database=cell.database.install_consumer_outbox(), broker=cell.output_broker)
    _run_waves(cell, strategy)
    drain_outbox(downstream, downstream.start_relay())


def _run_waves(cell: RunningCell, strategy: str) -> None:
    """For each wave, send the events, inject the fault into a consumer, and let a second consumer finish."""
    fault = cell.plan.fault
    for wave in split_into_waves(cell.seed, cell.key, cell.alarms, MAX_WAVE_SIZE):
        send_alarms(cell, "S2", wave)  # Strategy S2 sends directly after the commit, so it needs no relay.
        if isinstance(fault, Kill):
            _kill_consumer(cell, strategy, wave, fault.point)
            _drain_and_stop(cell, strategy, cell.start_consumer(strategy))
        elif isinstance(fault, Freeze) and CONSUMER_STRATEGY_BY_ID[strategy].required_broker == "kafka":
            _freeze_in_kafka_transaction(cell, strategy, wave, fault.point)
        elif isinstance(fault, Freeze):
            _race_two_consumers(cell, strategy, wave, fault.point)
        else:
            raise LabError(f"{cell.key}: the fault {fault} does not apply to consumers.")


def consume_all(cell: RunningCell, strategies: Sequence[str]) -> None:
    """Run one consumer per strategy concurrently, until each has read all messages of the destination."""
    records = cell.broker.records()
    ids = {record.event_id for record in records}
    started = [(strategy, cell.start_consumer(strategy)) for strategy in strategies] if records else []
    for strategy, process in started:
        name = cell.consumer_name(strategy)
        # C2 is Pillarbox's own consumer. Every other strategy uses its ID as the prefix of its point names.
        received_point = "consumer.received" if strategy == "C2" else f"{strategy.lower()}.received"

        def has_read_all(process: Process = process, name: str = name, received_point: str = received_point) -> bool:
            _check_running(cell, process)
            return process.count(received_point) >= len(records) and cell.database.count_applied(name, ids) == len(ids)

        cell.wait_or_fail(has_read_all, f"consumer {strategy} to finish")

    for _, process in started:
        process.stop()


def _drain_and_stop(cell: RunningCell, strategy: str, process: Process) -> None:
    """Wait until all messages are acknowledged and none is parked, then stop the consumer gracefully."""
    name = cell.consumer_name(strategy)

    def is_drained() -> bool:
        _check_running(cell, process)
        position = cell.broker.consumer_position(name)
        # The broker is read first, because a consumer parks an event before it acknowledges the message.
        if cell.database.count_parked(name):
            return False
        if "lag" in position:  # A topic reports its lag, and a queue reports its ready messages.
            return bool(position["lag"] == 0)
        last_activity = process.reached[-1].at if process.reached else process.started_at
        return position["ready"] == 0 and time.time() - last_activity > _IDLE_SECONDS

    while True:
        cell.wait_or_fail(is_drained, f"consumer {strategy} to finish", interval=0.1)
        process.stop()
        # A queue counts unacknowledged messages as ready only after their consumer has disconnected.
        if cell.broker.consumer_position(name).get("ready", 0) == 0:
            return
        process = cell.start_consumer(strategy)


def _check_running(cell: RunningCell, process: Process) -> None:
    if process.has_exited:
        raise LabError(f"{cell.key}: the consumer exited: {process.exit_reason}.")


def _kill_consumer(cell: RunningCell, strategy: str, wave: Sequence[ScheduledAlarm], point: str) -> None:
    """Kill the consumer when the wave's last event reaches the point, before the earlier ones are acknowledged."""
    consumer, reached = _pause_at_last_event(cell, strategy, wave, point)
    cell.timeline.record_process_fault(consumer, gettext("SIGKILL"), reached.event_id)
    consumer.kill()


def _freeze_in_kafka_transaction(cell: RunningCell, strategy: str, wave: Sequence[ScheduledAlarm], point: str) -> None:
    """Freeze a consumer in an open Kafka transaction, let a second one consume the wave, then resume the first."""
    first, reached = _pause_at_last_event(cell, strategy, wave, point)
    first.freeze()
    cell.timeline.record_process_fault(first, gettext("SIGSTOP"))
    _drain_and_stop(cell, strategy, cell.start_consumer(strategy))
    first.thaw()
    cell.timeline.record_process_fault(first, gettext("SIGCONT"))
    first.resume(reached)
    first.stop()


def _pause_at_last_event(
    cell: RunningCell, strategy: str, wave: Sequence[ScheduledAlarm], point: str
) -> tuple[Process, Reached]:
    consumer = cell.start_consumer(strategy, limit=len(wave), pause_at={point})
    for _ in wave[1:]:
        consumer.resume(consumer.wait_for(point))
    reached = consumer.wait_for(point)
    time.sleep(wave[-1].pause_seconds)
    cell.affected_events.update(_find_unacknowledged(consumer, reached))
    return consumer, reached


def _find_unacknowledged(consumer: Process, paused: Reached) -> set[EventId]:
    """Return the paused event, and the others that reached its point since the last acknowledgment."""
    acknowledgment_points = ("c0.acknowledged", "c1.acknowledged", "c3.committed", "consumer.after-ack")
    event_ids: set[EventId] = set()
    for report in [*consumer.reached, paused]:  # Another thread can acknowledge earlier events during the pause.
        if report.point in acknowledgment_points:
            event_ids.clear()
        elif report.point == paused.point and report.event_id is not None:
            event_ids.add(report.event_id)
    return event_ids


def _race_two_consumers(cell: RunningCell, strategy: str, wave: Sequence[ScheduledAlarm], point: str) -> None:
    """Freeze a consumer while it handles the wave, let a second one receive the same events, then resume the first."""
    name = cell.consumer_name(strategy)
    ids = [scheduled.alarm.event_id for scheduled in wave]
    with ExitStack() as links:
        link = None
        url = None
        if cell.broker.name == "rabbitmq":  # RabbitMQ redelivers the messages once the first connection is cut
            link, url = links.enter_context(cell.link_to("broker"))

        first = cell.start_consumer(strategy, workers=len(wave), limit=len(wave), pause_at={point}, broker_url=url)
        paused = _collect_paused_workers(first, point, len(wave))
        cell.affected_events.update(report.event_id for report in paused if report.event_id is not None)
        time.sleep(wave[0].pause_seconds)
        # If the consumer were frozen while renewing its lease, it would keep the broker's SQLite file locked.
        # Holding the write lock during the freeze prevents that.
        with cell.broker.write_lock() if isinstance(cell.broker, DatabaseBrokerSandbox) else nullcontext():
            first.freeze()
        cell.timeline.record_process_fault(first, gettext("SIGSTOP"))
        if link is not None:
            link.cut()
            cell.timeline.record_process_fault(first, gettext("its connection is cut"))

        second = cell.start_consumer(strategy, workers=len(wave), limit=len(wave))
        # With an inbox, the second consumer blocks on the first one's transactions. On SQLite, the second consumer
        # blocks even before it receives a message, so reaching the timeout below is not an error.
        if CONSUMER_STRATEGY_BY_ID[strategy].uses_inbox:
            timeout = CONSUMER_LEASE_SECONDS + _IDLE_SECONDS if cell.database.name == "sqlite" else _TAKEOVER_TIMEOUT
            cell.wait_until(lambda: second.count("consumer.received") > 0, timeout)
            time.sleep(_IDLE_SECONDS)
        else:
            cell.wait_or_fail(lambda: cell.database.count_applied(name, ids) >= len(paused), "the second delivery")

        first.thaw()
        cell.timeline.record_process_fault(first, gettext("SIGCONT"))
        for report in paused:
            first.resume(report)
        _finish_thawed_consumer(first, len(paused))
        _drain_and_stop(cell, strategy, second)


def _collect_paused_workers(consumer: Process, point: str, limit: int) -> list[Reached]:
    """Wait until up to ``limit`` worker threads are paused at ``point``, and return their reports."""
    paused = [consumer.wait_for(point)]
    while len(paused) < limit and (report := consumer.next_report(_NEXT_WORKER_TIMEOUT)) is not None:
        if report.point == point:
            paused.append(report)
    return paused


def _finish_thawed_consumer(consumer: Process, count: int) -> None:
    """Let the consumer finish its events and try to acknowledge them, then stop it.

    If the broker rejects the acknowledgment, the error appears in the consumer's exit reason. On SQLite, a paused
    consumer would hold the only write lock and make the other consumer time out. This function therefore keeps
    resuming the consumer at every point until it has exited.
    """
    commit_points = ("c0.committed", "c1.committed", "consumer.after-commit")
    consumer.run_until(lambda: sum(consumer.count(point) for point in commit_points) >= count, timeout=10.0)
    consumer.request_stop()
    consumer.run_until(lambda: False, timeout=5.0)  # until it exits
    if not consumer.has_exited:
        consumer.kill()
