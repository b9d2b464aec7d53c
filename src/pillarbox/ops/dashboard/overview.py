"""Compute the graphs and tables of the overview screen. These functions do no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from pillarbox.db.queries.backlog import MinuteStats
from pillarbox.ops.consumer_health import ConsumerFacts, ParkedFacts
from pillarbox.ops.consumers import InboxFacts
from pillarbox.ops.facts import Facts, Finding
from pillarbox.ops.status import Status

_MINUTE: Final = timedelta(minutes=1)
_CAUSES_BLOCKING_ALL_DESTINATIONS: Final = {*("no-relay", "broker-unavailable", "lock", "crash-loop", "relay-stalled")}
_CAUSES_BLOCKING_ONE_DESTINATION: Final = {
    "destination-missing",
    "too-few-replicas",
    "destination-rejects",
    "access-denied",
}


@dataclass(frozen=True, slots=True)
class Graph:
    """A metric's current value (`now`), its peak, and the points of an SVG line in a box of 100 by 100."""

    now: float
    peak: float
    points: str


@dataclass(frozen=True, slots=True)
class History:
    """The graphs of the last hour.

    Attributes:
        minutes: The length of the period shown. It is less than 60 if the outbox has a shorter history.
        problem_since: When the most severe problem began.
        problem_x: The x coordinate of `problem_since`, or None if that time is outside the graph.
        oldest: The age of the oldest waiting event, in seconds.
        rate: The number of events published per second.
        dead: The number of the relays' dead letters.
        handled: The number of events that consumers applied per second.
        failed: The number of the handlers' failed attempts per second.
    """

    minutes: int
    problem_since: datetime | None
    problem_x: float | None
    oldest: Graph
    waiting: Graph
    rate: Graph
    dead: Graph
    handled: Graph
    failed: Graph


@dataclass(frozen=True, slots=True)
class DestinationRow:
    """A row of the destinations table.

    `oldest` is the longest wait in seconds, and `rate` is in events per second. `held` counts the keys that are
    blocked by failed events. `waiting` and `dead` (dead letters) count events.
    """

    name: str
    stopped: bool
    waiting: int
    oldest: float | None
    rate: float
    held: int
    dead: int


@dataclass(frozen=True, slots=True)
class ConsumerRow:
    """A row of the consumers table. `state` is None for a consumer that is known only from its inbox records."""

    name: str
    state: ConsumerFacts | None
    # When the consumer processed its newest event, and that event's age in seconds at the time.
    latest_applied: tuple[datetime, float] | None
    dead_letters: int | None
    parked: int | None  # Events that wait for a retry, or behind another event.
    in_doubt: int  # Calls to external services whose outcome is unknown.


