"""List, group, replay and discard dead letters.

The functions work on the relay's dead letters, which are in the outbox. With the argument `consumer`, they work on that
consumer's dead letters instead, and the connection must lead to the database of its inbox.

A bulk action has two steps. `take_snapshot` records which dead letters match, so that the operator can confirm their
number. `replay` or `discard` then changes exactly those dead letters. Events that fail after the snapshot are left out.

An event can have one dead letter for each destination. Operators refer to a dead letter by a name: its event ID, or
`row:<row ID>` if the event was deleted.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final, Literal, NamedTuple

from sqlalchemy import Connection, select

from pillarbox.db.clock import aware
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import inbox_parked, outbox_event
from pillarbox.errors import DeadLetterNotFoundError
from pillarbox.events.message import Message
from pillarbox.inbox import parking
from pillarbox.ops.sql import consumer_dead_letters, repair, unsent
from pillarbox.ops.sql.consumer_dead_letters import ParkedMessage, ParkedRow
from pillarbox.ops.sql.dead_letters import (
    PAGE_SIZE,
    DeadLetterFilter,
    DeadLetterRow,
    count_possibly_delivered,
    iter_dead_rows,
    parse_row_name,
    read_dead_by_row_ids,
    read_dead_or_discarded,
)
from pillarbox.ops.sql.deliveries import read_deliveries
from pillarbox.ops.sql.events import RepairRecord, get_by_event_ids, get_by_row_ids, read_repairs
from pillarbox.process.clock import Clock, SystemClock

BATCH_SIZE: Final = 200
"""The maximum number of deliveries changed in one transaction."""

NO_SUCH_EVENT: Final = "no such event"

_NUMBERS_AND_IDS: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d[\d,.]*")
_NO_FILTER: Final = DeadLetterFilter()
_MAX_GROUPS: Final = 1_000
_POLL_INTERVAL: Final = 0.2


class DeadLetter(NamedTuple):
    """A delivery that is no longer retried. `state` is DEAD or DISCARDED.

    If the event was deleted, `event_id` has the form `row:<row ID>`. For a consumer, `destination` is the topic or
    queue that it reads, and `get_dead_letter` also returns the states RETRY and HELD. `cause` is the kind of
    failure, as stored in `outbox_parked` or `inbox_parked`.
    """

    event_id: str
    event_type: str
    destination: str
    destination_no: int
    attempts: int
    error: str
    error_at: datetime | None
    replays: int
    state: str = "DEAD"
    consumer: str | None = None
    cause: str | None = None


class DeadLetterDetails(NamedTuple):
    message: Message | ParkedMessage
    letters: list[DeadLetter]
    repairs: list[RepairRecord]
    traceback: str = ""


def list_dead_letters(
    connection: Connection,
    limit: int = 100,
    after: str | None = None,
    *,
    criteria: DeadLetterFilter = _NO_FILTER,
    consumer: str | None = None,
) -> list[DeadLetter]:
    """Return dead letters in the order in which their events were added, starting after the event ID `after`.

    The result can exceed `limit` slightly, because the deliveries of one event are never split across pages. Without
    `criteria`, the result includes dead letters whose event was deleted.
    """
    if limit < 1:
        return []
    if consumer is not None:
        parked_rows = consumer_dead_letters.iter_dead_rows(connection, consumer, criteria, after)
        return [from_parked_row(row, consumer) for row in islice(parked_rows, limit)]
    after_id = 0 if after is None else _look_up_row_id(connection, after)
    rows = iter_dead_rows(connection, criteria, after=after_id, include_deleted=criteria == _NO_FILTER)
    if page := list(islice(rows, limit)):
        last_id = page[-1].id
        page += takewhile(lambda row: row.id == last_id, rows)
    return [from_outbox_row(row) for row in page]


def list_consumers_with_dead_letters(connection: Connection) -> list[str]:
    """Return the consumers that have dead letters in this database, which does not need to have an inbox."""
    return consumer_dead_letters.list_consumers(connection, "DEAD") if has_table(connection, inbox_parked.name) else []


def get_dead_letter(connection: Connection, event_id: str, *, consumer: str | None = None) -> DeadLetterDetails:
    """Return the details of a dead or discarded event, or of any event that the consumer has parked.

    Raises:
        DeadLetterNotFoundError: There is no such event, or it was deleted (PB-050).
    """
    if consumer is not None:
        return _get_parked_event(connection, consumer, event_id)
    rows = read_dead_or_discarded(connection, event_id)
    if not rows:
        raise DeadLetterNotFoundError(f"No dead letter has the event ID {event_id!r}.")
    event = connection.execute(select(outbox_event).where(outbox_event.c.id == rows[0].id)).one_or_none()
    if event is None:
        raise DeadLetterNotFoundError(
            f"The event of {event_id} was deleted manually. Only its error remains: {rows[0].error}.",
            fix=f"Run `pillarbox dead-letters discard {event_id}`. `prune --keep-dead` then removes the row.",
        )
    letters = [from_outbox_row(row) for row in rows]
    return DeadLetterDetails(_to_message(event), letters, read_repairs(connection, event.id, limit=None))


def _get_parked_event(connection: Connection, consumer: str, event_id: str) -> DeadLetterDetails:
    rows = consumer_dead_letters.read_rows(connection, consumer, [event_id])
    message = consumer_dead_letters.read_message(connection, consumer, event_id)
    if message is None or not rows:
        raise DeadLetterNotFoundError(
            f"The consumer {consumer} has no dead letter with the event ID {event_id!r}.",
            fix=f"Run `pillarbox dead-letters list --consumer {shlex.quote(consumer)}` to see its dead letters.",
        )
    return DeadLetterDetails(
        message,
        [from_parked_row(rows[0], consumer)],
        consumer_dead_letters.read_repairs(connection, consumer, event_id),
        consumer_dead_letters.read_tracebacks(connection, consumer, [event_id]).get(event_id, ""),
    )


def _look_up_row_id(connection: Connection, name: str) -> int:
    if (row_id := parse_row_name(name)) is not None:
        return row_id
    if events := get_by_event_ids(connection, [name]):
        return events[0].id
    raise DeadLetterNotFoundError(f"Cannot continue after {name!r}: there is no event with that ID.")


def from_outbox_row(row: DeadLetterRow) -> DeadLetter:
    return DeadLetter(
        row.name,
        row.event_type or "",
        row.destination.name,
        row.destination_no,
        row.attempts,
        row.error,
        aware(row.error_at),
        row.replays,
        row.state,
        cause=row.cause,
    )


def from_parked_row(row: ParkedRow, consumer: str) -> DeadLetter:
    event_type = row.event_type or ""
    return DeadLetter(
        row.event_id,
        event_type,
        row.source,
        0,
        row.attempts,
        row.error,
        row.error_at,
        row.replays,
        row.state,
        consumer,
        row.cause,
    )


def _to_message(event: Any) -> Message:
    return Message(
        event.event_id,
        event.event_type,
        event.schema_version,
        event.aggregate_type,
        event.aggregate_id,
        event.event_key,
        aware(event.occurred_at),
        event.headers,
        event.content_type,
        bytes(event.payload),
        event.destination,
        event.routing_key,
    )


# Grouping by error


@dataclass(frozen=True, slots=True)
class DeadLetterGroup:
    """Dead letters with the same type and destination, whose errors differ only in numbers and IDs.

    Attributes:
        event_type: None if the events were deleted, or are malformed messages without a type.
        error: The error of the first dead letter.
        event_id: The event ID of the first dead letter.
        error_prefix: The common prefix of all errors, which can be used as a filter.
        reason_id: See `reason_id`.
    """

    count: int
    event_type: str | None
    destination: str
    first_at: datetime
    last_at: datetime
    error: str
    event_id: str
    error_prefix: str
    reason_id: str
    consumer: str | None = None


@dataclass(frozen=True, slots=True)
class DeadLetterGroups:
    """The result of `group_by_reason`.

    Attributes:
        reasons: The groups, largest first.
        counted: The number of dead letters that were read, starting with the oldest.
        complete: False if a limit was reached before all dead letters were read.
    """

    reasons: tuple[DeadLetterGroup, ...]
    counted: int
    complete: bool


def reason_id(error: str) -> str:
    """Return a short hash that is the same for errors that differ only in numbers and IDs."""
    return hashlib.sha256(_NUMBERS_AND_IDS.sub("#", error).encode()).hexdigest()[:16]


def group_by_reason(
    connection: Connection, criteria: DeadLetterFilter, *, timeout: float = 0.15, consumer: str | None = None
) -> DeadLetterGroups:
    """Group dead letters by error. This reads at least one page, and stops after `timeout` seconds or 1,000 groups."""
    deadline, counted, complete = time.monotonic() + timeout, 0, True
    groups: dict[tuple[str, str, str], DeadLetterGroup] = {}
    if consumer is None:
        letters: Iterator[DeadLetter] = map(from_outbox_row, iter_dead_rows(connection, criteria, include_deleted=True))
    else:
        letters = (
            from_parked_row(row, consumer)
            for row in consumer_dead_letters.iter_dead_rows(connection, consumer, criteria)
        )
    for letter in letters:
        if len(groups) >= _MAX_GROUPS or (counted >= PAGE_SIZE and time.monotonic() > deadline):
            complete = False
            break
        key = (letter.event_type, letter.destination, reason_id(letter.error))
        groups[key] = _add_to_group(groups.get(key), letter)
        counted += 1
    return DeadLetterGroups(tuple(sorted(groups.values(), key=lambda group: -group.count)), counted, complete)


def _add_to_group(group: DeadLetterGroup | None, letter: DeadLetter) -> DeadLetterGroup:
    at, error = letter.error_at, letter.error
    assert at is not None  # Every dead letter has failed.
    if group is None:
        event_type, example = letter.event_type or None, letter.event_id
        return DeadLetterGroup(
            1, event_type, letter.destination, at, at, error, example, error, reason_id(error), letter.consumer
        )
    prefix = os.path.commonprefix([group.error_prefix, error])  # noqa: RUF071 - these are not paths
    first_at, last_at = min(at, group.first_at), max(at, group.last_at)
    return replace(group, count=group.count + 1, first_at=first_at, last_at=last_at, error_prefix=prefix)


# Actions on named dead letters


class NameLookup(NamedTuple):
    """The names from an operator that need special treatment. Names of ordinary dead letters are not listed.

    Attributes:
        not_dead: Names that are not dead letters, each with the event's actual state.
        without_event: Dead letters whose event was deleted. They can only be discarded.
        orphans: The orphans, which can be replayed or discarded.
        waiting: The events in `not_dead` that wait to be published. They can only be discarded.
    """

    not_dead: dict[str, str]
    without_event: list[str]
    orphans: list[str]
    waiting: list[str]


def look_up_names(connection: Connection, names: Sequence[str], *, consumer: str | None = None) -> NameLookup:
    """Classify event IDs and `row:<row ID>` names before they are replayed or discarded."""
    if consumer is not None:
        states = dict.fromkeys(names, NO_SUCH_EVENT)
        states |= {
            row.event_id: row.state.lower() for row in consumer_dead_letters.read_rows(connection, consumer, names)
        }
        return NameLookup({name: state for name, state in states.items() if state != "dead"}, [], [], [])
    event_ids = {row.name: row.event_id for row in iter_dead_rows(connection, names)}
    states_by_name: dict[str, set[str]] = {name: set() for name in names if name not in event_ids}
    for delivery in read_deliveries(connection, get_by_event_ids(connection, [*states_by_name])):
        states_by_name.setdefault(delivery.event.event_id, set()).add(delivery.state.lower())
    orphans = [name for name, states in states_by_name.items() if states == {"orphan"}]
    descriptions = {name: " and ".join(sorted(states)) or NO_SUCH_EVENT for name, states in states_by_name.items()}
    return NameLookup(
        {name: description for name, description in descriptions.items() if description != "orphan"},
        [name for name in names if name in event_ids and event_ids[name] is None],
        orphans,
        [name for name, states in states_by_name.items() if {*map(str.upper, states)} & {*unsent.WAITING_TO_SEND}],
    )


def discard_by_name(transactions: Transactions, names: Sequence[str], *, by: str, reason: str) -> int:
    """Discard these dead letters or orphans (see `NameLookup`), and unblock later events. Return how many."""
    batches = chunked(names, BATCH_SIZE)
    return sum(transactions.write(partial(repair.discard, names=batch, by=by, reason=reason)) for batch in batches)


def discard_waiting(transactions: Transactions, event_ids: Sequence[str], *, by: str, reason: str) -> list[str]:
    """Discard these waiting events (see `NameLookup`), and unblock later events. Return the discarded events' IDs."""
    discard_batch = partial(unsent.discard_waiting, by=by, reason=reason)
    batches = chunked(event_ids, BATCH_SIZE)
    return [event_id for batch in batches for event_id in transactions.write(partial(discard_batch, event_ids=batch))]


