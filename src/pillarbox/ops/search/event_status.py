"""Tell an application what became of one event."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from uuid import UUID

from sqlalchemy import Connection

from pillarbox.db.connections.credentials import Database
from pillarbox.db.inspection import has_table, is_inbox_only
from pillarbox.db.schema import inbox_event
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.events import get_by_event_ids
from pillarbox.db.sql.states import STATE_NAMES
from pillarbox.ops.search.find import parse_event_id
from pillarbox.ops.search.trace.collect import ConsumerRecord, read_consumer_records
from pillarbox.ops.sql.inbox import list_consumers_with_records
from pillarbox.ops.sql.systems import Systems
from pillarbox.support.config import Config
from pillarbox.wiring.databases import open_installation


@dataclass(frozen=True, slots=True, kw_only=True)
class EventStatus:
    """What became of an event, in the words of ``pillarbox trace``.

    Attributes:
        destinations: The state for each destination: "scheduled", "pending", "retrying", "held", "dead letter",
            "discarded", "canceled", "orphan" or "sent". It is empty if the event is not in this outbox.
        consumers: The state in each consumer that has received the event or has a handler for it: "pending",
            "retrying", "held", "dead letter", "discarded", "dropped", "skipped" or "handled". An event that a
            failure policy drops at once leaves no record, and stays "pending".

    Example:
        is_done = event_status(engine, job_id).consumers.get("exports") == "handled"
    """

    destinations: Mapping[str, str]
    consumers: Mapping[str, str]

    @property
    def is_known(self) -> bool:
        """False if the event is unknown or pruned. An event that is waiting is always known."""
        return bool(self.destinations or self.consumers)


def event_status(database: Database, event_id: UUID | str, *, table_prefix: str = "") -> EventStatus:
    """Read an event's state for each destination, and in each consumer whose inbox is in this database.

    The call opens and closes its own connection, and blocks. In async code, use ``asyncio.to_thread``.

    Args:
        database: An ``Engine``, an ``AsyncEngine`` or a URL. The database needs an outbox, an inbox, or both.
        event_id: The ID that ``add`` has returned. The event is unknown until its transaction commits.
        table_prefix: The same prefix as that of the ``Outbox``. Defaults to no prefix.

    Returns:
        The current states.

    Raises:
        InvalidEventIdError: The ID is not a UUID (PB-077).
        DatabaseError: The database cannot be used.

    Example:
        if not event_status(engine, job_id).is_known:
            raise HTTPException(404)
    """
    read = partial(_read_status, event_id=parse_event_id(str(event_id)))
    with open_installation(Config(database=database, table_prefix=table_prefix)) as transactions:
        return transactions.read(read)


def _read_status(connection: Connection, event_id: str) -> EventStatus:
    events = [] if is_inbox_only(connection) else get_by_event_ids(connection, [event_id])
    deliveries = read_deliveries(connection, events)
    records = []
    if has_table(connection, inbox_event.name):
        names = list_consumers_with_records(connection)
        records = read_consumer_records(connection, event_id, deliveries, names, Systems(()))

    # One destination can have several routing keys. `STATE_NAMES` begins with the states that matter most.
    deliveries = sorted(deliveries, key=lambda delivery: list(STATE_NAMES).index(delivery.state), reverse=True)
    may_arrive = any(delivery.state not in ("CANCELED", "DISCARDED") for delivery in deliveries)
    return EventStatus(
        destinations={delivery.destination.name: str(STATE_NAMES[delivery.state]) for delivery in deliveries},
        consumers={record.name: state for record in records if (state := _name_state(record, may_arrive))},
    )


def _name_state(record: ConsumerRecord, may_arrive: bool) -> str | None:
    if record.parked:
        return str(STATE_NAMES[record.parked.state])
    if record.applied_at:
        return "discarded" if record.is_discarded else "handled"
    if record.is_dropped:
        return "dropped"
    if record.is_skipped:
        return "skipped"
    return "pending" if record.expected and may_arrive else None
