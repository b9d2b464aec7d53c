"""Verify a soak test by comparing event IDs across the databases and the broker.

Only the data that the servers hold at the end counts. The processes' own reports are ignored. This module does no I/O.

A *business row* is the application's own row, written in the same transaction as its event. A *ghost* is an event that
was published without a committed business row. An *effect* is the row that the consumer's handler writes for an event.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Literal, NamedTuple

from pillarbox_lab.model import Model

FindingKind = Literal["ghost", "loss", "not applied", "applied twice", "order", "unfinished", "tables"]


class KeyRecord(NamedTuple):
    """A record in the broker, with its ordering key.

    ``number`` is the event's sequence number within its key. It starts at 1 and follows the commit order.
    """

    event_id: str
    key: str
    number: int
    position: str


class Call(NamedTuple):
    """A successful call of a handler without a transaction, by a process such as ``consumer-1`` at a Unix time."""

    event_id: str
    process: str
    at: float


class Disruption(NamedTuple):
    """A period in which a fault may repeat the handler calls of one process, or of all if ``process`` is None."""

    process: str | None
    start: float
    end: float

    def affects(self, call: Call) -> bool:
        return self.process in (None, call.process) and self.start <= call.at <= self.end


class ServerRows(Model, frozen=True):
    """The data that the databases and the broker hold. Each sequence has one item per row, so IDs can repeat.

    Attributes:
        business: The ordering key of each business row, by event ID.
        outbox: The row ID of each event in the outbox, by event ID.
        pending: The state of each event that the outbox has not sent, including dead letters, by event ID.
        sent: The event ID of each receipt, the outbox's record that an event was sent.
        records: The broker's records. The records of one key are in the broker's order. None if the lab cannot
            read the broker.
        inbox: The event ID of each inbox record.
        applied: The event ID of each row that the consumer's handler wrote, in the order of writing.
        calls: The calls of a handler without a transaction, in the order of writing.
        parked: The state of each event that the consumer has parked, by event ID.
        replays: The number of times that a dead letter of the consumer was replayed.
    """

    business: Mapping[str, str]
    outbox: Mapping[str, int]
    pending: Mapping[str, str]
    sent: Sequence[str]
    records: Sequence[KeyRecord] | None
    inbox: Sequence[str]
    applied: Sequence[str]
    calls: Sequence[Call] = ()
    parked: Mapping[str, str] = {}
    replays: int = 0


class Finding(Model, frozen=True):
    """A violated guarantee, and the event that it affects."""

    kind: FindingKind
    event_id: str
    message: str


class Verification(Model, frozen=True):
    """The counts and findings of a soak test.

    Attributes:
        business: The number of business rows.
        events: The number of events in the outbox.
        records: The number of records in the broker. None if the lab cannot read the broker.
        duplicates: The number of records beyond the first of each event.
        repeated: The number of events that have duplicates.
        max_copies: The highest number of records for one event.
        inbox: The number of inbox records.
        applied: The number of rows that the consumer's handler wrote.
        keys: The number of distinct ordering keys.
        findings: The violated guarantees.
        replays: The number of times that a dead letter of the consumer was replayed.
        repeated_calls: The number of calls of a handler without a transaction beyond the first of each event.
    """

    business: int
    events: int
    records: int | None
    duplicates: int
    repeated: int
    max_copies: int
    inbox: int
    applied: int
    keys: int
    findings: tuple[Finding, ...] = ()
    replays: int = 0
    repeated_calls: int = 0

    @property
    def passed(self) -> bool:
        """Whether all guarantees held."""
        return not self.findings

    def count(self, kind: FindingKind) -> int:
        return sum(finding.kind == kind for finding in self.findings)


def verify(rows: ServerRows, *, ordered: bool = True, disruptions: Sequence[Disruption] = ()) -> Verification:
    """Check for ghost messages, losses, repeated effects, inconsistent tables and events out of order.

    With ``ordered=False``, the consumer may apply the events of one key in any order. A handler without a
    transaction may be repeated only because of one of the ``disruptions``.

    >>> records = [KeyRecord("a", "k", 1, "t[0]@0"), KeyRecord("a", "k", 1, "t[0]@1")]
    >>> verification = verify(ServerRows({"a": "k"}, {"a": 1}, {}, ["a"], records, ["a"], ["a"]))
    >>> verification.passed, verification.duplicates
    (True, 1)
    """
    records = rows.records or ()
    record_counts = Counter(record.event_id for record in records)
    findings = (
        *_find_ghosts(rows, record_counts),
        *_find_losses(rows, set(rows.applied) if rows.records is None else record_counts.keys()),
        *_check_effects(rows, record_counts),
        *_check_repeats(rows, disruptions, ordered=ordered),
        *_check_tables(rows),
        *_check_order(records),
        *(_check_applied_order(rows) if ordered else ()),
    )

    return Verification(
        business=len(rows.business),
        events=len(rows.outbox),
        records=None if rows.records is None else len(records),
        duplicates=len(records) - len(record_counts),
        repeated=sum(count > 1 for count in record_counts.values()),
        max_copies=max(record_counts.values(), default=0),
        inbox=len(rows.inbox),
        applied=len(rows.applied),
        keys=len(set(rows.business.values())),
        findings=findings,
        replays=rows.replays,
        repeated_calls=len(rows.calls) - len({call.event_id for call in rows.calls}),
    )


def _find_ghosts(rows: ServerRows, record_counts: Mapping[str, int]) -> Iterator[Finding]:
    for event_id in sorted(record_counts.keys() - rows.business.keys()):
        yield Finding("ghost", event_id, "The broker has the event, but no business row was committed.")
    for event_id in sorted(set(rows.applied) - rows.business.keys()):
        yield Finding("ghost", event_id, "A consumer applied the event, but no business row was committed.")


def _find_losses(rows: ServerRows, delivered: Set[str]) -> Iterator[Finding]:
    for event_id in rows.business:
        # An event that is still pending or dead-lettered is not lost. It is reported as unfinished instead.
        if event_id not in delivered and event_id not in rows.pending and event_id not in rows.parked:
            yield Finding("loss", event_id, "The business row is committed, but its event was lost.")


def _check_effects(rows: ServerRows, record_counts: Mapping[str, int]) -> Iterator[Finding]:
    effects = Counter(rows.applied)
    for event_id in rows.business:
        if event_id in record_counts and event_id not in effects:
            yield Finding("not applied", event_id, "The broker has the event, but the consumer never applied it.")
    for event_id, count in effects.items():
        if count > 1 and not rows.calls:
            yield Finding("applied twice", event_id, f"The consumer applied the event {count} times.")


def _check_repeats(rows: ServerRows, disruptions: Sequence[Disruption], *, ordered: bool) -> Iterator[Finding]:
    """Check that a fault explains each repeated call of a handler without a transaction.

    Either the previous call's process failed before it recorded the event, or this call's process had lost its lease.
    Only the second case allows a repeat after a later event of the key.
    """
    previous: dict[str, Call] = {}
    newest: dict[str | None, str] = {}  # by key, the event whose first call was last
    for call in rows.calls:
        event_id = call.event_id
        key = rows.business.get(call.event_id)
        if event_id not in previous:
            newest[key] = event_id
        elif not any(disruption.affects(call) for disruption in disruptions):
            if not any(disruption.affects(previous[event_id]) for disruption in disruptions):
                yield Finding("applied twice", event_id, f"{call.process} repeated the handler without a fault.")
            elif ordered and newest[key] != event_id:
                yield Finding("order", event_id, f"The handler was repeated after the later event {newest[key]}.")

        previous[event_id] = call


def _check_tables(rows: ServerRows) -> Iterator[Finding]:
    """Find unfinished deliveries, and rows whose counterpart in another table is missing."""
    yield from _find_unpaired(rows.business.keys(), rows.outbox.keys(), "a business row", "an outbox row")
    yield from _find_unpaired(set(rows.applied), set(rows.inbox), "an effect", "an inbox record")
    for event_id, state in rows.pending.items():
        yield Finding("unfinished", event_id, f"The event is still {state} in the outbox at the end of the test.")
    for event_id, state in rows.parked.items():
        yield Finding("unfinished", event_id, f"The event is still parked as {state} at the end of the test.")

    receipts = Counter(rows.sent)
    for event_id in rows.outbox:
        if event_id not in rows.pending and receipts[event_id] != 1:
            yield Finding("tables", event_id, f"The event is not pending, but has {receipts[event_id]} receipts.")


def _find_unpaired(left: Set[str], right: Set[str], left_name: str, right_name: str) -> Iterator[Finding]:
    for event_id in sorted(left - right):
        yield Finding("tables", event_id, f"The event has {left_name} without {right_name}.")
    for event_id in sorted(right - left):
        yield Finding("tables", event_id, f"The event has {right_name} without {left_name}.")


def _check_applied_order(rows: ServerRows) -> Iterator[Finding]:
    """Check that each key's events were applied in the order of their row IDs, which is their commit order."""
    latest: dict[str, str] = {}
    for event_id in dict.fromkeys(rows.applied):
        if event_id not in rows.business or event_id not in rows.outbox:
            continue  # reported by the other checks

        key = rows.business[event_id]
        if key in latest and rows.outbox[event_id] < rows.outbox[latest[key]]:
            yield Finding("order", event_id, f"This event of {key} was applied after the later event {latest[key]}.")
        else:
            latest[key] = event_id


def _check_order(records: Sequence[KeyRecord]) -> Iterator[Finding]:
    """Check that each key's events are in ascending order, ignoring duplicates. `_find_losses` reports the gaps."""
    highest: dict[str, int] = defaultdict(int)
    seen: set[str] = set()
    for record in records:
        if record.event_id in seen:
            continue

        seen.add(record.event_id)
        if record.number < highest[record.key]:
            yield Finding(
                "order",
                record.event_id,
                f"Event {record.number} of {record.key} is at {record.position}, after event {highest[record.key]}.",
            )
        highest[record.key] = max(highest[record.key], record.number)
