"""Search for events, newest first, within a time limit. The result shows how far back the search got."""

from __future__ import annotations

import heapq
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from uuid import UUID

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.inspection import is_inbox_only
from pillarbox.db.sql import events
from pillarbox.db.sql.deliveries import DeliveryState, add_consumer_states, read_deliveries
from pillarbox.db.sql.events import EventFilter, EventRow
from pillarbox.errors import ConfigError, DatabaseError, InvalidEventIdError
from pillarbox.ops.sql.consumer_states import read_consumer_states
from pillarbox.ops.sql.failure_groups import FailureSummary, search_consumers
from pillarbox.ops.sql.failures import Failures

TimeOrAge = datetime | timedelta
"""A timezone-aware time, or a duration before the database's current time."""

_MAX_QUOTED_LENGTH = 80  # how many characters of a value an error message shows


@dataclass(frozen=True, slots=True)
class Position:
    """Where a search continues: below `row_id`, among the events of the key or else among all other events."""

    row_id: int
    in_key: bool = False

    def __str__(self) -> str:
        return f"key-{self.row_id}" if self.in_key else str(self.row_id)

    @classmethod
    def parse(cls, text: str) -> Position:
        """Convert the result of `str` back. Raises ConfigError (PB-001) for any other text.

        >>> Position.parse("key-42")
        Position(row_id=42, in_key=True)
        """
        number = text.removeprefix("key-")
        if not re.fullmatch("[0-9]{1,18}", number):
            raise ConfigError(
                f"Cannot continue a search at {text[:_MAX_QUOTED_LENGTH]!r}.",
                fix="Copy the previous search's position.",
            )
        return cls(int(number), in_key=number != text)


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The deliveries of the matching events.

    Attributes:
        searched_back_to: How far back the search got: the time when the oldest examined event was added.
        next: The `before` argument that continues the search, or None if the search is complete.
        error: The database's error, if it interrupted the search.
        failures: The matching events that have failed in consumers. `more_failures` is True if there are older ones.
        completed_key: The key whose events have all been searched, even if the search for other events is incomplete.
        searched_outbox: False if no outbox was read, for example because the database has only an inbox.
        inbox_errors: The errors of the inboxes in which the deliveries could not be looked up.
    """

    deliveries: tuple[DeliveryState, ...] = ()
    searched_back_to: datetime | None = None
    next: Position | None = None
    error: str | None = None
    failures: tuple[FailureSummary, ...] = ()
    more_failures: bool = False
    completed_key: str | None = None
    searched_outbox: bool = False
    inbox_errors: tuple[str, ...] = ()


def parse_event_id(text: str) -> str:
    """Return an event ID in the form that the outbox stores. Raises InvalidEventIdError (PB-077) if it is not a UUID.

    >>> parse_event_id(" 0197C2A47A5E7C1B9D3E0F6A1B2C3D4E ")
    '0197c2a4-7a5e-7c1b-9d3e-0f6a1b2c3d4e'
    """
    try:
        return str(UUID(text.strip()))
    except ValueError as error:
        raise InvalidEventIdError(f"{text[:_MAX_QUOTED_LENGTH]!r} is not an event ID.") from error


def resolve_time(transactions: Transactions, time_or_age: TimeOrAge) -> datetime:
    """Convert an age to a time using the database's clock, because this machine's clock may be wrong."""
    if isinstance(time_or_age, timedelta):
        return transactions.read(clock.read) - time_or_age
    return time_or_age


def find(
    transactions: Transactions,
    criteria: EventFilter,
    *,
    limit: int = 50,
    before: Position | None = None,
    timeout: float = 0.1,
) -> SearchResult:
    """Return up to `limit` matching events, from the start or from the position `before`.

    The search has two steps, and each lists its newest events first. It looks up `criteria.likely_key` in the index.
    Unless the criteria require that key, it then scans the table for matches with other keys. A step always reads
    its first window of row IDs, and does not start another after `timeout` seconds.

    Raises:
        InvalidEventIdError: The event ID is not a UUID (PB-077).
        ConfigError: A criterion contains text that the database cannot store (PB-001).
        DatabaseUnavailableError: The first window could not be read (PB-004).
    """
    _check_storable(criteria)
    if transactions.read(is_inbox_only):
        return SearchResult()

    search = _Search(transactions, limit, deadline=time.monotonic() + timeout)
    try:
        search.run(criteria, before)
    except DatabaseError as error:
        if search.result.next is None:  # No window has been read, so there is no partial result to return.
            raise
        return replace(search.result, error=error.message)

    return search.result


class _Search:
    """One call of `find`. It updates `result` after each window, so an error does not lose the earlier matches."""

    def __init__(self, transactions: Transactions, limit: int, deadline: float) -> None:
        self.result = SearchResult(searched_outbox=True)
        self._transactions = transactions
        self._remaining = limit
        self._deadline = deadline

    def run(self, criteria: EventFilter, before: Position | None) -> None:
        candidates = self._transactions.read(partial(_find_candidate_row_ids, criteria=criteria))
        row_ids = candidates
        if before is not None:
            row_ids = range(candidates.start, min(candidates.stop, before.row_id))

        key = criteria.likely_key
        starts_in_key = before is None or before.in_key or criteria.key is not None
        if key is not None and starts_in_key and candidates:
            self._scan(replace(criteria, key=key), row_ids)
            if self.result.next is not None or criteria.key is not None:
                return

            # The events with other keys can be newer than those that were just listed.
            row_ids = candidates
            self.result = replace(self.result, searched_back_to=None, next=Position(row_ids.stop), completed_key=key)

        if self._remaining:
            self._scan(replace(criteria, except_key=key), row_ids)

    def _scan(self, criteria: EventFilter, row_ids: range) -> None:
        """Add matches to the result, until the limit, the deadline or the start of `row_ids` is reached."""

        def read_window(connection: Connection, window: Sequence[int]) -> tuple[list[EventRow], list[DeliveryState]]:
            matches = events.search_window(connection, criteria, window, self._remaining)
            return matches, read_deliveries(connection, matches)

        if criteria.key is None:
            windows = events.scan_newest_first(self._transactions, row_ids, read_window)
        else:
            windows = events.scan_key_newest_first(self._transactions, criteria.key, row_ids, read_window)

        for window_start, (matches, deliveries) in windows:
            self._remaining -= len(matches)
            reached_id = window_start if self._remaining else matches[-1].id
            position = Position(reached_id, in_key=criteria.key is not None)
            self.result = replace(
                self.result,
                deliveries=(*self.result.deliveries, *deliveries),
                searched_back_to=self._read_time_of(reached_id),
                next=position if reached_id > row_ids.start else None,
            )

            if not self._remaining or time.monotonic() > self._deadline:
                return

    def _read_time_of(self, row_id: int) -> datetime | None:
        first_event = self._transactions.read(partial(events.read_first_event_from, row_id=row_id))
        if first_event is None:
            return None

        _, recorded_at = first_event
        return recorded_at


def find_everywhere(
    failures: Failures,
    criteria: EventFilter,
    *,
    limit: int,
    before: Position | None,
    timeout: float,
) -> SearchResult:
    """Like `find`, and also return up to `limit` failures of each consumer. A continued search omits those."""
    _check_storable(criteria)

    matches = []
    for consumer in failures.owners:
        if consumer.name and before is None:
            search = partial(search_consumers, criteria=criteria, limit=limit, consumer=consumer.name)
            matches.append(consumer.transactions.read(search))
    failed = tuple(failure for match in matches for failure in match.failures)

    result = SearchResult()
    for relay in [owner for owner in failures.owners if owner.name is None]:
        try:
            result = find(relay.transactions, criteria, limit=limit, before=before, timeout=timeout)
        except InvalidEventIdError:
            if not failed:  # Otherwise the ID is that of another producer.
                raise

    return replace(result, failures=failed, more_failures=not all(match.complete for match in matches))


def look_up_in_inboxes(results: Mapping[str, SearchResult], inboxes: Sequence[Transactions]) -> dict[str, SearchResult]:
    """Add the consumers' states to each outbox's result, and the errors of the inboxes. Each inbox is asked once."""
    event_ids = [delivery.event.event_id for result in results.values() for delivery in result.deliveries]
    read = partial(read_consumer_states, event_ids=event_ids)
    states = []
    errors = []
    for inbox in inboxes:
        try:
            states += inbox.read(read)
        except DatabaseError as error:
            errors.append(error.message)

    with_states = {}
    for name, result in results.items():
        deliveries = add_consumer_states(result.deliveries, states, complete=not errors)
        with_states[name] = replace(result, deliveries=deliveries, inbox_errors=tuple(errors))
    return with_states


def _find_candidate_row_ids(connection: Connection, criteria: EventFilter) -> range:
    if criteria.event_id is None:
        return events.row_ids_between(connection, criteria.since, criteria.until)

    matches = events.get_by_event_ids(connection, [parse_event_id(criteria.event_id)])
    if not matches:
        return range(0)
    return range(matches[0].id, matches[0].id + 1)


def merge_by_time(
    by_outbox: Mapping[str, Sequence[DeliveryState]], first_key: str | None
) -> list[tuple[str, DeliveryState]]:
    """Merge the results of `find` into one list of outbox names and deliveries, newest first.

    Each outbox keeps its own order, so the events with `first_key` come before those with other keys.
    """

    def rank(row: tuple[str, DeliveryState]) -> tuple[bool, datetime]:
        _, delivery = row
        has_first_key = first_key is not None and delivery.event.key == first_key
        return has_first_key, delivery.event.recorded_at

    rows_per_outbox = []
    for name, deliveries in by_outbox.items():
        rows_per_outbox.append([(name, delivery) for delivery in deliveries])

    return list(heapq.merge(*rows_per_outbox, key=rank, reverse=True))


def _check_storable(criteria: EventFilter) -> None:
    texts = [value for value in astuple(criteria) if isinstance(value, str)]
    for text in texts:
        if "\0" in text or text.encode(errors="replace").decode() != text:
            raise ConfigError(
                f"Cannot search for {text[:_MAX_QUOTED_LENGTH]!r}.", fix="Use valid UTF-8 text without NUL characters."
            )
