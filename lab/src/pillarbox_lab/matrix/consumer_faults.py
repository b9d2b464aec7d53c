"""Faults of consumers: what was sent without any fault is taken by a consumer, and the fault hits that one."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from pillarbox.errors import LabError
from pillarbox_lab.consumers import WAY
from pillarbox_lab.matrix.application_faults import serve
from pillarbox_lab.matrix.relay_faults import rest
from pillarbox_lab.matrix.running_cell import CONSUMER_LEASE, RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm, waves
from pillarbox_lab.model import EventId, Freeze, Kill
from pillarbox_lab.processes import Process, Reached

AT_ONCE: Final = 10
"""Events that a fault hits at most: a killed consumer's share has to become free each time."""

_GATHERS: Final = 1.0
"""Seconds without a further one after which those that wait at the point are all that will."""

_TAKES_OVER: Final = 3.0
"""Seconds within which the second consumer has the first one's messages, where nothing stops it."""

_QUIET: Final = 1.0
"""Seconds without anything happening after which a consumer is taken to have nothing to do."""


def break_consumers(cell: RunningCell, way: str) -> None:
    """Send and consume all alarms, with the cell's fault; what the consumers put into an outbox is sent, too."""
    if cell.output is None or not WAY[way].inbox:
        _break_waves(cell, way)
        return
    downstream = replace(cell, database=cell.database.downstream(), broker=cell.output)
    _break_waves(cell, way)
    rest(downstream, downstream.relay())


def _break_waves(cell: RunningCell, way: str) -> None:
    """Wave after wave: events are sent, a consumer meets the fault with them in its hands, another does the rest."""
    fault = cell.plan.fault
    for group in waves(cell.seed, cell.key, cell.alarms, AT_ONCE):
        serve(cell, "S2", group)
        if isinstance(fault, Kill):
            _kill(cell, way, group, fault.point)
            _finish(cell, way, cell.consumer(way))
        elif isinstance(fault, Freeze) and WAY[way].needs == "kafka":
            _fence(cell, way, group, fault.point)
        elif isinstance(fault, Freeze):
            _race(cell, way, group, fault.point)
        else:
            raise LabError(f"{cell.key}: {fault} is no fault of consumers.")


def read_everything(cell: RunningCell, ways: Sequence[str]) -> None:
    """Let consumers of these ways read all that the destination holds, at the same time."""
    records = cell.broker.records()
    ids = {record.event_id for record in records}
    started = [(way, cell.consumer(way)) for way in ways] if records else []
    for way, process in started:
        name, received = cell.name_of(way), "consumer.received" if way == "C2" else f"{way.lower()}.received"

        def all_is_read(process: Process = process, name: str = name, received: str = received) -> bool:
            _check_alive(cell, process)
            return process.count(received) >= len(records) and cell.database.count_applied(name, ids) == len(ids)

        cell.until(all_is_read, f"the end of consumer {way}")
    for _, process in started:
        process.stop()


def _finish(cell: RunningCell, way: str, process: Process) -> None:
    """Until the broker has an acknowledgement of everything; then the consumer ends in good order."""
    name = cell.name_of(way)

    def nothing_left() -> bool:
        _check_alive(cell, process)
        committed = cell.broker.consumer_position(name)
        if "lag" in committed:
            return bool(committed["lag"] == 0)
        last = process.reached[-1].at if process.reached else process.started_at
        return committed["ready"] == 0 and time.time() - last > _QUIET

    while True:
        cell.until(nothing_left, f"the end of consumer {way}", pause=0.1)
        process.stop()
        # What a queue has handed out shows only when it comes back.
        if cell.broker.consumer_position(name).get("ready", 0) == 0:
            return
        process = cell.consumer(way)


def _check_alive(cell: RunningCell, process: Process) -> None:
    if process.has_exited:
        raise LabError(f"{cell.key}: the consumer has ended: {process.exit_reason}.")


