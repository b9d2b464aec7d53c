"""Helpers for the tests that cancel, redirect and erase events."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import inspect

from pillarbox import Event, Outbox, Relay, RelaySettings, relay_for
from pillarbox.brokers import Rejected
from pillarbox.events.message import Message
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.outbox.sql_outbox import SqlOutbox
from tests.support.outbox.state_query import DELIVERIES
from tests.support.relay_intervals import with_intervals

TOMORROW = datetime.now(UTC) + timedelta(days=1)
SECRET = "ann@example.org"


def add(outbox: SqlOutbox, *texts: str, user: int | str = 7, to: Any = "orders", **options: Any) -> list[str]:
    """Add one event of a user for each text, and return the event IDs."""
    fields: dict[str, Any] = {"type": "t", "content_type": "text/plain", "aggregate": ("user", user)}
    events = [Event(text.encode(), headers={"note": text[:20]}, **fields) for text in texts]
    with outbox.engine.begin() as connection:
        return [str(queued.id) for queued in Outbox().add_all(connection, events, to, **options)]


def reject_misspelled(message: Message) -> Rejected | None:
    is_missing = message.destination == "ordres"
    return (
        Rejected("unknown topic", scope="destination", certain=True, cause="destination-missing")
        if is_missing
        else None
    )


def relay(outbox: SqlOutbox, broker: MemoryPublisher) -> Relay:
    return with_intervals(relay_for(outbox.url, broker, RelaySettings(poll_max=0.05)), due_interval=0.05)


def arrived(broker: MemoryPublisher, destination: str = "orders") -> list[str]:
    """Return the payloads in the order of their first arrival."""
    return [
        *dict.fromkeys(message.payload.decode() for message in broker.arrived if message.destination == destination)
    ]


def statuses(outbox: SqlOutbox) -> list[object]:
    return [status for (status,) in outbox.rows(f"SELECT status FROM {DELIVERIES} ORDER BY id, destination_no")]


def tables_with(outbox: SqlOutbox, text: str) -> Iterator[str]:
    for table in inspect(outbox.engine).get_table_names():
        values = (value for row in outbox.rows(f"SELECT * FROM {table}") for value in row)
        if any(text in str(bytes(value) if isinstance(value, memoryview) else value) for value in values):
            yield table
