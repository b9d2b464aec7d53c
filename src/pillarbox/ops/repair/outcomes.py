"""What a replay, discard or release has done to each event, if a handler, a relay or another operator was faster."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.events import get_by_row_ids
from pillarbox.db.sql.states import STATE_NAMES
from pillarbox.ops.sql import consumer_failures, consumer_states

RUNNING: Final = "RUNNING"
"""The state of a retry that a consumer's process has claimed."""

CHANGED: Final = "CHANGED"
"""The state of an event that has failed again, with an error that does not fit the preview."""

_GONE: Final = "GONE"
_DESCRIPTIONS: Final = {
    **{state: f"it is now {name}" for state, name in STATE_NAMES.items()},
    "DEAD": "it is a dead letter",
    "ORPHAN": "it is an orphan",
    RUNNING: "its handler may be running",
    CHANGED: "its error has changed since the preview",
    _GONE: "it was dropped, pruned, or replayed under its real ID",
}


class Skipped(NamedTuple):
    """An event that an action has left unchanged.

    Attributes:
        consumer: The consumer in which it had failed, or None for the relay.
        state: Its state now: a key of `STATE_NAMES`, "RUNNING", "CHANGED", or "GONE" if nothing is stored about it.
    """

    event_id: str
    consumer: str | None
    state: str

    def describe(self) -> str:
        return f"{self.event_id} ({self.consumer or 'relay'}: {_DESCRIPTIONS[self.state]})"


class Changes(NamedTuple):
    """The result of one transaction of an action.

    Attributes:
        changed: The number of changed events.
        in_flight: The IDs of the discarded events that a relay may be publishing, so the broker can still receive them.
        event_ids: The IDs of the changed failures.
    """

    changed: int
    skipped: Sequence[Skipped] = ()
    in_flight: Sequence[str] = ()
    event_ids: Sequence[str] = ()


def explain_in_relay(
    connection: Connection, delivery_ids: Collection[tuple[int, int]], states: Mapping[tuple[int, int], str]
) -> list[Skipped]:
    """Return the state of each delivery, given as a row ID and a destination number. `states` take precedence."""
    if not delivery_ids:
        return []

    events = get_by_row_ids(connection, sorted({row_id for row_id, _ in delivery_ids}))
    found = {}
    for delivery in read_deliveries(connection, events):
        key = (delivery.event.id, delivery.destination_no)
        found[key] = Skipped(delivery.event.event_id, None, states.get(key, delivery.state))
    return [found.get(key) or Skipped(f"row:{key[0]}", None, _GONE) for key in delivery_ids]


def explain_in_consumer(
    connection: Connection, consumer: str, event_ids: Sequence[str], overrides: Mapping[str, str]
) -> list[Skipped]:
    """Return the state of each event in this consumer. `overrides` take precedence over the stored states."""
    if not event_ids:
        return []

    known = consumer_states.read_consumer_states(connection, event_ids)
    states = {state.event_id: state.code for state in known if state.consumer == consumer}
    states |= {row.event_id: row.state for row in consumer_failures.read_rows(connection, consumer, event_ids)}
    states |= overrides
    return [Skipped(event_id, consumer, states.get(event_id, _GONE)) for event_id in event_ids]
