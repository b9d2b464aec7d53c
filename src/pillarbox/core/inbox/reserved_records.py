"""Keep a handler from writing the inbox record that a consumer writes for the same event.

A consumer skips each event that has a record under its name. Such a record would therefore prevent the retry of a
failed handler, or make another consumer skip the event.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final
from weakref import WeakValueDictionary

from pillarbox.errors import ReservedInboxRecordError


class NameReservation:
    """A consumer's name stays reserved while this object exists."""


# The names are those of the whole process, because consumers can share an inbox without sharing a Pillarbox object.
_consumer_names: Final = WeakValueDictionary[str, NameReservation]()
_current_event_ids: Final = ContextVar[Collection[str]]("pillarbox.current_event_ids", default=())


def reserve_name(consumer: str) -> NameReservation:
    return _consumer_names.setdefault(consumer, NameReservation())


@contextmanager
def reserve_event_ids(event_ids: Collection[str]) -> Iterator[None]:
    """Reserve these event IDs until the block ends. Run the application's handlers for these events inside it."""
    token = _current_event_ids.set(event_ids)
    try:
        yield
    finally:
        _current_event_ids.reset(token)


def refuse_reserved_records(consumer: str, event_ids: Iterable[str]) -> None:
    """Raise ReservedInboxRecordError (PB-063) if a handler would record its own event under a consumer's name."""
    if consumer not in _consumer_names:
        return

    reserved = set(_current_event_ids.get()).intersection(event_ids)
    if reserved:
        raise ReservedInboxRecordError(
            f"A handler tried to record its event {min(reserved)!r} under {consumer!r}, which is a consumer's name."
            " That consumer would then skip the event, even if its handlers have not succeeded."
        )
