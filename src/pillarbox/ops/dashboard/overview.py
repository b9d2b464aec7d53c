"""Compute the graphs and tables of the overview screen. These functions do no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from pillarbox.db.sql.deliveries import DeliveryState
from pillarbox.ops.dashboard.consumers import InboxFacts
from pillarbox.ops.sql.consumer_health import GRACE_SECONDS, ConsumerFacts
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.ops.status.causes import CAUSES
from pillarbox.ops.status.monitor import Status

_MINUTE: Final = timedelta(minutes=1)
_MAX_DESTINATION_ROWS: Final = 50


@dataclass(frozen=True, slots=True)
class Graph:
    """A metric's `value`, its peak, and the points of an SVG line in a box of 100 by 100.

    The value of a counter is its total in the period, and its peak is the highest count in one minute.
    """

    value: float
    peak: float
    points: str


@dataclass(frozen=True, slots=True)
class History:
    """The graphs of the last hour.

    Attributes:
        minutes: The length of the period shown. It is less than 60 if the outbox has a shorter history.
        problem_since: When the most severe problem began.
        problem_x: The x coordinate of `problem_since`, or None if that time is outside the graph.
        oldest: The age of the oldest event that waits to be published, in seconds.
        unsent: The number of those events.
        sent: Counts the published events.
        dead: Counts the relays' new dead letters.
        handled: Counts the events that consumers applied.
        failed: Counts the handlers' failed attempts.
    """

    minutes: int
    problem_since: datetime | None
    problem_x: float | None
    oldest: Graph
    unsent: Graph
    sent: Graph
    dead: Graph
    handled: Graph
    failed: Graph


@dataclass(frozen=True, slots=True)
class DestinationRow:
    """A row of the destinations table.

    `oldest` is the longest wait in seconds, and `sent` covers the last hour. `held` counts the keys that are
    held by failed events. `waiting` and `dead` (dead letters) count events. The row covers only the relay.
    """

    name: str
    stopped: bool
    waiting: int
    oldest: float | None
    sent: int
    is_publishing: bool
    held: int
    dead: int


@dataclass(frozen=True, slots=True)
class ConsumerRow:
    """A row of the consumers table."""

    state: ConsumerFacts
    # When the consumer processed its newest event, and that event's age in seconds at the time.
    latest_applied: tuple[datetime, float] | None
    last_handled_at: datetime | None  # That event can be an older one, for example after a replay.
    in_doubt: int  # Calls to external services whose outcome is unknown.


def build_history(status: Status) -> History:
    """Build graphs with one point for each completed minute, and one for the current time."""
    facts = status.facts
    stats_by_minute = defaultdict(list)
    sent = Counter[datetime]()
    dead = Counter[datetime]()
    for row in facts.stats:
        stats_by_minute[row.at].append(row)
        sent[row.at] += row.sent
        dead[row.at] += row.dead

    handled, failed = _count_handler_outcomes(facts)
    problem_since = next((finding.since for finding in status.findings if finding.since), None)
    history_seconds = max(facts.age(at) for at in [*stats_by_minute, *handled, problem_since])
    minute_count = min(60, max(5, int(history_seconds // 60) + 1))

    current_minute = facts.now.replace(second=0, microsecond=0)
    minutes = [current_minute - ago * _MINUTE for ago in range(minute_count, -1, -1)]
    seconds_ago = [max(0.0, facts.age(minute + _MINUTE)) for minute in minutes]
    span_seconds = facts.age(minutes[1])

    def build_graph(by_minute: Sequence[float], current: float) -> Graph:
        values = [*by_minute[:-1], current]
        top = max(*values, 1)

        points = []
        for ago, value in zip(seconds_ago, values, strict=True):
            x = 100 - 100 * ago / span_seconds
            y = 100 - 100 * value / top
            points.append(f"{x:.1f},{y:.1f}")

        return Graph(value=current, peak=max(*by_minute, current), points=" ".join(points))

    def build_counter_graph(counts: Counter[datetime]) -> Graph:
        by_minute = [counts[minute] for minute in minutes]
        # The current minute is incomplete, so the line ends at the recent rate.
        points = build_graph(by_minute, 60 * _current_rate(counts, facts.now)).points
        return Graph(value=sum(by_minute), peak=max(by_minute), points=points)

    oldest_age = facts.relay_counts.oldest_age or 0.0
    # No statistics are written while no relay runs. To fill such gaps, take the event that is the oldest now, and
    # compute how old it was in each earlier minute.
    ages = []
    waiting = []
    for minute, ago in zip(minutes, seconds_ago, strict=True):
        rows = stats_by_minute[minute]
        recorded_ages = [row.oldest_age for row in rows]
        ages.append(max([0.0, oldest_age - ago, *recorded_ages]))
        waiting.append(sum(row.waiting for row in rows))

    problem_age = facts.age(problem_since)
    problem_x = None
    if problem_since and 0 <= problem_age <= span_seconds:
        problem_x = 100 - 100 * problem_age / span_seconds

    return History(
        minutes=minute_count,
        problem_since=problem_since,
        problem_x=problem_x,
        oldest=build_graph(ages, oldest_age),
        unsent=build_graph(waiting, facts.relay_counts.waiting or 0),
        sent=build_counter_graph(sent),
        dead=build_counter_graph(dead),
        handled=build_counter_graph(handled),
        failed=build_counter_graph(failed),
    )


def measure_handled(facts: Facts) -> tuple[float, int]:
    """Return the events that all consumers apply per second, and the number that they applied in the last hour."""
    handled, _ = _count_handler_outcomes(facts)
    in_last_hour = sum(count for minute, count in handled.items() if facts.age(minute) <= 3_600)
    return _current_rate(handled, facts.now), in_last_hour


def _current_rate(counts: Counter[datetime], now: datetime) -> float:
    """Return the rate per second over the current and the previous minute."""
    minute = now.replace(second=0, microsecond=0)
    return (counts[minute - _MINUTE] + counts[minute]) / (60 + now.second)


def _count_handler_outcomes(facts: Facts) -> tuple[Counter[datetime], Counter[datetime]]:
    """Return the applied events and the failed attempts of all consumers, by minute."""
    handled = Counter[datetime]()
    failed = Counter[datetime]()
    beat_by_instance = {beat.instance: beat for consumer in facts.consumers for beat in consumer.heartbeats}
    for beat in beat_by_instance.values():
        for row in beat.report.history:
            # Round to the nearest minute, because the process's clock may differ from the database's.
            middle = facts.now - timedelta(seconds=max(0.0, beat.age + row.age - 30))
            minute = middle.replace(second=0, microsecond=0)
            handled[minute] += row.handled
            failed[minute] += row.failed

    return handled, failed


def find_blocker(findings: Sequence[Finding], destination: str) -> Finding | None:
    """Return the finding that currently prevents publishing to this destination, if any."""
    for finding in findings:
        impact = CAUSES[finding.cause].impact
        if impact == "stops-relays":
            return finding
        if impact in ("stops-relays-or-subject", "stops-destination") and finding.subject in ("", destination):
            return finding
    return None


def build_destination_rows(status: Status) -> list[DestinationRow]:
    """Return up to 50 destinations, longest wait first."""
    facts = status.facts
    backlogs = {backlog.name: backlog for backlog in facts.backlog.destinations} if facts.backlog else {}
    dead_groups = [group for group in facts.failures if group.state == "DEAD"]
    # The failed event is a dead letter ("dead") or will be retried ("backoff").
    holds = [hold for hold in facts.holds if hold.mode in ("dead", "backoff")]

    # If there are many dead letters, the groups cover only the newest ones. Scale their sizes up to the real total.
    grouped_dead = sum(group.events for group in dead_groups)
    scale = max(1.0, facts.count("DEAD") / max(1, grouped_dead))

    names = set(backlogs)
    names.update(group.destination for group in dead_groups)
    names.update(row.destination for row in facts.stats)
    names.discard("")

    rows = []
    for name in names:
        backlog = backlogs.get(name)
        stats = [row for row in facts.stats if row.destination == name]
        dead = sum(group.events for group in dead_groups if group.destination == name)
        destination = DestinationRow(
            name,
            stopped=find_blocker(status.findings, name) is not None,
            waiting=backlog.waiting if backlog else 0,
            oldest=backlog.oldest_age if backlog else None,
            sent=sum(row.sent for row in stats),
            is_publishing=any(row.sent and facts.age(row.at) < 120 for row in stats),
            held=sum(hold.keys for hold in holds if hold.destination == name),
            dead=round(scale * dead),
        )
        rows.append(destination)

    # Waits are rounded down to 5 seconds, so that destinations with similar waits stay in alphabetical order.
    return sorted(rows, key=lambda row: (-((row.oldest or 0) // 5), row.name))[:_MAX_DESTINATION_ROWS]


def build_consumer_rows(inboxes: Sequence[InboxFacts], facts: Facts | None) -> list[ConsumerRow]:
    """Return one row for each consumer and source. `facts` is None if the outbox cannot be read."""
    latest_applied = {name: latest for inbox in inboxes for name, latest in inbox.latest_applied.items()}
    in_doubt = Counter(effect.consumer for inbox in inboxes for effect in inbox.in_doubt)

    states = facts.all_consumers if facts else []
    # Some consumers are known only from their inbox records.
    others = sorted({*latest_applied, *in_doubt} - {state.name for state in states})
    states += [ConsumerFacts(name, source=name) for name in others]

    rows = []
    for state in states:
        latest = latest_applied.get(state.name)
        times = [latest[0]] if latest else []
        for beat in state.heartbeats:
            if facts and beat.report.since_applied is not None:
                times.append(facts.now - timedelta(seconds=beat.age + beat.report.since_applied))

        rows.append(ConsumerRow(state, latest, last_handled_at=max(times, default=None), in_doubt=in_doubt[state.name]))

    return rows


def list_awaited_consumers(delivery: DeliveryState, facts: Facts) -> list[str]:
    """Return the stopped and the paused consumers that have yet to handle a published event."""
    if delivery.state != "SENT" or delivery.event.is_erased or not delivery.consumers_checked:
        return []

    names = []
    for consumer in facts.consumers:
        handles_type = any(delivery.event.event_type in beat.report.event_types for beat in consumer.heartbeats[:1])
        has_result = any(state.consumer == consumer.name for state in delivery.in_consumers)
        if consumer.source != delivery.destination.name or not handles_type or has_result:
            continue

        # An event that is older than the consumer's lag was dropped, or was skipped at its first start.
        may_wait = not consumer.lag or facts.age(delivery.at) <= consumer.lag + GRACE_SECONDS
        if (not consumer.running or consumer.name in facts.paused) and consumer.waiting != 0 and may_wait:
            names.append(consumer.name)

    return names