# Bulk actions


class Unfinished(NamedTuple):
    """A replayed event that has not succeeded. `has_failed` is False while it still waits for its first attempt."""

    event_id: str
    state: str
    error: str | None
    has_failed: bool


@dataclass(frozen=True, slots=True)
class RelaySnapshot:
    """A fixed set of the relay's dead letters, stored compactly (ten bytes each). It supports `len` and slicing.

    Attributes:
        last_failed_at: The time of the latest failure in the set. To continue an interrupted action, even in another
            process, pass this time to `take_snapshot`. The new snapshot then excludes later failures.
        possibly_delivered: The number of dead letters that the broker may have received, because it did not respond to
            an attempt.
    """

    row_ids: Sequence[int] = field(repr=False)
    destination_nos: Sequence[int] = field(repr=False)
    last_failed_at: datetime | None
    possibly_delivered: int

    def __len__(self) -> int:
        return len(self.row_ids)

    def __getitem__(self, part: slice) -> RelaySnapshot:
        return replace(self, row_ids=self.row_ids[part], destination_nos=self.destination_nos[part])

    def apply(self, connection: Connection, action: Literal["replay", "discard"], by: str, reason: str) -> int:
        """Change the rows that are still dead letters and have not failed since the snapshot. Return their number."""
        assert self.last_failed_at is not None
        wanted = set(zip(self.row_ids, self.destination_nos, strict=True))
        rows = [
            row
            for row in read_dead_by_row_ids(connection, self.row_ids)
            if (row.id, row.destination_no) in wanted and aware(row.error_at) <= self.last_failed_at
        ]
        change_rows = repair.replay_rows if action == "replay" else repair.discard_rows
        return change_rows(connection, rows, by=by, reason=reason)

    def read_first(self, connection: Connection) -> Unfinished | None:
        """Return the state of the first dead letter after its replay, or None if it has succeeded."""
        deliveries = read_deliveries(connection, get_by_row_ids(connection, [self.row_ids[0]]))
        first = next((state for state in deliveries if state.destination_no == self.destination_nos[0]), None)
        if first is None or first.state == "SENT":  # None: the event was published and has already been pruned.
            return None
        return Unfinished(first.event.event_id, first.state, first.error, first.state == "DEAD")


