"""List, search and group the failures of the relay, or of one consumer.

A failure is a dead letter, or an event that waits for a retry. A `consumer` needs a connection to the database of its
inbox. None stands for the relay and its outbox, where an event can have one failure for each destination.

No number separates groups: nothing in an error's text tells a status code from an ID. A group instead counts the values
in each place of its text. An action later changes only the failures that still fit those places.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import islice
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, select

from pillarbox.core.relay.sql.repair.failures import (
    FailureFilter,
    FailureRow,
    count_held,
    iter_failed_rows,
    read_failed_or_discarded,
)
from pillarbox.db.clock import aware
from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_parked, outbox_event
from pillarbox.db.sql.events import EventFilter, RepairRecord, read_repairs, to_message
from pillarbox.errors import FailureNotFoundError
from pillarbox.events.message import Message
from pillarbox.ops.sql import consumer_failures
from pillarbox.ops.sql.consumer_failures import ConsumerFailureRow, ParkedMessage
from pillarbox.support.text.commands import quote_arguments
from pillarbox.support.text.error_kinds import PLACE, error_kind, split_error

Selection = FailureFilter | Sequence[str]
"""A filter, or event IDs."""

EXAMPLES_PER_GROUP: Final = 20

MAX_VALUES: Final = 20
"""A place with more values than this is shown as varying, without its values."""

_GENERATED_ID: Final = re.compile(r"[^\W_]{7}|[\w-]{16}")  # Longer than a code such as 503, 42P01 or ORA-00060.
_TIME: Final = re.compile(r"\d:\d\d\b")
_MAX_GROUPS: Final = 1_000


class FailureSummary(NamedTuple):
    """An event that the relay could not publish, or that a consumer could not process.

    Attributes:
        event_id: If the event was deleted from the outbox, this has the form `row:<row ID>`.
        destination: For a consumer, the topic or queue that it reads.
        state: DEAD or RETRY. `FailureDetails` can also have the relay's DISCARDED and a consumer's HELD events.
        consumer: None for the relay.
        cause: The kind of failure, as stored in `pillarbox_parked` or `pillarbox_inbox_parked`.
        due_at: The time of the next attempt. This and `held` are set only in a page and in `FailureDetails`.
        held: The number of later events with the same key that wait for this event.
    """

    event_id: str
    event_type: str
    destination: str
    destination_no: int
    attempts: int
    error: str
    error_at: datetime | None
    replays: int
    state: str
    consumer: str | None
    cause: str | None
    key: str | None
    due_at: datetime | None = None
    held: int | None = None


class FailureDetails(NamedTuple):
    message: Message | ParkedMessage
    failures: list[FailureSummary]
    repairs: list[RepairRecord]
    traceback: str = ""


def iter_rows(
    connection: Connection, consumer: str | None, selection: Selection, *, include_deleted: bool = False
) -> Iterator[Any]:
    """Yield the selected failures, oldest first. Those of the relay are `FailureRow`s."""
    if consumer is None:
        return iter_failed_rows(connection, selection, include_deleted=include_deleted)
    return consumer_failures.iter_failed_rows(connection, consumer, selection)


def read_page(
    connection: Connection, consumer: str | None, criteria: Selection, limit: int, offset: int = 0
) -> tuple[list[FailureSummary], int]:
    """Skip up to `offset` failures. Return the next `limit` failures, and the number that was skipped."""
    rows = iter_rows(connection, consumer, criteria, include_deleted=True)
    skipped = sum(1 for _ in islice(rows, offset))
    page = list(islice(rows, limit))
    if consumer is None:
        return _add_relay_holds(connection, page), skipped
    return _add_consumer_holds(connection, consumer, page), skipped


def _add_relay_holds(connection: Connection, rows: Sequence[FailureRow]) -> list[FailureSummary]:
    failures = []
    for row, held in zip(rows, count_held(connection, rows), strict=True):
        due_at = aware(row.due_at) if row.due_at else None
        failures.append(summarize(row)._replace(due_at=due_at, held=held))
    return failures


def _add_consumer_holds(
    connection: Connection, consumer: str, rows: Sequence[ConsumerFailureRow]
) -> list[FailureSummary]:
    holds = consumer_failures.read_holds(connection, consumer, [row.key_hash for row in rows])
    by_head = {hold.head_event_id: hold for hold in holds}

    failures = []
    for row in rows:
        failure = summarize(row)
        hold = by_head.get(failure.event_id)
        if hold:
            failure = failure._replace(due_at=hold.due_at, held=hold.waiting)
        failures.append(failure)
    return failures


class ConsumerMatches(NamedTuple):
    """The consumers' failures that match a search. If `complete` is False, there are older ones."""

    failures: list[FailureSummary]
    complete: bool = True


