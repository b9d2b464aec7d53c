"""List, search and group the failures of the relay, or of one consumer.

A failure is a dead letter, or an event that waits for a retry. A function for a consumer needs a connection to the
database of its inbox. A function for the relay reads the outbox, where an event can have one failure for each
destination.

No number separates groups: nothing in an error's text tells a status code from an ID, and a wrong guess hides a code or
splits one cause. A group instead counts the words that its events share, which needs memory for each distinct word.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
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
from pillarbox.db.sql.events import EventFilter, RepairRecord, read_repairs
from pillarbox.errors import FailureNotFoundError
from pillarbox.events.message import Message
from pillarbox.ops.sql import consumer_failures
from pillarbox.ops.sql.consumer_failures import ConsumerFailureRow, ParkedMessage
from pillarbox.support.text.commands import quote_arguments
from pillarbox.support.text.error_kinds import error_kind, error_words

Selection = FailureFilter | Sequence[str]
"""A filter, or event IDs."""

EXAMPLES_PER_GROUP: Final = 20

_TEXTS_PER_GROUP: Final = 5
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


def read_relay_page(
    connection: Connection, criteria: Selection, limit: int, offset: int = 0
) -> tuple[list[FailureSummary], int]:
    """Skip up to `offset` failures. Return the next `limit` failures, and the number that was skipped."""
    rows = iter_failed_rows(connection, criteria, include_deleted=True)
    skipped = sum(1 for _ in islice(rows, offset))
    return _add_relay_holds(connection, list(islice(rows, limit))), skipped


def read_consumer_page(
    connection: Connection, consumer: str, criteria: Selection, limit: int, offset: int = 0
) -> tuple[list[FailureSummary], int]:
    """Like `read_relay_page`, for a consumer."""
    parked_rows = consumer_failures.iter_failed_rows(connection, consumer, criteria)
    skipped = sum(1 for _ in islice(parked_rows, offset))
    return _add_consumer_holds(connection, consumer, list(islice(parked_rows, limit))), skipped


def _add_relay_holds(connection: Connection, rows: Sequence[FailureRow]) -> list[FailureSummary]:
    failures = []
    for row, held in zip(rows, count_held(connection, rows), strict=True):
        due_at = aware(row.due_at) if row.due_at else None
        failures.append(from_outbox_row(row)._replace(due_at=due_at, held=held))
    return failures


def _add_consumer_holds(
    connection: Connection, consumer: str, rows: Sequence[ConsumerFailureRow]
) -> list[FailureSummary]:
    holds = consumer_failures.read_holds(connection, consumer, [row.key_hash for row in rows])
    by_head = {hold.head_event_id: hold for hold in holds}

    failures = []
    for row in rows:
        failure = from_parked_row(row)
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
    return ConsumerMatches(list(map(from_parked_row, rows[:limit])), complete=len(rows) <= limit)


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


def from_outbox_row(row: FailureRow) -> FailureSummary:
    return FailureSummary(
        event_id=row.name,
        event_type=row.event_type or "",
        destination=row.destination.name,
        destination_no=row.destination_no,
        attempts=row.attempts,
        error=row.error,
        error_at=aware(row.error_at),
        replays=row.replays,
        state=row.state,
        consumer=None,
        cause=row.cause,
        key=row.key,
    )


def from_parked_row(row: ConsumerFailureRow) -> FailureSummary:
    return FailureSummary(
        event_id=row.event_id,
        event_type=row.event_type or "",
        destination=row.source,
        destination_no=0,
        attempts=row.attempts,
        error=row.error,
        error_at=row.error_at,
        replays=row.replays,
        state=row.state,
        consumer=row.consumer,
        cause=row.cause,
        key=row.key,
    )


def to_message(event: Any) -> Message:
    return Message(
        event_id=event.event_id,
        event_type=event.event_type,
        schema_version=event.schema_version,
        aggregate_type=event.aggregate_type,
        aggregate_id=event.aggregate_id,
        key=event.event_key,
        occurred_at=aware(event.occurred_at),
        headers=event.headers,
        content_type=event.content_type,
        payload=bytes(event.payload),
        destination=event.destination,
        routing_key=event.routing_key,
    )


# Grouping by error


@dataclass(slots=True)
class FailureGroup:
    """One owner's failures with the same type and destination, whose errors have the same `error_kind`.

    Attributes:
        event_type: None if the events were deleted, or are malformed messages without a type.
        error: The error of the first failure.
        event_id: The event ID of the first failure.
        reason_id: See `reason_id`.
        dead: The number of dead letters among the `count` failures.
        words: The words that several errors share, most frequent first, each with its number of failures. A word
            without a digit is listed only if some errors lack it.
        texts: The first five different texts of the error, and each text that is the first to lack a word of all
            earlier ones. Each has its number of failures. They reveal a code that occurs only once.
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
    words: dict[str, int] = field(default_factory=dict)
    texts: dict[str, int] = field(default_factory=dict)
    examples: list[FailureSummary] = field(default_factory=list)

    @property
    def with_other_texts(self) -> int:
        """The number of failures whose error is not in `texts`."""
        return self.count - sum(self.texts.values())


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
    return hashlib.sha256(error_kind(error).encode()).hexdigest()[:16]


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
        self._word_counts = defaultdict[object, Counter[str]](Counter)
        self._common_words: dict[object, set[str]] = {}

    def add(self, failure: FailureSummary) -> None:
        if failure.state == "HELD":
            self.held[failure.consumer, failure.destination, failure.event_type] += 1
            return

        at = failure.error_at
        assert at is not None  # Only a held event has no time.
        key = (failure.consumer, failure.event_type or None, failure.destination, reason_id(failure.error))

        group = self._groups.get(key)
        if group is None:
            if len(self._groups) == self._max_groups:
                self.complete = False
                return
            group = FailureGroup(*key, error=failure.error, event_id=failure.event_id, last_at=at)
            self._groups[key] = group

        group.count += 1
        if failure.state == "DEAD":
            group.dead += 1
        group.last_at = max(at, group.last_at)
        if len(group.examples) < EXAMPLES_PER_GROUP:
            group.examples.append(failure)

        words = error_words(failure.error)
        common = self._common_words.get(key, words)
        if failure.error in group.texts or len(group.texts) < _TEXTS_PER_GROUP or not common <= words:
            group.texts[failure.error] = group.texts.get(failure.error, 0) + 1
        self._common_words[key] = common & words
        self._word_counts[key].update(words)

    def result(self) -> FailureGroups:
        for key, group in self._groups.items():
            shared = sorted((-count, word) for word, count in self._word_counts[key].items() if count > 1)
            group.words = {word: -count for count, word in shared if -count < group.count or re.search(r"\d", word)}

        return FailureGroups(tuple(sorted(self._groups.values(), key=lambda group: -group.count)), self.complete)