@dataclass(frozen=True, slots=True)
class ConsumerSnapshot:
    """Like `RelaySnapshot`, for a consumer's dead letters."""

    consumer: str
    event_ids: Sequence[str] = field(repr=False)
    last_failed_at: datetime | None
    possibly_delivered: int = 0  # The inbox prevents duplicates.

    @classmethod
    def of(cls, consumer: str, rows: Iterable[ParkedRow]) -> ConsumerSnapshot:
        times = {row.event_id: row.error_at for row in rows}
        return cls(consumer, [*times], max(filter(None, times.values()), default=None))

    def __len__(self) -> int:
        return len(self.event_ids)

    def __getitem__(self, part: slice) -> ConsumerSnapshot:
        return replace(self, event_ids=self.event_ids[part])

    def apply(self, connection: Connection, action: Literal["replay", "discard"], by: str, reason: str) -> int:
        rows = consumer_dead_letters.lock_rows(connection, self.consumer, self.event_ids)
        ids = [row.event_id for row in rows if row.state == "DEAD" and not _failed_after(row, self.last_failed_at)]
        return len(parking.act(connection, self.consumer, ids, action, parking.Operator(by, reason)))

    def read_first(self, connection: Connection) -> Unfinished | None:
        event_id = self.event_ids[0]
        for row in consumer_dead_letters.read_rows(connection, self.consumer, [event_id]):
            # The first failure is the result, because the consumer would retry the event for hours.
            has_failed = row.attempts > 0 or _failed_after(row, self.last_failed_at)
            return Unfinished(event_id, row.state, row.error, has_failed)
        is_discarded = consumer_dead_letters.is_discarded(connection, self.consumer, event_id)
        return Unfinished(event_id, "DISCARDED", None, has_failed=False) if is_discarded else None


