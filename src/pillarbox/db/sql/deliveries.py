"""Determine the state of deliveries.

Unless it is an orphan, a delivery has a *delivery row*: a ready row, a parked row or a receipt.

Ready rows, parked rows and receipts are read in one statement, and therefore from one snapshot. With separate
statements, a delivery that moved between the tables could be missed and mistaken for an orphan.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, func, literal_column, null, or_, select, type_coerce, union_all

from pillarbox.db import clock
from pillarbox.db.dialects import with_index
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import outbox_event, outbox_parked, outbox_ready, outbox_receipt
from pillarbox.db.sql.backlog import PARKED_STATES
from pillarbox.db.sql.event_rows import find_existing_ids, read_partition_count
from pillarbox.db.sql.events import EventRow, get_by_row_ids, in_range, in_window, read_first_event_from
from pillarbox.db.sql.states import STATE_NAMES, EventState
from pillarbox.events.destination import Destination
from pillarbox.events.partitions import PARTITIONS

_IDS_PER_STATEMENT: Final = 200  # Each ID is looked up in 16 partitions. With many more IDs, MySQL scans the table.
_MAX_SPAN_PER_ID: Final = 8  # If the IDs are at most this far apart on average, query an ID range instead of a list.

_StateFields = tuple[Any, ...]
"""The fields of a DeliveryState, starting with `state`."""
_ORPHAN: Final[_StateFields] = ("ORPHAN",)


class ConsumerState(NamedTuple):
    """An event's state in one consumer. It came from one of the topics or queues in `sources`, if any are known."""

    event_id: str
    consumer: str
    code: str
    sources: Sequence[str]
    error: str | None


class DeliveryState(NamedTuple):
    """The state of one delivery.

    Attributes:
        state: PENDING (also while a relay publishes it), SENT, ORPHAN, or the state of its parked row.
        at: The time at which the delivery was published or parked.
        relay: The relay that published the delivery. `relay`, `partition` and `offset` come from the receipt.
        in_consumers: See `add_consumer_states`, which also sets `consumer_errors` and `consumers_checked`.
    """

    event: EventRow
    destination_no: int
    state: str
    at: datetime | None = None
    due_at: datetime | None = None
    error: str | None = None
    relay: str | None = None
    partition: int | None = None
    offset: int | None = None
    in_consumers: tuple[EventState, ...] = ()
    consumer_errors: tuple[str, ...] = ()
    consumers_checked: bool = False

    @property
    def destination(self) -> Destination:
        return self.event.destinations[self.destination_no]

    @property
    def shown_states(self) -> list[EventState]:
        """The states to show to a user, worst first. "Sent" means that no inbox has a result for the event."""
        states = list(self.in_consumers)
        if self.state != "SENT":
            states.append(EventState(self.state))
        elif self.event.is_erased:
            states.append(EventState("ERASED"))
        elif not (self.consumers_checked or self.has_failed_in_consumer):
            states.append(EventState("UNCHECKED"))

        ranks = {code: rank for rank, code in enumerate(STATE_NAMES)}
        return sorted(states, key=lambda state: ranks.get(state.code, 0)) or [EventState("SENT")]

    @property
    def has_failed_in_consumer(self) -> bool:
        return any(state.code != "HANDLED" for state in self.in_consumers)


def add_consumer_states(
    deliveries: Iterable[DeliveryState], states: Iterable[ConsumerState], *, complete: bool
) -> tuple[DeliveryState, ...]:
    """Add the result of `read_consumer_states` to the deliveries, before they are shown to a user.

    `complete` is True if every inbox has responded.
    """
    by_event = defaultdict(list)
    for state in sorted(states, key=lambda state: state.consumer):
        by_event[state.event_id].append(state)

    def add(delivery: DeliveryState) -> DeliveryState:
        matching = [state for state in by_event[delivery.event.event_id] if _belongs_to(state, delivery)]
        if delivery.event.is_erased:  # A consumer also writes an inbox record when it skips an erased event.
            matching = [state for state in matching if state.code != "HANDLED"]

        in_consumers = [EventState(state.code, state.consumer) for state in matching]
        errors = [state.error for state in matching if state.error]
        return delivery._replace(
            in_consumers=tuple(dict.fromkeys(in_consumers)),
            consumer_errors=tuple(dict.fromkeys(errors)),
            consumers_checked=complete,
        )

    return tuple(map(add, deliveries))


def _belongs_to(state: ConsumerState, delivery: DeliveryState) -> bool:
    """Return whether a consumer's state belongs to this delivery.

    A queue can have another name than its destination. Its consumer's state then belongs to every delivery.
    """
    matching_names = {destination.name for destination in delivery.event.destinations}.intersection(state.sources)
    return not matching_names or delivery.destination.name in matching_names


