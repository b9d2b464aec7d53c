"""The part of ``add`` that needs no database: events are routed, checked, encoded and given their ids."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from pillarbox import tracing
from pillarbox.clock import Clock
from pillarbox.errors import InvalidEventError, NoDestinationError
from pillarbox.events.destination import Destination, To, destinations
from pillarbox.events.event import Event, get_event_type, to_message
from pillarbox.events.ids import EventIds
from pillarbox.events.message import Message
from pillarbox.events.types import declared_type
from pillarbox.outbox.sql.insert import Row, build_row

Routes = Mapping[str | type, To]


class Draft(NamedTuple):
    """An event that was checked and encoded; nothing is written yet."""

    id: UUID
    message: Message
    more: Sequence[Destination]
    ordered: bool

    def row(self, partitions: int, due: datetime | None) -> Row:
        """As it is written to an outbox with so many partitions."""
        return build_row(self.message, self.more, ordered=self.ordered, partitions=partitions, due=due)


class Drafter:
    """Makes the drafts of one outbox."""

    def __init__(self, routes: Routes, max_payload_bytes: int, clock: Clock) -> None:
        self._routes = _by_name(routes)
        self._max_payload_bytes = max_payload_bytes
        self._clock = clock
        self._ids = EventIds()

    def drafts(self, events: Iterable[Event[Any]], to: To | None) -> list[Draft]:
        """One for each event, or the first error (PB-010 to PB-015)."""
        drafts = [self._draft(event, to) for event in events]
        _refuse_doubles(drafts)
        return drafts

    def _draft(self, event: Event[Any], to: To | None) -> Draft:
        first, *more = self._route(event) if to is None else destinations(to)
        made = self._ids.new()
        message = to_message(
            event, first, event_id=made, occurred_at=self._clock.now(), max_payload_bytes=self._max_payload_bytes
        )
        if tracing.is_on():
            from pillarbox.tracing.propagation import with_current_trace

            message = with_current_trace(message, event.headers or {})
        return Draft(event.id or made, message, more, event.ordered)

    def _route(self, event: Event[Any]) -> tuple[Destination, ...]:
        name = get_event_type(event).name if isinstance(event, Event) else type(event).__name__
        if name not in self._routes:
            raise NoDestinationError(f"The event {name!r} has no destination: no `to`, and no route for its type.")
        return self._routes[name]


def _refuse_doubles(drafts: Sequence[Draft]) -> None:
    if len({draft.id for draft in drafts}) == len(drafts):
        return
    ((twice, _),) = Counter(draft.id for draft in drafts).most_common(1)
    raise InvalidEventError(
        f"An event id is twice in the list: {twice}.", fix="Leave the ids out, or make each its own."
    )


def _by_name(routes: Routes) -> dict[str, tuple[Destination, ...]]:
    return {
        name if isinstance(name, str) else declared_type(name).name: destinations(to) for name, to in routes.items()
    }
