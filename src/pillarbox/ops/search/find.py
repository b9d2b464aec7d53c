"""Search for events, newest first, within a time limit. The result shows how far back the search got."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from uuid import UUID

from sqlalchemy import Connection

from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.inspection import is_inbox_only
from pillarbox.db.queries import events
from pillarbox.db.queries.deliveries import DeliveryState, add_consumer_states, read_deliveries
from pillarbox.db.queries.events import EventFilter
from pillarbox.errors import ConfigError, DatabaseError, InvalidEventIdError
from pillarbox.ops.queries.consumer_states import read_consumer_states
from pillarbox.ops.queries.failure_groups import FailureSummary, search_consumers
from pillarbox.ops.queries.failures import Failures

TimeOrAge = datetime | timedelta
"""A timezone-aware time, or a duration before the database's current time."""


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The deliveries of the matching events.

    Attributes:
        searched_back_to: How far back the search got: the time when the oldest examined event was added.
        next: The `before` argument that continues the search, or None if the search is complete.
        error: The database's error, if it interrupted the search.
        failures: The matching events that have failed in consumers. `more_failures` is True if there are older ones.
    """

    deliveries: tuple[DeliveryState, ...] = ()
    searched_back_to: datetime | None = None
    next: int | None = None
    error: str | None = None
    failures: tuple[FailureSummary, ...] = ()
    more_failures: bool = False


def parse_event_id(text: str) -> str:
    """Return an event ID in the form that the outbox stores. Raises InvalidEventIdError (PB-077) if it is not a UUID.

    >>> parse_event_id(" 0197C2A47A5E7C1B9D3E0F6A1B2C3D4E ")
    '0197c2a4-7a5e-7c1b-9d3e-0f6a1b2c3d4e'
    """
    try:
        return str(UUID(text.strip()))
    except ValueError as error:
        raise InvalidEventIdError(f"{text[:80]!r} is not an event ID.") from error


def resolve_time(transactions: Transactions, time_or_age: TimeOrAge) -> datetime:
    """Convert an age to a time using the database's clock, because this machine's clock may be wrong."""
    return transactions.read(clock.read) - time_or_age if isinstance(time_or_age, timedelta) else time_or_age


def find(
    transactions: Transactions,
    criteria: EventFilter,
    *,
    limit: int = 50,
    before: int | None = None,
    timeout: float = 0.1,
) -> SearchResult:
    """Return up to `limit` matching events with row IDs below `before`.

    The search reads the table in windows (ranges of row IDs). It always reads the first window, and does not start
    another after `timeout` seconds.

    Raises:
        InvalidEventIdError: The event ID is not a UUID (PB-077).
        ConfigError: A criterion contains text that the database cannot store (PB-001).
        DatabaseUnavailableError: The first window could not be read (PB-004).
    """
    _check_storable(criteria)
    if transactions.read(is_inbox_only):
        return SearchResult()
    deadline = time.monotonic() + timeout
    candidates = transactions.read(partial(_find_candidate_row_ids, criteria=criteria))
    row_ids = range(candidates.start, candidates.stop if before is None else min(candidates.stop, before))
    result, remaining = SearchResult(), limit

    def search(connection: Connection, window: range) -> tuple[int, SearchResult]:
        """Return the number of matches in this window, and the result so far with those matches added."""
        matches = events.search_window(connection, criteria, window, remaining)
        lowest_searched_id = matches[-1].id if len(matches) == remaining else window.start
        oldest = events.read_first_event_from(connection, lowest_searched_id)  # (row ID, time added), or None
        deliveries = (*result.deliveries, *read_deliveries(connection, matches))
        next_id = lowest_searched_id if lowest_searched_id > row_ids.start else None
        return len(matches), SearchResult(deliveries, oldest[1] if oldest else None, next_id)

    try:
        for _, (count, extended_result) in events.scan_newest_first(transactions, row_ids, search):
            result, remaining = extended_result, remaining - count
            if not remaining or time.monotonic() > deadline:
                break
    except DatabaseError as error:
        if result.next is None:  # No window has been read, so there is no partial result to return.
            raise
        return replace(result, error=error.message)
    return result


def find_everywhere(
    failures: Failures,
    inboxes: Sequence[Transactions],
    criteria: EventFilter,
    *,
    limit: int,
    before: int | None,
    timeout: float,
) -> SearchResult:
    """Like `find`, and also return up to `limit` failures of each consumer. A continued search omits those.

    The deliveries include their states in the consumers of the outbox's database and of `inboxes`.
    """
    _check_storable(criteria)
    matches = [
        transactions.read(partial(search_consumers, criteria=criteria, limit=limit, consumer=consumer))
        for transactions, consumer in failures.owners
        if consumer is not None and before is None
    ]
    failed, result = tuple(failure for match in matches for failure in match.failures), SearchResult()
    for outbox in (owner.transactions for owner in failures.owners if owner.consumer is None):
        try:
            result = find(outbox, criteria, limit=limit, before=before, timeout=timeout)
        except InvalidEventIdError:
            if not failed:  # Otherwise the ID is that of another producer.
                raise
        read = partial(read_consumer_states, event_ids=[delivery.event.event_id for delivery in result.deliveries])
        states = [state for database in (outbox, *inboxes) for state in database.read(read)]
        result = replace(result, deliveries=add_consumer_states(result.deliveries, states, complete=True))
    return replace(result, failures=failed, more_failures=not all(match.complete for match in matches))


def _find_candidate_row_ids(connection: Connection, criteria: EventFilter) -> range:
    if criteria.event_id is None:
        return events.row_ids_between(connection, criteria.since, criteria.until)
    matches = events.get_by_event_ids(connection, [parse_event_id(criteria.event_id)])
    return range(matches[0].id, matches[0].id + 1) if matches else range(0)


def _check_storable(criteria: EventFilter) -> None:
    for text in (value for value in astuple(criteria) if isinstance(value, str)):
        if "\0" in text or text.encode(errors="replace").decode() != text:
            raise ConfigError(f"Cannot search for {text[:80]!r}.", fix="Use valid UTF-8 text without NUL characters.")