def search_consumers(
    connection: Connection, criteria: EventFilter, limit: int, consumer: str | None = None
) -> ConsumerMatches:
    """Return the newest matching failures of one or all consumers. The database does not need to have an inbox."""
    if not has_table(connection, inbox_parked.name):
        return ConsumerMatches([])

    rows = consumer_failures.search(connection, criteria, limit + 1, consumer)
    return ConsumerMatches(list(map(summarize, rows[:limit])), complete=len(rows) <= limit)


def read_relay_details(connection: Connection, event_id: str) -> FailureDetails | None:
    """Return the details of an event that has failed in the relay or was discarded.

    Raises:
        FailureNotFoundError: The event was deleted from the outbox (PB-050).
    """
    rows = read_failed_or_discarded(connection, event_id)
    if not rows:
        return None

    event = connection.execute(select(outbox_event).where(outbox_event.c.id == rows[0].id)).one_or_none()
    if event is None:
        raise FailureNotFoundError(
            f"The event of {event_id} was deleted manually. Only its error remains: {rows[0].error}.",
            fix=f"Run `pillarbox failures discard {quote_arguments(event_id)}`."
            " `prune --keep-dead` then removes the row.",
        )

    repairs = read_repairs(connection, event.id, limit=None)
    return FailureDetails(to_message(event), _add_relay_holds(connection, rows), repairs)


def read_consumer_details(connection: Connection, consumer: str, event_id: str) -> FailureDetails | None:
    """Return the details of any event that the consumer has parked."""
    rows = consumer_failures.read_rows(connection, consumer, [event_id])
    message = consumer_failures.read_message(connection, consumer, event_id)
    if message is None or not rows:
        return None

    return FailureDetails(
        message=message,
        failures=_add_consumer_holds(connection, consumer, rows),
        repairs=consumer_failures.read_repairs(connection, consumer, event_id),
        traceback=consumer_failures.read_tracebacks(connection, consumer, [event_id]).get(event_id, ""),
    )


def summarize(row: FailureRow | ConsumerFailureRow) -> FailureSummary:
    if isinstance(row, FailureRow):
        event_id, destination, destination_no, consumer = row.name, row.destination.name, row.destination_no, None
    else:
        event_id, destination, destination_no, consumer = row.event_id, row.source, 0, row.consumer

    return FailureSummary(
        event_id=event_id,
        event_type=row.event_type or "",
        destination=destination,
        destination_no=destination_no,
        attempts=row.attempts,
        error=row.error,
        error_at=row.error_at and aware(row.error_at),
        replays=row.replays,
        state=row.state,
        consumer=consumer,
        cause=row.cause,
        key=row.key,
    )


# Grouping by error


class Place(NamedTuple):
    """A place in the text of a group's errors.

    Attributes:
        number: Its position among the values of `split_error`, from 1.
        values: Each value with its number of failures, most frequent first. Empty if there are too many.
        varies: True if any other value fits too.
    """

    number: int
    values: dict[str, int]
    varies: bool


@dataclass(slots=True)
class FailureGroup:
    """One owner's failures with the same type and destination, whose errors have the same `error_kind`.

    Attributes:
        event_type: None if the events were deleted, or are malformed messages without a type.
        error: The error of the first failure.
        event_id: The event ID of the first failure.
        reason_id: See `reason_id`.
        dead: The number of dead letters among the `count` failures.
        pattern: The text of all errors, with `{1}`, `{2}` and so on in the places where they differ.
        places: The places in which the errors differ, or in which a retry can have another value.
        examples: The first failures.
    """

    consumer: str | None
    event_type: str | None
    destination: str
    reason_id: str
    error: str
    event_id: str
    last_at: datetime
    count: int = 0
    dead: int = 0
    pattern: str = ""
    places: list[Place] = field(default_factory=list)
    examples: list[FailureSummary] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class FailureGroups:
    """Groups of failures (`reasons`), largest first. `complete` is False if a limit may have left failures out."""

    reasons: tuple[FailureGroup, ...] = ()
    complete: bool = True

    @property
    def counted(self) -> int:
        return sum(group.count for group in self.reasons)

    @classmethod
    def merge(cls, parts: Sequence[FailureGroups]) -> FailureGroups:
        reasons = sorted((group for part in parts for group in part.reasons), key=lambda group: -group.count)
        return cls(tuple(reasons), all(part.complete for part in parts))


