"""The event and the handlers of a soak test. The handlers fail on purpose, so that events are parked and replayed."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Final

from sqlalchemy import Column, Connection, Double, Engine, Integer, MetaData, String, Table, exists, insert, select
from sqlalchemy.orm import Session

from pillarbox import Received
from pillarbox.db.schema import inbox_repair
from pillarbox.events.types import event_type
from pillarbox.support.config.retry import RetryPolicy
from pillarbox_lab.alarms import lab_notification

HANDLER_RETRY: Final = RetryPolicy(base=0.2, cap=1.0, max_attempts=4)
"""So few attempts that an outage of the simulated service also creates dead letters."""

_FAILS_UNTIL_REPLAYED: Final = 0.003  # the fraction of events
_FIRST_FAILS_UNTIL_REPLAYED: Final = 0.1  # the fraction of the keys' first events, so that a short run also has some
_FAILS_TWICE: Final = 0.01
_OUTAGE_INTERVAL: Final = 20  # seconds
_OUTAGE_SECONDS: Final = 3
_OUTAGE_KEY_FRACTIONS: Final = (0.2, 0.2, 1.0)  # Every third outage affects all keys.

soak_call = Table(
    "soak_call",
    MetaData(),
    Column("id", Integer, primary_key=True),
    Column("event_id", String(36), nullable=False),
    Column("process", String(40), nullable=False),
    Column("called_at", Double, nullable=False),  # the Unix time
)
"""One row for each successful call of the handler that has no transaction."""


@event_type("soak.alarm-raised", version=1)
@dataclass(frozen=True, slots=True)
class NumberedAlarm:
    """The payload of the soak test's events."""

    device: str
    number: int


class IntentionalHandlerError(Exception):
    """Raised by a handler to simulate a bug, or an outage of a service that it calls."""


def apply_event(connection: Connection | Session, consumer: str, event_id: str) -> None:
    """Write the row that shows that the consumer has applied the event."""
    connection.execute(insert(lab_notification), [{"consumer": consumer, "event_id": event_id}])


def make_atomic_handler(consumer: str) -> Callable[..., None]:
    """Return a handler that writes in the consumer's transaction. It fails only after it has written."""

    def notify(event: Received[NumberedAlarm], connection: Connection) -> None:
        apply_event(connection, consumer, event.id)
        _fail_sometimes(event, connection)

    return notify


def make_non_atomic_handler(consumer: str, process: str, engine: Engine) -> Callable[..., None]:
    """Return a handler that commits its writes through its own engine, as if it called another service."""

    def notify(event: Received[NumberedAlarm]) -> None:
        with engine.begin() as connection:
            _fail_sometimes(event, connection)
            apply_event(connection, consumer, event.id)
            connection.execute(
                insert(soak_call), [{"event_id": event.id, "process": process, "called_at": time.time()}]
            )

    return notify


def _fail_sometimes(event: Received[NumberedAlarm], connection: Connection) -> None:
    """Raise for some events and during simulated outages. All processes make the same choices."""
    alarm = event.payload
    choice = Random(f"{alarm.device} {alarm.number}").random()
    was_replayed = select(exists().where(inbox_repair.c.event_id == event.id))
    fraction = _FIRST_FAILS_UNTIL_REPLAYED if alarm.number == 1 else _FAILS_UNTIL_REPLAYED
    if choice < fraction and not connection.scalar(was_replayed):
        raise IntentionalHandlerError("This event fails until it is replayed.")
    if choice < _FAILS_TWICE and event.attempt <= 2:
        raise IntentionalHandlerError("This event fails twice.")

    outage, seconds = divmod(int(time.time()), _OUTAGE_INTERVAL)
    key_fraction = _OUTAGE_KEY_FRACTIONS[outage % len(_OUTAGE_KEY_FRACTIONS)]
    if seconds < _OUTAGE_SECONDS and Random(f"{alarm.device} outage {outage}").random() < key_fraction:
        raise IntentionalHandlerError("A service is unavailable for this key.")