DeadLetterSnapshot = RelaySnapshot | ConsumerSnapshot


def take_snapshot(
    connection: Connection,
    selection: DeadLetterFilter | Sequence[str],
    *,
    failed_by: datetime | None = None,
    consumer: str | None = None,
) -> DeadLetterSnapshot:
    """Record the dead letters that match a filter or a list of event IDs. Omit any that failed after `failed_by`."""
    if consumer is not None:
        parked_rows = consumer_dead_letters.iter_dead_rows(connection, consumer, selection)
        return ConsumerSnapshot.of(consumer, (row for row in parked_rows if not _failed_after(row, failed_by)))
    rows = iter_dead_rows(connection, selection)
    return build_snapshot(connection, (row for row in rows if not _failed_after(row, failed_by)))


def _failed_after(row: DeadLetterRow | ParkedRow, cutoff: datetime | None) -> bool:
    return cutoff is not None and row.error_at is not None and aware(row.error_at) > cutoff


def build_snapshot(connection: Connection, rows: Iterable[DeadLetterRow]) -> RelaySnapshot:
    row_ids, destination_nos, remaining = array("q"), array("h"), iter(rows)
    last_failed_at, possibly_delivered = None, 0
    while page := list(islice(remaining, PAGE_SIZE)):
        row_ids.extend(row.id for row in page)
        destination_nos.extend(row.destination_no for row in page)
        latest = aware(max(row.error_at for row in page))
        last_failed_at = max(latest, last_failed_at or latest)
        possibly_delivered += count_possibly_delivered(connection, page)
    return RelaySnapshot(row_ids, destination_nos, last_failed_at, possibly_delivered)