def reason_id(error: str) -> str:
    """Return a short hash that is the same for errors of the same `error_kind`."""
    return _digest(error_kind(error))


def _digest(*parts: object) -> str:
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:16]


class Grouper:
    """Sorts failures into groups. An action has no `max_groups`, because it must show each error that it covers.

    Attributes:
        held: The number of held events for each consumer, destination and type. They have no error, and no group.
    """

    def __init__(self, max_groups: int | None = None) -> None:
        self._max_groups = max_groups
        self.complete = True
        self.held = Counter[tuple[str | None, str, str]]()
        self._groups: dict[object, FailureGroup] = {}
        self._values: dict[object, list[Counter[str]]] = {}

    def add(self, failure: FailureSummary) -> None:
        if failure.state == "HELD":
            self.held[failure.consumer, failure.destination, failure.event_type] += 1
            return

        at = failure.error_at
        assert at is not None  # Only a held event has no time.
        kind, values = split_error(failure.error)
        key = (failure.consumer, failure.event_type or None, failure.destination, _digest(kind))

        group = self._groups.get(key)
        if group is None:
            if len(self._groups) == self._max_groups:
                self.complete = False
                return
            group = FailureGroup(*key, error=failure.error, event_id=failure.event_id, last_at=at)
            self._groups[key] = group
            self._values[key] = [Counter() for _ in values]

        group.count += 1
        if failure.state == "DEAD":
            group.dead += 1
        group.last_at = max(at, group.last_at)
        if len(group.examples) < EXAMPLES_PER_GROUP:
            group.examples.append(failure)

        for counts, value in zip(self._values[key], values, strict=True):
            if len(counts) <= MAX_VALUES:
                counts[value] += 1

    def result(self) -> FailureGroups:
        for key, group in self._groups.items():
            _describe_places(group, self._values[key])

        return FailureGroups(tuple(sorted(self._groups.values(), key=lambda group: -group.count)), self.complete)


def _describe_places(group: FailureGroup, values: Sequence[Counter[str]]) -> None:
    group.pattern, *texts = error_kind(group.error).split(PLACE)
    group.places = []
    for number, (counts, text) in enumerate(zip(values, texts, strict=True), 1):
        if len(counts) > MAX_VALUES:
            group.places.append(Place(number, {}, varies=True))
        else:
            # A few events cannot prove that a request ID or a time changes with each retry, so its form must decide.
            has_own_ids = len(counts) == group.count and all(map(_GENERATED_ID.search, counts))
            varies = group.dead < group.count and (has_own_ids or all(map(_TIME.search, counts)))
            if varies or len(counts) > 1:
                group.places.append(Place(number, dict(counts.most_common()), varies))

        shown = f"{{{number}}}" if len(counts) > 1 else next(iter(counts))
        group.pattern += shown + text


def hash_shown(groups: FailureGroups) -> frozenset[str]:
    """Return what `fits` needs to know about these groups. It has only hashes, because a form's user can read it."""
    shown = set()
    for group in groups.reasons:
        kind, values = split_error(group.error)
        key = (group.event_type or "", group.destination, kind)
        shown.add(_digest(key))
        shown.update(_digest(key, number, value) for number, value in enumerate(values, 1))
        for place in group.places:
            shown.update(_digest(key, place.number, value) for value in ([None] if place.varies else place.values))

    return frozenset(shown)


def fits(failure: FailureSummary, shown: Collection[str]) -> bool:
    """Return True if the groups of `hash_shown` describe this failure. A held event has no error, and always fits."""
    kind, values = split_error(failure.error)
    key = (failure.event_type, failure.destination, kind)
    has_shown_values = all(
        _digest(key, number, value) in shown or _digest(key, number, None) in shown
        for number, value in enumerate(values, 1)
    )
    return failure.state == "HELD" or (_digest(key) in shown and has_shown_values)


def group_failures(
    connection: Connection, consumer: str | None, criteria: FailureFilter, *, limit: int
) -> FailureGroups:
    """Group the oldest `limit` dead letters and the oldest `limit` retries by error."""
    grouper = Grouper(_MAX_GROUPS)
    for state in criteria.states:
        rows = iter_rows(connection, consumer, replace(criteria, state=state), include_deleted=True)
        for count, row in enumerate(rows, 1):
            grouper.add(summarize(row))
            if count == limit:
                grouper.complete = False
                break

    return grouper.result()