def _kill(cell: RunningCell, way: str, group: Sequence[ScheduledAlarm], point: str) -> None:
    """SIGKILL when the last event of the group reaches the point; those before it are not acknowledged, either."""
    consumer, reached = _at_the_last(cell, way, group, point)
    cell.timeline.fault(consumer, "SIGKILL", reached.event_id)
    consumer.kill()


def _fence(cell: RunningCell, way: str, group: Sequence[ScheduledAlarm], point: str) -> None:
    """SIGSTOP with the group in an open Kafka transaction; the next member does it all; the first tries to commit."""
    first, reached = _at_the_last(cell, way, group, point)
    first.freeze()
    cell.timeline.fault(first, "SIGSTOP")
    _finish(cell, way, cell.consumer(way))
    first.thaw()
    cell.timeline.fault(first, "SIGCONT")
    first.resume(reached)
    first.stop()


def _at_the_last(cell: RunningCell, way: str, group: Sequence[ScheduledAlarm], point: str) -> tuple[Process, Reached]:
    consumer = cell.consumer(way, limit=len(group), pause_at={point})
    for _ in group[1:]:
        consumer.resume(consumer.wait_for(point))
    reached = consumer.wait_for(point)
    time.sleep(group[-1].pause)
    cell.hit.update(_unacknowledged(consumer, point))
    return consumer, reached


def _unacknowledged(consumer: Process, point: str) -> set[EventId]:
    """The events that were at the point since the last acknowledgement: a client fetches in pieces as it likes."""
    acknowledged = ("c0.acknowledged", "c1.acknowledged", "c3.committed", "consumer.after-ack")
    found: set[EventId] = set()
    for one in consumer.reached:
        if one.point in acknowledged:
            found.clear()
        elif one.point == point and one.event_id is not None:
            found.add(one.event_id)
    return found


def _race(cell: RunningCell, way: str, group: Sequence[ScheduledAlarm], point: str) -> None:
    """SIGSTOP with all of the group at the point; the group's next member gets them, too; then the first goes on."""
    name, ids = cell.name_of(way), [one.alarm.event_id for one in group]
    with ExitStack() as links:
        link, url = None, None
        if cell.broker.name == "rabbitmq":
            link, url = links.enter_context(cell.link_to("broker"))
        first = cell.consumer(way, workers=len(group), limit=len(group), pause_at={point}, broker_url=url)
        held = _gather(first, point, len(group))
        cell.hit.update(one.event_id for one in held if one.event_id is not None)
        time.sleep(group[0].pause)
        first.freeze()
        cell.timeline.fault(first, "SIGSTOP")
        if link is not None:
            link.cut()
            cell.timeline.fault(first, "its connection is cut")
        second = cell.consumer(way, workers=len(group), limit=len(group))
        if WAY[way].inbox:  # its marks wait for the first one's transactions; on SQLite, before it can even look
            patience = CONSUMER_LEASE + _QUIET if cell.database.name == "sqlite" else _TAKES_OVER
            cell.comes_true(lambda: second.count("consumer.received") > 0, patience)
            time.sleep(_QUIET)
        else:
            cell.until(lambda: cell.database.count_applied(name, ids) >= len(held), "the second delivery")
        first.thaw()
        cell.timeline.fault(first, "SIGCONT")
        for one in held:
            first.resume(one)
        _let_finish(first, len(held))
        _finish(cell, way, second)


def _gather(consumer: Process, point: str, most: int) -> list[Reached]:
    held = [consumer.wait_for(point)]
    while len(held) < most and (report := consumer.next(_GATHERS)) is not None:
        if report.point == point:
            held.append(report)
    return held


def _let_finish(consumer: Process, count: int) -> None:
    """It handles what it held, tries to acknowledge, and is ended; what it thinks of the refusal is in its exit.

    While it ends, too, nothing of it is kept waiting at the point: on SQLite that would be the only writer, and the
    other consumer would wait for it until its patience ends.
    """
    done = ("c0.committed", "c1.committed", "consumer.after-commit")
    consumer.run_until(lambda: sum(consumer.count(point) for point in done) >= count, 10.0)
    consumer.request_stop()
    consumer.run_until(lambda: False, 5.0)
    if not consumer.has_exited:
        consumer.kill()
