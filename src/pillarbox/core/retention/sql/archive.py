"""Archive events before they are deleted, either in two tables or by calling a function that the application provides.

``pillarbox_archive`` holds the events, and ``pillarbox_archive_delivery`` holds the outcome of each delivery, taken
from ``pillarbox_receipt`` (published) or ``pillarbox_parked`` (dead or discarded). The database copies the rows in the
transaction that deletes them, so no payload crosses the network. Pillarbox never reads the archive tables, and they
have no secondary index. You can move, export, partition or truncate them at any time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Final, NamedTuple, cast

from sqlalchemy import Connection, select, text

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of, with_index
from pillarbox.db.inspection import has_table
from pillarbox.db.migrations.scripts import add_revocation, read_script
from pillarbox.db.migrations.search_path import choose_schema, use_schema
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import archive_metadata, outbox_archive, outbox_event, outbox_parked, outbox_receipt
from pillarbox.db.sql.event_rows import DEAD_STATES, IDS_PER_STATEMENT, PARKED_BY_STATE, as_keys
from pillarbox.db.sql.events import to_message
from pillarbox.db.sql.outbox_state import read_state, write_state
from pillarbox.errors import ConfigError, ObjectImportError
from pillarbox.events.message import Message
from pillarbox.support.config.import_path import import_object
from pillarbox.support.config.models import RetentionConfig
from pillarbox.support.text.commands import shell_quote

_EVENT_COLUMNS: Final = [column.name for column in outbox_event.c if column.name in outbox_archive.c]
_DELIVERY_COLUMNS: Final = "event_id, destination_no, state, ended_at"
_RECEIPT_COLUMNS: Final = "relay, token, broker_partition, broker_offset"


class ArchivedDelivery(NamedTuple):
    """The outcome of delivering an archived event to one destination.

    Attributes:
        destination_no: The position of the destination in the event's list of destinations, starting at 0.
        state: ``SENT``, ``DEAD`` (a dead letter), ``DISCARDED`` (an operator chose not to publish it) or ``CANCELED``.
        ended_at: When the delivery was published, or when it last failed, in UTC.
        relay: The ID of the relay that published it, or None if it was not published.
        broker_partition: The partition that the broker reported, if any.
        broker_offset: The offset that the broker reported, if any.
        error: The last error, or None if the delivery was published.

    Example:
        def has_failed(event: ArchivedEvent) -> bool:
            return any(delivery.state != "SENT" for delivery in event.deliveries)
    """

    destination_no: int
    state: str
    ended_at: datetime
    relay: str | None
    broker_partition: int | None
    broker_offset: int | None
    error: str | None


class ArchivedEvent(NamedTuple):
    """An old event that is passed to your archive function before it is deleted from the outbox.

    Attributes:
        id: The event's auto-increment row ID. The event ID is ``message.event_id``.
        message: The encoded event. ``message.destination`` is the first of the event's destinations.
        more_destinations: Any further destinations as JSON, ``[[name, routing key or null], ...]``, or None.
        recorded_at: When the event was added to the outbox, in UTC.
        deliveries: The outcome for each destination.

    Example:
        def archive(events: list[ArchivedEvent]) -> None:
            for event in events:
                bucket.put(event.message.event_id, event.message.payload)
    """

    id: int
    message: Message
    more_destinations: str | None
    recorded_at: datetime
    deliveries: list[ArchivedDelivery]


ArchiveFunction = Callable[[list[ArchivedEvent]], object]


def import_archive_function(retention: RetentionConfig) -> ArchiveFunction | None:
    """Import the function that `retention.archive` names. Return None if the setting is not a `module:function` path.

    Raises:
        ObjectImportError: The object cannot be imported or is not callable (PB-051).
    """
    path = retention.archive
    if path is None or ":" not in path:
        return None

    function = import_object(path)
    if not callable(function):
        raise ObjectImportError(f"{path} is a {type(function).__name__}, not a function.")
    return cast("ArchiveFunction", function)


def announce_archive(connection: Connection, retention: RetentionConfig) -> None:
    """Tell pruners without the setting `retention.archive` whether they must leave the events to this one."""
    if retention.archive is not None:
        write_state(connection, pruning_archive=None if retention.archive == "none" else retention.archive)


def find_other_archive(connection: Connection, retention: RetentionConfig) -> str | None:
    """Return the archive that another pruner has announced, if a pruner with these settings would bypass it."""
    row = read_state(connection, "pruning_archive") if retention.archive is None else None
    return None if row is None else str(row[0])


def require_no_other_archive(connection: Connection, retention: RetentionConfig) -> None:
    """Raise ConfigError (PB-001) if a pruner with these settings would delete events that another is to archive."""
    if archive := find_other_archive(connection, retention):
        raise ConfigError(
            f"Another pruner archives this outbox's events ({archive}), and this one would delete them without a copy.",
            fix=f"Pass --archive {shell_quote(archive)}. To stop archiving, pass --archive none.",
        )


def create_archive(connection: Connection) -> None:
    """Create the archive tables in the outbox's schema. If they exist, the CREATE privilege is not needed."""
    if all(has_table(connection, table) for table in archive_metadata.tables):
        return

    dialect = dialect_of(connection)
    with use_schema(connection, choose_schema(connection, "outbox")):
        for statement in add_revocation(dialect, read_script(dialect, "archive", revision=1)):
            connection.exec_driver_sql(statement)


