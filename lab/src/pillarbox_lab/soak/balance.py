"""The balance of a soak: every event by its id, in all places. Pure.

What counts is only what the servers hold when all has come to rest. The processes' own words are not asked.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Literal, NamedTuple

from pillarbox_lab.model import Model

FindingKind = Literal["ghost", "loss", "not applied", "applied twice", "order", "unfinished", "tables"]


class KeyRecord(NamedTuple):
    """One record in the broker, in the order in which the broker keeps its key's records.

    ``number`` counts the events of ``key`` from 1, in the order of the transactions that wrote them.
    """

    event_id: str
    key: str
    number: int
    place: str


class ServerRows(Model, frozen=True):
    """What the servers hold. Ids as often as there are rows.

    ``business``: event id and key of each business row. ``outbox``: event id and row id of each event. ``waiting``:
    event id and state of what is neither sent nor settled. ``sent``: a receipt for each. ``applied``: the consumer's
    rows, ``marks`` its inbox.
    """

    business: Mapping[str, str]
    outbox: Mapping[str, int]
    waiting: Mapping[str, str]
    sent: Sequence[str]
    told: Sequence[KeyRecord]
    marks: Sequence[str]
    applied: Sequence[str]


class Finding(Model, frozen=True):
    """One thing that is wrong with one event, in a sentence."""

    kind: FindingKind
    event_id: str
    sentence: str


class Balance(Model, frozen=True):
    """Counts, and what is wrong. ``findings`` is empty when every promise was kept.

    ``duplicates`` are records beyond the first of each event, ``repeated`` how many events had any, ``most`` how often
    the most repeated one was sent.
    """

    business: int
    events: int
    records: int
    duplicates: int
    repeated: int
    most: int
    marks: int
    applied: int
    keys: int
    findings: tuple[Finding, ...] = ()

    @property
    def balanced(self) -> bool:
        """True when every promise was kept."""
        return not self.findings

    def count(self, kind: FindingKind) -> int:
        """How many findings of a kind."""
        return sum(one.kind == kind for one in self.findings)


def balance(rows: ServerRows) -> Balance:
    """Compare event ids and orders.

    >>> told = [KeyRecord("a", "k", 1, "t[0]@0"), KeyRecord("a", "k", 1, "t[0]@1")]
    >>> found = balance(ServerRows({"a": "k"}, {"a": 1}, {}, ["a"], told, ["a"], ["a"]))
    >>> found.balanced, found.duplicates
    (True, 1)
    """
    times = Counter(one.event_id for one in rows.told)
    findings = (
        *_ghosts(rows),
        *_losses(rows, times),
        *_applied(rows, times),
        *_tables(rows),
        *_order_breaks(rows.told),
    )
    return Balance(
        business=len(rows.business),
        events=len(rows.outbox),
        records=len(rows.told),
        duplicates=len(rows.told) - len(times),
        repeated=sum(count > 1 for count in times.values()),
        most=max(times.values(), default=0),
        marks=len(rows.marks),
        applied=len(rows.applied),
        keys=len(set(rows.business.values())),
        findings=findings,
    )


def _ghosts(rows: ServerRows) -> Iterator[Finding]:
    for event_id in sorted({one.event_id for one in rows.told} - rows.business.keys()):
        yield Finding("ghost", event_id, "The broker has it, and no business row was committed.")
    for event_id in sorted(set(rows.applied) - rows.business.keys()):
        yield Finding("ghost", event_id, "A consumer applied it, and no business row was committed.")


def _losses(rows: ServerRows, times: Mapping[str, int]) -> Iterator[Finding]:
    for event_id in rows.business:
        # What waits in the outbox, or was set aside there, is not lost: that is another finding.
        if event_id not in times and event_id not in rows.waiting:
            yield Finding("loss", event_id, "The business row is committed, the broker never got it, nothing waits.")


def _applied(rows: ServerRows, times: Mapping[str, int]) -> Iterator[Finding]:
    done = Counter(rows.applied)
    for event_id in rows.business:
        if event_id in times and event_id not in done:
            yield Finding("not applied", event_id, "The broker has it, and the consumer never applied it.")
    for event_id, count in done.items():
        if count > 1:
            yield Finding("applied twice", event_id, f"The consumer applied it {count} times.")


def _tables(rows: ServerRows) -> Iterator[Finding]:
    """Rows that must come in pairs."""
    yield from _differences(rows.business.keys(), rows.outbox.keys(), "a business row", "an outbox row")
    yield from _differences(set(rows.applied), set(rows.marks), "an effect", "an inbox mark")
    for event_id, state in rows.waiting.items():
        yield Finding("unfinished", event_id, f"It is {state} in the outbox after everything came to rest.")
    receipts = Counter(rows.sent)
    for event_id in rows.outbox:
        if event_id not in rows.waiting and receipts[event_id] != 1:
            yield Finding("tables", event_id, f"It does not wait, and has {receipts[event_id]} receipts.")


def _differences(these: Set[str], those: Set[str], one: str, other: str) -> Iterator[Finding]:
    for event_id in sorted(these - those):
        yield Finding("tables", event_id, f"There is {one} and not {other}.")
    for event_id in sorted(those - these):
        yield Finding("tables", event_id, f"There is {other} and not {one}.")


def _order_breaks(told: Sequence[KeyRecord]) -> Iterator[Finding]:
    """First occurrences of each key have to be 1, 2, 3, …; what is missing is a loss and not told twice."""
    highest: dict[str, int] = defaultdict(int)
    seen: set[str] = set()
    for one in told:
        if one.event_id in seen:
            continue
        seen.add(one.event_id)
        if one.number < highest[one.key]:
            yield Finding(
                "order",
                one.event_id,
                f"Number {one.number} of {one.key} came at {one.place}, after number {highest[one.key]}.",
            )
        highest[one.key] = max(highest[one.key], one.number)
