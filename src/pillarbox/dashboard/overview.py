"""From facts to the graphs and tables of the first screen. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from pillarbox.ops.consumers import InboxFacts
from pillarbox.ops.facts import Facts, Finding, Minute
from pillarbox.ops.status import Status

_MINUTE: Final = timedelta(minutes=1)
_STOP_ALL: Final = (
    "no-relay",
    "broker-unavailable",
    "lock",
    "crash-loop",
    "relay-stalled",
    "log-lost",
    "log-unreadable",
)
_STOP_ONE: Final = ("destination-missing", "too-few-replicas", "destination-rejects", "access-denied")


@dataclass(frozen=True, slots=True)
class Graph:
    """``points`` lie in a square of 100 by 100, as SVG writes them."""

    now: float
    peak: float
    points: str


@dataclass(frozen=True, slots=True)
class Hour:
    """The last ``minutes``: an hour, or as much of it as has a history. ``mark`` is where trouble ``began``, of 100."""

    minutes: int
    began: datetime | None
    mark: float | None
    oldest: Graph
    waiting: Graph
    rate: Graph
    dead: Graph


@dataclass(frozen=True, slots=True)
class DestinationRow:
    name: str
    stopped: bool
    waiting: int
    oldest: float | None
    rate: float
    held: int
    dead: int


@dataclass(frozen=True, slots=True)
class ConsumerRow:
    """``behind`` and ``duplicates`` are None without the consumer's metrics."""

    name: str
    newest: tuple[datetime, float] | None
    behind: float | None
    duplicates: int | None
    set_aside: int
    in_doubt: int


def hour(status: Status) -> Hour:
    """A point for each minute that is over, and one for this moment."""
    facts, rows = status.facts, defaultdict(list)
    for one in facts.minutes:
        rows[one.at].append(one)
    began = next((one.since for one in status.findings if one.since), None)
    count = min(60, max(5, int(max(map(facts.age, [*rows, began])) // 60) + 1))
    starts = [facts.now.replace(second=0, microsecond=0) - n * _MINUTE for n in range(count, -1, -1)]
    span = facts.age(starts[1])
    places = [100 - 100 * max(0.0, facts.age(at + _MINUTE)) / span for at in starts]

    def graph(past: Sequence[float], now: float) -> Graph:
        values = [*past[:-1], now]
        top = max(*values, 1)
        points = (f"{x:.1f},{100 - 100 * value / top:.1f}" for x, value in zip(places, values, strict=True))
        return Graph(now, max(*past, now), " ".join(points))

    oldest, dead = status.oldest_age or 0.0, facts.count("DEAD")
    # Without a relay nobody writes minutes; but what waits now has waited then.
    ages = [
        max([0.0, oldest - max(0.0, facts.age(at + _MINUTE)), *(one.oldest_age for one in rows[at])]) for at in starts
    ]
    died = [sum(one.dead for one in rows[at]) for at in starts]
    return Hour(
        count,
        began,
        100 - 100 * facts.age(began) / span if began and 0 <= facts.age(began) <= span else None,
        graph(ages, oldest),
        graph([sum(one.waiting for one in rows[at]) for at in starts], facts.count("READY", "RETRY", "HELD")),
        graph([sum(one.sent for one in rows[at]) / 60 for at in starts], _rate(facts, facts.minutes)),
        graph([max(died[n], dead - sum(died[n + 1 :])) for n in range(len(starts))], dead),
    )


def obstacle(findings: Sequence[Finding], destination: str) -> Finding | None:
    """What keeps events for this destination from being sent now."""
    stops = (f for f in findings if f.cause in _STOP_ALL or (f.cause in _STOP_ONE and f.subject in ("", destination)))
    return next(stops, None)


def destinations(status: Status) -> list[DestinationRow]:
    """The one that has waited longest first. Of many dead letters, each has the share that it has among the newest."""
    facts = status.facts
    waiting = {one.name: one for one in facts.backlog.destinations} if facts.backlog else {}
    dead = [one for one in facts.failures if one.state == "DEAD"]
    scale = max(1.0, facts.count("DEAD") / max(1, sum(one.events for one in dead)))
    names = {*waiting, *(one.destination for one in dead), *(one.destination for one in facts.minutes)} - {""}
    rows = [
        DestinationRow(
            name,
            obstacle(status.findings, name) is not None,
            waiting[name].waiting if name in waiting else 0,
            waiting[name].oldest_age if name in waiting else None,
            _rate(facts, [one for one in facts.minutes if one.destination == name]),
            sum(one.keys for one in facts.holds if one.destination == name and one.mode in ("dead", "backoff")),
            round(scale * sum(one.events for one in dead if one.destination == name)),
        )
        for name in names
    ]
    return sorted(rows, key=lambda one: (-((one.oldest or 0) // 5), one.name))[:50]


def consumers(inboxes: Sequence[InboxFacts], samples: Sequence[tuple[str, str, float]]) -> list[ConsumerRow]:
    """A row for each name; several processes of one consumer count together."""
    newest = {name: mark for inbox in inboxes for name, mark in inbox.newest.items()}
    aside = [one.consumer for inbox in inboxes for one in inbox.given_up for _ in one.event_ids]
    doubts = [one.consumer for inbox in inboxes for one in inbox.in_doubt]
    values = defaultdict(list)
    for metric, name, value in samples:
        values[metric, name].append(value)
    return [
        ConsumerRow(
            name,
            newest.get(name),
            max(values["lag_seconds", name], default=None),
            round(sum(values["duplicates_total", name])) if values["duplicates_total", name] else None,
            aside.count(name),
            doubts.count(name),
        )
        for name in sorted({*newest, *aside, *doubts, *(name for _, name, _ in samples)})
    ]


def _rate(facts: Facts, minutes: Sequence[Minute]) -> float:
    """Sent a second, in this minute and the one before."""
    return sum(one.sent for one in minutes if facts.age(one.at) < 120) / (60 + facts.now.second)