def replay(
    transactions: Transactions,
    letters: DeadLetterSnapshot,
    *,
    by: str,
    reason: str,
    rate: float = 500.0,
    clock: Clock | None = None,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[int]:
    """Replay the dead letters at up to `rate` per second (0 means no limit), yielding the size of each committed batch.

    A dead letter that another operator has replayed or discarded in the meantime is skipped, even if it has failed
    again. If the caller stops iterating early, the committed batches stay replayed and the other dead letters remain.

    Raises:
        ConfigError: `by` is empty or too long (PB-001).
    """
    repair.check_operator_name(by)
    clock = clock or SystemClock()
    for batch in _split(letters, BATCH_SIZE if rate <= 0 else max(1, min(BATCH_SIZE, int(rate)))):
        started = clock.monotonic()  # The rate is applied per batch, so a slow batch is not followed by a burst.
        if replayed := transactions.write(partial(batch.apply, action="replay", by=by, reason=reason)):
            yield replayed
            if rate > 0:
                sleep(max(0.0, started + replayed / rate - clock.monotonic()))


def discard(transactions: Transactions, letters: DeadLetterSnapshot, *, by: str, reason: str) -> int:
    """Discard the dead letters, and unblock the later events of their keys. Return the number discarded."""
    repair.check_operator_name(by)
    batches = _split(letters, BATCH_SIZE)
    return sum(transactions.write(partial(batch.apply, action="discard", by=by, reason=reason)) for batch in batches)


def wait_for_first(transactions: Transactions, letters: DeadLetterSnapshot, timeout: float) -> Unfinished | None:
    """Wait up to `timeout` seconds until the first dead letter succeeds or fails. The caller must have replayed it.

    Returns:
        None if it was published or processed, otherwise its current state.
    """
    deadline = time.monotonic() + timeout
    while True:
        first = transactions.read(letters.read_first)
        if first is None or first.has_failed or first.state == "DISCARDED" or time.monotonic() > deadline:
            return first
        time.sleep(_POLL_INTERVAL)


def _split(letters: DeadLetterSnapshot, size: int) -> Iterator[DeadLetterSnapshot]:
    return (letters[start : start + size] for start in range(0, len(letters), size))