def group_relay_failures(connection: Connection, criteria: FailureFilter, *, limit: int) -> FailureGroups:
    """Group the oldest `limit` dead letters and the oldest `limit` retries by error."""

    def iter_failures(in_state: FailureFilter) -> Iterable[FailureSummary]:
        return map(from_outbox_row, iter_failed_rows(connection, in_state, include_deleted=True))

    return _group_by_reason(iter_failures, criteria, limit)


def group_consumer_failures(
    connection: Connection, consumer: str, criteria: FailureFilter, *, limit: int
) -> FailureGroups:
    """Like `group_relay_failures`, for a consumer."""

    def iter_failures(in_state: FailureFilter) -> Iterable[FailureSummary]:
        return map(from_parked_row, consumer_failures.iter_failed_rows(connection, consumer, in_state))

    return _group_by_reason(iter_failures, criteria, limit)


def _group_by_reason(
    iter_failures: Callable[[FailureFilter], Iterable[FailureSummary]], criteria: FailureFilter, limit: int
) -> FailureGroups:
    grouper = Grouper(_MAX_GROUPS)
    for state in criteria.states:
        failures = iter_failures(replace(criteria, state=state))
        for count, failure in enumerate(failures, 1):
            grouper.add(failure)
            if count == limit:
                grouper.complete = False
                break

    return grouper.result()
