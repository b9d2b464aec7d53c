"""Search all outboxes for one term, and combine their events into one list."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from pillarbox.db.sql.deliveries import DeliveryState, add_consumer_states
from pillarbox.db.sql.events import EventFilter
from pillarbox.errors import InvalidEventIdError
from pillarbox.ops.dashboard.cache import QueryResult
from pillarbox.ops.dashboard.sources import Sources
from pillarbox.ops.search.find import SearchResult, merge_by_time, parse_event_id


@dataclass(slots=True)
class CombinedSearch:
    """The result of searching several outboxes. An outbox that is not named here was not searched completely.

    Attributes:
        deliveries: The matches, each with the name of its outbox.
        complete: The outboxes that have no further match.
        complete_for_key: The outboxes whose only further matches can be events with another key.
        with_failures: The outboxes whose own search page lists matching failures of consumers.
        unanswered: The queries that have failed or are still running, by the name of the outbox or inbox.
    """

    deliveries: list[tuple[str, DeliveryState]] = field(default_factory=list)
    complete: list[str] = field(default_factory=list)
    complete_for_key: list[str] = field(default_factory=list)
    with_failures: list[str] = field(default_factory=list)
    unanswered: dict[str, QueryResult[Any]] = field(default_factory=dict)


def search_outboxes(outboxes: Mapping[str, Sources], term: str) -> CombinedSearch:
    """Return each outbox's first page of matches, with their states in the consumers.

    Each step starts all of its queries before it waits, so that several frozen databases delay it only once.
    """
    search = CombinedSearch()
    deliveries = _find_deliveries(search, outboxes, term)
    deliveries = _look_up_states(search, outboxes, deliveries)
    search.deliveries = merge_by_time(deliveries, first_key=term)
    _find_failures(search, outboxes, term)
    return search


def _find_deliveries(
    search: CombinedSearch, outboxes: Mapping[str, Sources], term: str
) -> dict[str, Sequence[DeliveryState]]:
    filters = _parse_search(term)
    queries = {}
    for name, sources in outboxes.items():
        queries[name] = [sources.find(criteria, None) for criteria in filters]

    deliveries: dict[str, Sequence[DeliveryState]] = {}
    for name in outboxes:
        results: list[SearchResult] = []
        for query in queries[name]:
            answer = query.result()
            if answer.value is None:
                search.unanswered[name] = answer
            else:
                results.append(answer.value)

        # If an event's key is its own ID, both filters find it.
        deliveries[name] = list(dict.fromkeys(delivery for result in results for delivery in result.deliveries))
        if name in search.unanswered:
            continue

        unfinished = [result for result in results if result.next is not None]
        if not unfinished:
            search.complete.append(name)
        elif all(result.completed_key for result in unfinished):
            search.complete_for_key.append(name)

    return deliveries


def _look_up_states(
    search: CombinedSearch, outboxes: Mapping[str, Sources], deliveries: Mapping[str, Sequence[DeliveryState]]
) -> dict[str, Sequence[DeliveryState]]:
    """Ask each inbox once, for the events of all outboxes."""
    event_ids = [delivery.event.event_id for matches in deliveries.values() for delivery in matches]
    if not event_ids:
        return {}

    sources = next(iter(outboxes.values()))  # The sources of each outbox include all inboxes.
    answers = {inbox: query.result() for inbox, query in sources.consumer_states(event_ids).items()}
    unanswered = {inbox: answer for inbox, answer in answers.items() if answer.value is None}
    search.unanswered.update(unanswered)

    states = [state for answer in answers.values() for state in answer.value or ()]
    return {name: add_consumer_states(matches, states, complete=not unanswered) for name, matches in deliveries.items()}


def _find_failures(search: CombinedSearch, outboxes: Mapping[str, Sources], term: str) -> None:
    """Search each inbox once. It can have failed events that are in no outbox, such as another producer's."""
    criteria = EventFilter(search_term=term)
    readers = {}
    for name, sources in outboxes.items():
        for inbox in sources.own_inboxes.values():
            readers[inbox.name] = (name, inbox)

    queries = [(name, inbox, outboxes[name].find_in_inbox(inbox, criteria)) for name, inbox in readers.values()]

    for name, inbox, query in queries:
        answer = query.result()
        if answer.value is None:
            search.unanswered[inbox.name] = answer
        elif answer.value.failures and name not in search.with_failures:
            search.with_failures.append(name)


def _parse_search(term: str) -> list[EventFilter]:
    """Return the searches for a term. A UUID can be an event ID as well as a key or an aggregate ID."""
    filters = [EventFilter(search_term=term)]
    with suppress(InvalidEventIdError):
        filters.append(EventFilter(event_id=parse_event_id(term)))
    return filters