def build_history(status: Status) -> History:
    """Build graphs with one point for each completed minute, and one for the current time."""
    facts, stats_by_minute = status.facts, defaultdict(list)
    for row in facts.stats:
        stats_by_minute[row.at].append(row)
    handled, failed = _count_handler_outcomes(facts)
    problem_since = next((finding.since for finding in status.findings if finding.since), None)
    minute_count = min(60, max(5, int(max(map(facts.age, [*stats_by_minute, *handled, problem_since])) // 60) + 1))
    minutes = [facts.now.replace(second=0, microsecond=0) - ago * _MINUTE for ago in range(minute_count, -1, -1)]
    seconds_ago = [max(0.0, facts.age(minute + _MINUTE)) for minute in minutes]
    span_seconds = facts.age(minutes[1])

    def build_graph(by_minute: Sequence[float], current: float) -> Graph:
        values = [*by_minute[:-1], current]
        top = max(*values, 1)
        pairs = zip(seconds_ago, values, strict=True)
        points = " ".join(f"{100 - 100 * ago / span_seconds:.1f},{100 - 100 * value / top:.1f}" for ago, value in pairs)
        return Graph(current, max(*by_minute, current), points)

    def build_rate_graph(counts: Counter[datetime]) -> Graph:
        return build_graph([counts[minute] / 60 for minute in minutes], _current_rate(counts, facts.now))

    oldest_age, dead_count = status.oldest_age or 0.0, facts.count("DEAD")
    # No statistics are written while no relay runs. To fill such gaps, take the event that is the oldest now, and
    # compute how old it was in each earlier minute.
    ages = [
        max([0.0, oldest_age - ago, *(row.oldest_age for row in stats_by_minute[minute])])
        for minute, ago in zip(minutes, seconds_ago, strict=True)
    ]
    waiting = [sum(row.waiting for row in stats_by_minute[minute]) for minute in minutes]
    rates = [sum(row.sent for row in stats_by_minute[minute]) / 60 for minute in minutes]
    new_dead = [sum(row.dead for row in stats_by_minute[minute]) for minute in minutes]
    problem_age = facts.age(problem_since)
    return History(
        minute_count,
        problem_since,
        problem_x=100 - 100 * problem_age / span_seconds
        if problem_since and 0 <= problem_age <= span_seconds
        else None,
        oldest=build_graph(ages, oldest_age),
        waiting=build_graph(waiting, facts.count("READY", "RETRY", "HELD")),
        rate=build_graph(rates, _publish_rate(facts, facts.stats)),
        # Estimate each minute's total by subtracting the later dead letters from the current total.
        dead=build_graph(
            [max(count, dead_count - sum(new_dead[index + 1 :])) for index, count in enumerate(new_dead)], dead_count
        ),
        handled=build_rate_graph(handled),
        failed=build_rate_graph(failed),
    )


def measure_handled_rate(facts: Facts) -> float:
    """Return the events that all consumers apply per second. Events that fail or are parked do not count."""
    handled, _ = _count_handler_outcomes(facts)
    return _current_rate(handled, facts.now)


def _current_rate(counts: Counter[datetime], now: datetime) -> float:
    """Return the rate per second over the current and the previous minute."""
    minute = now.replace(second=0, microsecond=0)
    return (counts[minute - _MINUTE] + counts[minute]) / (60 + now.second)


def _count_handler_outcomes(facts: Facts) -> tuple[Counter[datetime], Counter[datetime]]:
    """Return the applied events and the failed attempts of all consumers, by minute."""
    handled, failed = Counter[datetime](), Counter[datetime]()
    for beat in {beat.instance: beat for consumer in facts.consumers for beat in consumer.heartbeats}.values():
        for row in beat.report.history:
            # Round to the nearest minute, because the process's clock may differ from the database's.
            middle = facts.now - timedelta(seconds=max(0.0, beat.age + row.age - 30))
            handled[middle.replace(second=0, microsecond=0)] += row.handled
            failed[middle.replace(second=0, microsecond=0)] += row.failed
    return handled, failed


def find_blocker(findings: Sequence[Finding], destination: str) -> Finding | None:
    """Return the finding that currently prevents publishing to this destination, if any."""
    for finding in findings:
        applies_here = finding.cause in _CAUSES_BLOCKING_ONE_DESTINATION and finding.subject in ("", destination)
        if applies_here or finding.cause in _CAUSES_BLOCKING_ALL_DESTINATIONS:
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
    scale = max(1.0, facts.count("DEAD") / max(1, sum(group.events for group in dead_groups)))
    names = {*backlogs, *(group.destination for group in dead_groups), *(row.destination for row in facts.stats)} - {""}
    rows = [
        DestinationRow(
            name,
            stopped=find_blocker(status.findings, name) is not None,
            waiting=backlogs[name].waiting if name in backlogs else 0,
            oldest=backlogs[name].oldest_age if name in backlogs else None,
            rate=_publish_rate(facts, [row for row in facts.stats if row.destination == name]),
            held=sum(hold.keys for hold in holds if hold.destination == name),
            dead=round(scale * sum(group.events for group in dead_groups if group.destination == name)),
        )
        for name in names
    ]
    # Waits are rounded down to 5 seconds, so that destinations with similar waits stay in alphabetical order.
    return sorted(rows, key=lambda row: (-((row.oldest or 0) // 5), row.name))[:50]


def build_consumer_rows(inboxes: Sequence[InboxFacts], facts: Facts | None) -> list[ConsumerRow]:
    """Return one row for each consumer and source. `facts` is None if the outbox cannot be read."""
    latest_applied = {name: latest for inbox in inboxes for name, latest in inbox.latest_applied.items()}
    in_doubt = Counter(effect.consumer for inbox in inboxes for effect in inbox.in_doubt)
    rows = [
        ConsumerRow(
            state.name,
            state,
            latest_applied.get(state.name),
            state.count_parked("DEAD"),
            state.count_parked("RETRY", "HELD"),
            in_doubt.pop(state.name, 0),  # Count a consumer's effects only once, although it may have several rows.
        )
        for state in (facts.consumers if facts else ())
    ]
    parked = {summary.consumer: summary for summary in facts.parked} if facts else {}
    for name in sorted({*latest_applied, *parked, *in_doubt} - {row.name for row in rows}):
        summary = parked.get(name, ParkedFacts(name, "", ()))
        dead, waiting = (summary.count("DEAD"), summary.count("RETRY", "HELD")) if facts else (None, None)
        rows.append(ConsumerRow(name, None, latest_applied.get(name), dead, waiting, in_doubt[name]))
    return rows


def _publish_rate(facts: Facts, stats: Sequence[MinuteStats]) -> float:
    """Return the events published per second in the current and the previous minute."""
    return sum(row.sent for row in stats if facts.age(row.at) < 120) / (60 + facts.now.second)