def read_deliveries(connection: Connection, events: Sequence[EventRow]) -> list[DeliveryState]:
    """Return the deliveries in the order of `events`. Events that have been pruned in the meantime are omitted."""
    by_delivery = _read_states_from_rows(connection, [event.id for event in events])

    incomplete_ids = []
    for event in events:
        destination_nos = range(len(event.destinations))
        if any((event.id, destination_no) not in by_delivery for destination_no in destination_nos):
            incomplete_ids.append(event.id)
    orphan_ids = find_existing_ids(connection, incomplete_ids)

    deliveries = []
    for event in events:
        for destination_no in range(len(event.destinations)):
            fields = by_delivery.get((event.id, destination_no))
            if fields:
                deliveries.append(DeliveryState(event, destination_no, *fields))
            elif event.id in orphan_ids:
                deliveries.append(DeliveryState(event, destination_no, *_ORPHAN))
    return deliveries


def find_orphans_in_window(connection: Connection, window: range) -> list[DeliveryState]:
    """Return the orphans among the events whose row IDs are in `window`."""
    event = outbox_event.c
    receipt = outbox_receipt.c
    # The query excludes the common case: an event with a single destination and a receipt.
    has_more_destinations = event.more_destinations.is_not(None)
    query = (
        select(event.id, has_more_destinations)
        .outerjoin(outbox_receipt, (receipt.id == event.id) & (receipt.destination_no == 0))
        .where(in_range(event.id, window), or_(receipt.id.is_(None), has_more_destinations))
    )
    rows = connection.execute(with_index(query, outbox_event)).all()

    single_destination_ids = [row_id for row_id, has_several in rows if not has_several]
    has_delivery_row = {row_id for row_id, *_ in _read_delivery_rows(connection, single_destination_ids)}

    candidate_ids = [row_id for row_id, has_several in rows if has_several or row_id not in has_delivery_row]
    candidates = get_by_row_ids(connection, candidate_ids)
    return [delivery for delivery in read_deliveries(connection, candidates) if delivery.state == "ORPHAN"]


def read_row_ids_due_next(connection: Connection, state: str, limit: int) -> list[int]:
    """Return the row IDs of the RETRY or SCHEDULED deliveries that are due first."""
    parked = outbox_parked.c
    query = with_index(select(parked.id), outbox_parked, "pillarbox_parked_due").where(parked.state == state)
    return list(connection.scalars(query.order_by(parked.due_at).limit(limit)))


def read_oldest_published(connection: Connection) -> tuple[int, datetime] | None:
    """Return the row ID and time of the oldest published event, or of the oldest event if none is published.

    The result shows how far pruning may have progressed: no event that was added later has been pruned.
    """
    first_receipt = connection.scalar(select(func.min(outbox_receipt.c.id)))
    return read_first_event_from(connection, first_receipt or 0)


def _read_states_from_rows(connection: Connection, row_ids: Sequence[int]) -> dict[tuple[int, int], _StateFields]:
    states: dict[tuple[int, int], _StateFields] = {}
    for row_id, destination_no, state, at, due_at, *rest in _read_delivery_rows(connection, row_ids):
        if state != "SENT" and (row_id, destination_no) in states:
            continue  # A receipt takes precedence over other rows.

        if at:
            at = clock.aware(at)
        if due_at:
            due_at = clock.aware(due_at)
        states[row_id, destination_no] = (state, at, due_at, *rest)

    return states


def _read_delivery_rows(connection: Connection, row_ids: Sequence[int]) -> Iterator[Sequence[Any]]:
    """Yield (row ID, destination number, *state fields). Rows whose IDs lie between the given IDs may be included."""
    if not row_ids:
        return

    partitions = max(PARTITIONS, read_partition_count(connection))
    span = range(min(row_ids), max(row_ids) + 1)
    is_dense = len(span) <= _MAX_SPAN_PER_ID * len(row_ids)
    chunks: Iterable[Sequence[int]] = [span] if is_dense else chunked(row_ids, _IDS_PER_STATEMENT)

    for chunk in chunks:
        yield from connection.execute(_select_delivery_rows(chunk, partitions)).all()


def _select_delivery_rows(row_ids: Sequence[int], partitions: int) -> Any:
    parked = outbox_parked.c
    receipt = outbox_receipt.c
    ready = outbox_ready.c
    receipt_columns = (receipt.relay, receipt.broker_partition, receipt.broker_offset)
    no_receipt = (type_coerce(null(), column.type).label(column.name) for column in receipt_columns)
    parked_rows = select(
        parked.id, parked.destination_no, parked.state, parked.error_at, parked.due_at, parked.error, *no_receipt
    ).where(parked.state.in_(PARKED_STATES), in_window(parked.id, row_ids))
    receipt_rows = select(
        receipt.id, receipt.destination_no, literal_column("'SENT'"), receipt.sent_at, null(), null(), *receipt_columns
    ).where(in_window(receipt.id, row_ids))
    ready_rows = select(ready.id, ready.destination_no, literal_column("'PENDING'"), *[null()] * 6).where(
        ready.partition_no.in_(range(partitions)), in_window(ready.id, row_ids)
    )
    return union_all(
        with_index(parked_rows, outbox_parked, "pillarbox_parked_state"),
        with_index(receipt_rows, outbox_receipt),
        with_index(ready_rows, outbox_ready),
    )