def copy_to_archive(connection: Connection, ids: Sequence[int]) -> None:
    """Copy events and the outcomes of their deliveries to the archive tables.

    Rows that are already archived, for example because a backup was restored, are left unchanged.
    """
    dialect = dialect_of(connection)
    source_columns = ", ".join(f"e.{name}" for name in _EVENT_COLUMNS)
    for chunk in chunked(ids, IDS_PER_STATEMENT):
        condition = dialect.id_in(chunk, "e.id")
        connection.exec_driver_sql(
            f"INSERT INTO pillarbox_archive ({', '.join(_EVENT_COLUMNS)}, archived_at)"
            f" SELECT {source_columns}, {dialect.now} FROM pillarbox_event e WHERE {condition}"
            + dialect.on_conflict_ignore("pillarbox_archive.event_id")
        )

        insert = "INSERT INTO pillarbox_archive_delivery"
        skip_archived = dialect.on_conflict_ignore("pillarbox_archive_delivery.event_id")
        connection.exec_driver_sql(
            f"{insert} ({_DELIVERY_COLUMNS}, {_RECEIPT_COLUMNS})"
            " SELECT e.event_id, r.destination_no, 'SENT', r.sent_at, r.relay, r.token, r.broker_partition,"
            f" r.broker_offset FROM pillarbox_event e JOIN pillarbox_receipt r{dialect.force_index()} ON r.id = e.id"
            f" WHERE {condition}{skip_archived}"
        )

        event_id = "(SELECT e.event_id FROM pillarbox_event e WHERE e.id = t.id)"
        for query in _select_failed(connection, chunk, f"{event_id}, t.destination_no, t.state, t.error_at, t.error"):
            connection.exec_driver_sql(f"{insert} ({_DELIVERY_COLUMNS}, error) {query}{skip_archived}")


def _select_failed(connection: Connection, ids: Sequence[int], columns: str) -> Iterator[str]:
    """Yield queries for these events' dead, discarded and canceled rows. The alias of ``pillarbox_parked`` is ``t``.

    Each query has one state. With a list of states, PostgreSQL can read all dead letters for each event.
    """
    for state in DEAD_STATES:
        yield dialect_of(connection).select_by_keys(PARKED_BY_STATE, columns, as_keys(ids), where=f"state = '{state}'")


def load_for_archive(connection: Connection, ids: Sequence[int]) -> list[ArchivedEvent]:
    """Load events for the application's archive function. ``ids`` are row IDs in ascending order."""
    events: list[ArchivedEvent] = []
    for chunk in chunked(ids, IDS_PER_STATEMENT):
        deliveries = _load_deliveries(connection, chunk)
        rows = connection.execute(select(outbox_event).where(outbox_event.c.id.in_(chunk)).order_by(outbox_event.c.id))
        for row in rows:
            event = ArchivedEvent(
                id=row.id,
                message=to_message(row),
                more_destinations=row.more_destinations,
                recorded_at=clock.aware(row.recorded_at),
                deliveries=sorted(deliveries[row.id]),
            )
            events.append(event)

    return events


def _load_deliveries(connection: Connection, ids: Sequence[int]) -> dict[int, list[ArchivedDelivery]]:
    deliveries: dict[int, list[ArchivedDelivery]] = defaultdict(list)
    receipts = with_index(select(outbox_receipt), outbox_receipt).where(outbox_receipt.c.id.in_(ids))
    for row in connection.execute(receipts):
        delivery = ArchivedDelivery(
            destination_no=row.destination_no,
            state="SENT",
            ended_at=clock.aware(row.sent_at),
            relay=row.relay,
            broker_partition=row.broker_partition,
            broker_offset=row.broker_offset,
            error=None,
        )
        deliveries[row.id].append(delivery)

    names = ("id", "destination_no", "state", "error_at", "error")
    for query in _select_failed(connection, ids, ", ".join(names)):
        for row in connection.execute(text(query).columns(*outbox_parked.c[names])):
            delivery = ArchivedDelivery(
                destination_no=row.destination_no,
                state=row.state,
                ended_at=clock.aware(row.error_at),
                relay=None,
                broker_partition=None,
                broker_offset=None,
                error=row.error,
            )
            deliveries[row.id].append(delivery)

    return deliveries
