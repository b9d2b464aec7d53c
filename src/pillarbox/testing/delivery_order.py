"""The order in which ``OutboxRecorder.deliver_to`` delivers events, while their handlers add and cancel others."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile
from typing import Final

from pillarbox.events.message import Message

MAX_CHAIN_LENGTH: Final = 1_000
"""How many follow-up events can cause each other before the test fails."""


@dataclass(frozen=True, slots=True)
class DueEvent:
    """A committed event, with one message for each destination. ``due_at`` is when a relay could first publish it."""

    messages: Sequence[Message]
    due_at: datetime
    is_scheduled: bool

    @property
    def id(self) -> str:
        return self.messages[0].event_id


def iterate_by_due_time(list_due_events: Callable[[], Sequence[DueEvent]]) -> Iterator[Message]:
    """Yield the messages of each event once, including the events that are added during the iteration.

    Args:
        list_due_events: Returns all events that are due and not canceled, in commit order.

    Raises:
        AssertionError: The handlers keep adding events for each other.
    """
    chain_lengths: dict[str, int] = {}  # By event ID. It is 0 for the events that existed at the start.
    next_chain_length = 0
    finished_ids: set[str] = set()
    has_fired_timer = False

    while True:
        events = list_due_events()
        new_events = [event for event in events if event.id not in chain_lengths]
        for event in new_events:
            _check_chain_length(event, next_chain_length)
            chain_lengths[event.id] = next_chain_length
            # The handlers' clock does not advance, so a timer that follows another one would be due too early.
            if event.is_scheduled and has_fired_timer:
                finished_ids.add(event.id)

        unfinished = [event for event in events if event.id not in finished_ids]
        batch = _choose_next(unfinished)
        if not batch:
            return

        for event in batch:
            yield from event.messages
            finished_ids.add(event.id)
            if event.is_scheduled:
                has_fired_timer = True

        next_chain_length = 1 + max(chain_lengths[event.id] for event in batch)


def _choose_next(events: Sequence[DueEvent]) -> list[DueEvent]:
    """Return the events before the next timer, or else that timer. Any handler can cancel it, or add an earlier one."""
    by_due_time = sorted(events, key=lambda event: event.due_at)
    before_timer = list(takewhile(lambda event: not event.is_scheduled, by_due_time))
    return before_timer or by_due_time[:1]


def _check_chain_length(event: DueEvent, length: int) -> None:
    if length > MAX_CHAIN_LENGTH:
        raise AssertionError(
            f"The handlers added a chain of more than {MAX_CHAIN_LENGTH:,} follow-up events, and the last has the type"
            f" {event.messages[0].event_type!r}. Check whether a handler always adds the type that it handles."
        )
