"""Erase the payloads, headers and error messages of one aggregate's events, for a data protection request.

The events' rows remain with an empty payload, so that `trace` and `reconcile` can still account for the events. They
also keep their aggregate ID, so an erasure that was interrupted can be repeated.
"""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple

from sqlalchemy import ColumnElement, Connection, Integer, Table, case, select, update

from pillarbox.core.inbox.sql import operator_actions
from pillarbox.core.relay.sql.repair import changes as repair_sql
from pillarbox.core.relay.sql.repair.unsent import read_queued, remove_queued, replace_errors
from pillarbox.db import clock, modes
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of, with_index
from pillarbox.db.inspection import has_table
from pillarbox.db.markers import FORCED_ROW, ROW, Priority
from pillarbox.db.raw_sql import chunked, execute
from pillarbox.db.schema import (
    inbox_audit,
    inbox_effect,
    inbox_erasure,
    inbox_parked,
    inbox_repair,
    outbox_archive,
    outbox_archive_delivery,
    outbox_attempt,
    outbox_audit,
    outbox_event,
    outbox_ledger,
    outbox_marker,
    outbox_publication,
    outbox_repair,
    sanitize_text,
)
from pillarbox.db.sql import events
from pillarbox.db.sql.audit_log import OpenAuditEntry
from pillarbox.db.sql.deliveries import DeliveryState, read_deliveries
from pillarbox.db.sql.event_rows import ERASED_CONTENT_TYPE, read_partition_count
from pillarbox.db.sql.events import EventFilter, EventRow, in_list
from pillarbox.db.sql.outbox_state import read_mode
from pillarbox.effects.sql.records import hash_aggregate
from pillarbox.errors import UnsentEventsError
from pillarbox.ops.sql.inbox import IN_DOUBT_STATES
from pillarbox.ops.sql.publications import read_publications
from pillarbox.support.text.masking import error_class
from pillarbox.support.text.wording import counted

ERASED: Final = "(erased)"
"""The text that replaces an error message or an operator's reason."""

_BATCH_SIZE: Final = 200
_SCAN_SIZE: Final = 10_000
_BUILD_SECONDS: Final = 5.0
_SUBJECT_WIDTH: Final = 255
_FINAL_STATES: Final = ("SENT", "DISCARDED", "CANCELED")
_FAILED_REPLAY: Final = ("failed_again", "handler_failed")
EMPTY_EVENT: Final = {"payload": b"", "headers": None, "content_type": ERASED_CONTENT_TYPE}


class AggregateEvents(NamedTuple):
    """The events of one aggregate in one outbox.

    Attributes:
        archived_ids: The IDs of its events in `pillarbox_archive`.
        unsent: The number of its unsent deliveries in each state.
        destinations: The destinations that may have received its events.
        ages: The seconds since each destination last got an event that is not erased yet.
        may_discard: Whether its unfinished events may be given up.
    """

    events: list[EventRow]
    archived_ids: list[str]
    unsent: Counter[str]
    destinations: set[str]
    ages: dict[str, float]
    may_discard: bool

    @property
    def event_ids(self) -> set[str]:
        return {*(event.event_id for event in self.events), *self.archived_ids}


@dataclass(frozen=True, slots=True)
class Erasure:
    """Erases one aggregate. Call `find` on every outbox and `find_in_inbox` on every inbox, then the other methods.

    Attributes:
        cancel_unsent: Cancel the aggregate's scheduled events and discard its other unfinished ones, if that is safe.
    """

    aggregate_type: str
    aggregate_id: str
    by: str
    reason: str
    cancel_unsent: bool = False

    def find(self, transactions: Transactions) -> AggregateEvents:
        """Search the outbox and its archive tables in short transactions. The aggregate's columns have no index.

        Raises:
            UnsentEventsError: The aggregate has unbuilt changes, or unsent events that must stay (PB-159).
        """
        self._require_built(transactions)  # First, so that the search finds the events of these changes.
        criteria = EventFilter(aggregate_type=self.aggregate_type, aggregate_id=self.aggregate_id)

        def read_window(connection: Connection, window: range) -> list[DeliveryState]:
            return read_deliveries(connection, events.search_window(connection, criteria, window, len(window)))

        row_ids = transactions.read(partial(events.row_ids_between, since=None))
        deliveries = []
        for _, candidates in events.scan_oldest_first(transactions, row_ids, read_window):
            deliveries += [delivery for delivery in candidates if self._is_exact_match(delivery.event)]

        unsent = sorted({delivery.event for delivery in deliveries if delivery.state not in _FINAL_STATES})
        if unsent:
            transactions.read(partial(self._read_unsent, batch=unsent))

        archive = outbox_archive.c
        is_match = (archive.aggregate_type == self.aggregate_type) & (archive.aggregate_id == self.aggregate_id)
        rows = _scan(transactions, outbox_archive, "destination", "aggregate_type", "aggregate_id", where=is_match)
        archived = [row for row in rows if self._is_exact_match(row)]

        destinations = {
            delivery.destination.name for delivery in deliveries if delivery.state not in ("SCHEDULED", "CANCELED")
        }
        destinations |= {row.destination for row in archived}

        now = transactions.read(clock.read)
        sent = [each for each in deliveries if each.state == "SENT" and not each.event.is_erased]
        receipts = sorted((each.at, each.destination.name) for each in sent if each.at)
        return AggregateEvents(
            events=sorted({delivery.event for delivery in deliveries}),
            archived_ids=[row.event_id for row in archived],
            unsent=Counter(delivery.state for delivery in deliveries if delivery.state not in _FINAL_STATES),
            destinations=destinations,
            ages={name: (now - sent_at).total_seconds() for sent_at, name in receipts},
            may_discard=transactions.read(self._may_discard),
        )

    def erase_outbox(self, transactions: Transactions, aggregate: AggregateEvents) -> None:
        """Erase the events from the outbox's tables, one batch per transaction."""
        repair_sql.check_operator_name(self.by)
        action = self._new_action()
        transactions.write(partial(action.record, count=0))
        for batch in chunked(aggregate.events, _BATCH_SIZE):
            transactions.write(partial(self._erase_events, batch=batch, action=action))

        # This also covers the events that a pruner has archived since the search.
        for event_ids in chunked(sorted(aggregate.event_ids), _BATCH_SIZE):
            transactions.write(partial(_erase_archived, event_ids=event_ids))

        transactions.write(partial(action.record, count=len(aggregate.archived_ids)))
        transactions.write(partial(_erase_audit_texts, table=outbox_audit, event_ids=aggregate.event_ids))

    def find_in_inbox(self, transactions: Transactions) -> set[str]:
        """Return the IDs of the parked events and the events with effects that have the aggregate's type and ID.

        They can outlive their row in the outbox, or come from another producer.
        """
        parked = _scan_parked(transactions, "aggregate_type", "aggregate_id")
        event_ids = {row.event_id for row in parked if self._is_exact_match(row)}

        is_match = inbox_effect.c.aggregate_hash == hash_aggregate(self.aggregate_type, self.aggregate_id)
        return event_ids | {row.event_id for row in _scan(transactions, inbox_effect, "event_id", where=is_match)}

    def find_parked(self, transactions: Transactions, event_ids: Collection[str]) -> list[tuple[str, str]]:
        """Return the consumer and ID of each parked event that has one of these IDs."""
        rows = _scan_parked(transactions, "consumer")
        return [(row.consumer, row.event_id) for row in rows if row.event_id in event_ids]

    def record_in_inbox(self, connection: Connection) -> None:
        """Record the erasure in a database without an outbox, so that `find_erasure_times` finds it there too."""
        if has_table(connection, inbox_audit.name):
            self._new_action().insert(connection, inbox_audit)

    def erase_parked(self, transactions: Transactions, event_ids: Collection[str]) -> int:
        """Delete these events from the consumers' parked events, and return the number of deleted rows."""
        if not transactions.read(lambda connection: has_table(connection, inbox_erasure.name)):
            return 0

        # A running handler may fail and park its event at any time. A consumer reads `pillarbox_inbox_erasure` again
        # after it has parked an event. These rows are committed before the search, so either the consumer or the search
        # finds it.
        for batch in chunked(sorted(event_ids), _BATCH_SIZE):
            transactions.write(partial(_record_erasure, event_ids=batch))

        ids_by_consumer = defaultdict(list)
        for consumer, event_id in self.find_parked(transactions, event_ids):
            ids_by_consumer[consumer].append(event_id)

        count = 0
        erase = partial(operator_actions.act, action="erase", by=operator_actions.Operator(self.by, self.reason))
        for consumer, parked_ids in ids_by_consumer.items():
            for batch in chunked(parked_ids, _BATCH_SIZE):
                count += len(transactions.write(partial(erase, consumer=consumer, event_ids=batch)))

        for batch in chunked(sorted(event_ids), _BATCH_SIZE):
            transactions.write(partial(_erase_action_texts, event_ids=batch))

        transactions.write(partial(_erase_audit_texts, table=inbox_audit, event_ids=event_ids))

        # These tables keep only an error's class, but rows that revision 1's processes wrote have its message too.
        for table in (inbox_repair, inbox_audit):
            _remove_messages(transactions, table, _find_messages(transactions, table))
        return count

    def erase_inbox(self, transactions: Transactions, event_ids: Collection[str], *, dry_run: bool) -> int:
        """Erase the stored results and errors of these events' effects, and return the number of effects."""
        rows = _scan(transactions, inbox_effect, "event_id") if event_ids else ()
        effect_ids = [row.effect_id for row in rows if row.event_id in event_ids]

        action = self._new_action()
        if not dry_run:
            for batch in chunked(effect_ids, _BATCH_SIZE):
                transactions.write(partial(_erase_effects, effect_ids=batch, action=action))
        return len(effect_ids)

    def erase_orphaned_errors(self, inbox: Transactions, find_known: Callable[[set[str]], set[str]]) -> None:
        """Shorten the errors of effects to their class if their event is gone, so that they could be anybody's.

        `find_known` returns those of the event IDs that an outbox still has. An effect in doubt keeps its error.
        """
        is_settled = inbox_effect.c.state.not_in(IN_DOUBT_STATES)
        rows = _find_messages(inbox, inbox_effect, "event_id", where=is_settled)
        unknown = {row.event_id for row in rows}
        unknown -= inbox.read(partial(_find_ids, table=inbox_parked, event_ids=unknown))
        unknown -= find_known(unknown)
        _remove_messages(inbox, inbox_effect, [row for row in rows if row.event_id in unknown])

    def _is_exact_match(self, event: Any) -> bool:
        """Return True if the event belongs to this aggregate.

        MySQL and MariaDB ignore trailing spaces in a comparison, so a query can also return other aggregates.
        """
        return bool(event.aggregate_type == self.aggregate_type and event.aggregate_id == self.aggregate_id)

    def _new_action(self) -> OpenAuditEntry:
        return OpenAuditEntry("erase", name_aggregate(self.aggregate_type, self.aggregate_id), self.by, self.reason)

    def _may_discard(self, connection: Connection) -> bool:
        """Nothing tells a published row's event from others, and no check would publish a lost deletion again."""
        return self.cancel_unsent and not read_publications(connection)

    def _require_built(self, transactions: Transactions) -> None:
        """Wait briefly until the earlier changes of published rows have their events."""
        for name in transactions.read(self._find_stored_without_triggers):
            raise UnsentEventsError(
                f"{name} has no triggers, and still stores the aggregate's deletion event.",
                fix="Delete the row, run `pillarbox resync`, and erase again when the consumers have caught up.",
            )

        find_unbuilt = partial(self._find_unbuilt, until=transactions.read(clock.read))
        deadline = time.monotonic() + _BUILD_SECONDS
        while names := transactions.read(find_unbuilt):
            if time.monotonic() > deadline:
                raise UnsentEventsError(
                    f"{names[0]} has changes without an event, which may include the aggregate's deletion.",
                    fix="Wait until a relay with your code has built them. `pillarbox status` shows what stops it.",
                )
            time.sleep(0.2)

    def _match_stored_deletion(self) -> Any:
        return outbox_ledger.c.deletion.contains(json.dumps([self.aggregate_type, self.aggregate_id]), autoescape=True)

    def _find_stored_without_triggers(self, connection: Connection) -> list[str]:
        """No marker shows that such a row is deleted, and the next check would publish its stored deletion."""
        publication, entry = outbox_publication.c, outbox_ledger.c
        names = connection.scalars(select(publication.publication).where(publication.trigger_state == "")).all()
        query = select(entry.publication).where(entry.publication.in_(names), self._match_stored_deletion())
        return list(connection.scalars(query.limit(1))) if names else []

    def _find_unbuilt(self, connection: Connection, until: datetime) -> list[str]:
        """Return the publications to wait for. A marker names no aggregate, so every earlier live one counts."""
        names = [each.name for each in read_publications(connection) if each.oldest and each.oldest <= until]
        return names or self._find_slow_markers(connection)

    def _find_slow_markers(self, connection: Connection) -> list[str]:
        """Other markers can last for hours. They count only if a stored deletion could write the data back.

        A join could compare each marker with each entry of the ledger, so this reads each table by itself.
        """
        marker, entry = outbox_marker.c, outbox_ledger.c
        slow = select(marker.publication).where(marker.priority != Priority.LIVE)
        names_a_row = marker.source.in_((ROW, FORCED_ROW)) & marker.priority.in_((Priority.BACKFILL, Priority.FAILED))

        for name in connection.scalars(slow.distinct()).all():
            stored = select(entry.row_key).where(entry.publication == name, self._match_stored_deletion())
            for keys in chunked(connection.scalars(stored).all(), _BATCH_SIZE):
                may_concern = (marker.publication == name) & (~names_a_row | marker.row_key.in_(keys))
                if connection.scalar(slow.where(may_concern).limit(1)):
                    return [name]
        return []

    def _read_unsent(self, connection: Connection, batch: Sequence[EventRow]) -> list[DeliveryState]:
        """Return the unsent deliveries if they can be canceled. Otherwise raise UnsentEventsError."""
        unsent = [delivery for delivery in read_deliveries(connection, batch) if delivery.state not in _FINAL_STATES]
        needed = [delivery for delivery in unsent if delivery.state != "SCHEDULED" or not self.cancel_unsent]
        if needed and not self._may_discard(connection):
            raise UnsentEventsError(
                f"The aggregate has {counted(len({delivery.event for delivery in needed}), 'unsent event')}, such as"
                f" {needed[0].event.event_id} ({needed[0].state})."
            )

        pending_ids = {delivery.event.id for delivery in unsent if delivery.state == "PENDING"}
        if pending_ids and read_mode(connection) == modes.DEBEZIUM:
            raise UnsentEventsError(
                f"The aggregate has {counted(len(pending_ids), 'event')} that Debezium may still publish."
                " Such events cannot be canceled.",
                fix="Run `pillarbox debezium confirm`, and try again.",
            )

        return unsent

    def _erase_events(self, connection: Connection, batch: Sequence[EventRow], action: OpenAuditEntry) -> None:
        row_ids = [event.id for event in batch]
        if self._read_unsent(connection, batch) or read_queued(connection, row_ids):
            remove_queued(connection, row_ids)

        replace_errors(connection, row_ids, ERASED)
        connection.execute(update(outbox_event).where(in_list(outbox_event.c.id, row_ids)).values(EMPTY_EVENT))

        # The events are locked now, so `requeue` cannot queue them any more. It may have done so just before.
        unsent = self._read_unsent(connection, batch)
        if unsent:
            if any(delivery.state != "ORPHAN" for delivery in unsent):
                raise UnsentEventsError("An event was queued again during the erasure.", fix="Repeat the command.")
            repair_sql.insert_parked(connection, unsent, read_partition_count(connection), state="DISCARDED")

        connection.execute(update(outbox_attempt).where(in_list(outbox_attempt.c.id, row_ids)).values(error=ERASED))
        is_repair = in_list(outbox_repair.c.id, row_ids)
        connection.execute(update(outbox_repair).where(is_repair).values(error=ERASED, reason=ERASED))
        action.record(connection, len(batch))


def name_aggregate(aggregate_type: str, aggregate_id: str) -> str:
    """Return the subject of an erasure's audit entry."""
    return sanitize_text(f"{aggregate_type} {aggregate_id}")[:_SUBJECT_WIDTH]


def find_erasure_times(connection: Connection) -> list[tuple[str, float]]:
    """Return the `name_aggregate` and the Unix time of each erasure. The audit logs keep these entries forever."""
    erasures = []
    for table in (outbox_audit, inbox_audit):
        if has_table(connection, table.name):
            query = select(table.c.subject, table.c.acted_at).where(table.c.action == "erase")
            erasures += [(row.subject, clock.aware(row.acted_at).timestamp()) for row in connection.execute(query)]
    return erasures


def find_in_outbox(connection: Connection, event_ids: Collection[str]) -> set[str]:
    """Return those of the event IDs that the outbox or its archive has."""
    valid_ids = [event_id for event_id in event_ids if event_id.isascii()]  # MySQL cannot compare the others.
    return _find_ids(connection, outbox_event, valid_ids) | _find_ids(connection, outbox_archive, valid_ids)


def _find_ids(connection: Connection, table: Table, event_ids: Collection[str]) -> set[str]:
    found = set[str]()
    if event_ids and has_table(connection, table.name):
        for batch in chunked(sorted(event_ids), _BATCH_SIZE):
            found.update(connection.scalars(select(table.c.event_id).where(table.c.event_id.in_(batch))))
    return found


def _find_messages(
    transactions: Transactions, table: Table, *columns: str, where: ColumnElement[bool] | None = None
) -> list[Any]:
    """Return the key, the error and these columns of the rows whose error is more than a class."""
    has_message = table.c.error.contains(":")
    rows = _scan(transactions, table, "error", *columns, where=has_message if where is None else has_message & where)
    return [row for row in rows if row.error != error_class(row.error)]


def _remove_messages(transactions: Transactions, table: Table, rows: Sequence[Any]) -> None:
    (key,) = table.primary_key

    def shorten(connection: Connection, batch: Sequence[Any]) -> None:
        for row_key, error, *_ in batch:
            is_unchanged = key == row_key, table.c.error == error
            connection.execute(update(table).where(*is_unchanged).values(error=error_class(error)))

    for batch in chunked(rows, _BATCH_SIZE):
        transactions.write(partial(shorten, batch=batch))


def _scan_parked(transactions: Transactions, *columns: str) -> Iterator[Any]:
    return _scan(transactions, inbox_parked, *columns, key="event_id", index="pillarbox_inbox_parked_event")


def _scan(
    transactions: Transactions,
    table: Table,
    *columns: str,
    where: ColumnElement[bool] | None = None,
    key: str = "",
    index: str = "PRIMARY",
) -> Iterator[Any]:
    """Yield the key and these columns of each matching row, in short transactions. The table is optional.

    `key` names the column that `index` begins with, and defaults to the primary key.
    """
    if key:
        column = table.c[key]
    else:
        (column,) = table.primary_key

    def read_page(connection: Connection, after: object) -> tuple[Sequence[Any], object]:
        query = with_index(select(column, *table.c[columns]), table, index).where(column > after).order_by(column)
        last = connection.scalar(query.offset(_SCAN_SIZE - 1).limit(1))
        if last is not None:
            query = query.where(column <= last)
        if where is not None:
            query = query.where(where)
        return connection.execute(query).all(), last

    if not transactions.read(lambda connection: has_table(connection, table.name)):
        return

    after: object = 0 if isinstance(column.type, Integer) else ""
    while after is not None:
        rows, after = transactions.read(partial(read_page, after=after))
        yield from rows


def _erase_archived(connection: Connection, event_ids: Sequence[str]) -> None:
    if has_table(connection, outbox_archive.name):
        connection.execute(update(outbox_archive).where(outbox_archive.c.event_id.in_(event_ids)).values(EMPTY_EVENT))
        has_error = outbox_archive_delivery.c.event_id.in_(event_ids), outbox_archive_delivery.c.error != ""
        connection.execute(update(outbox_archive_delivery).where(*has_error).values(error=ERASED))


def _erase_audit_texts(connection: Connection, table: Table, event_ids: Collection[str]) -> None:
    """Erase the reasons and details of the operators' actions on these event IDs.

    After a replay that failed again, revision 1's dashboard stored the event's error as the detail. The entry does not
    say which event that was, so the details of all such entries are erased.
    """
    entry = table.c
    query = select(*entry["action_id", "event_id", "outcome", "reason", "detail"])
    is_candidate = entry.event_id.is_not(None) | entry.outcome.in_(_FAILED_REPLAY)

    for row in connection.execute(query.where(is_candidate)).all():
        if row.event_id in event_ids:
            erased = ["detail", "reason"]
        elif row.outcome in _FAILED_REPLAY:
            erased = ["detail"]
        else:
            continue

        changes = {name: ERASED for name in erased if getattr(row, name)}
        if changes:
            connection.execute(update(table).where(entry.action_id == row.action_id).values(changes))


def _record_erasure(connection: Connection, event_ids: Sequence[str]) -> None:
    dialect = dialect_of(connection)
    rows = ", ".join([f"(?, {dialect.now})"] * len(event_ids))
    on_conflict = dialect.on_conflict_update(connection, "event_id", ["erased_at"])
    execute(
        connection, f"INSERT INTO pillarbox_inbox_erasure (event_id, erased_at) VALUES {rows}{on_conflict}", *event_ids
    )


def _erase_action_texts(connection: Connection, event_ids: Sequence[str]) -> None:
    """Erase the errors and reasons that were recorded when operators retried, replayed or discarded parked events."""
    statement = update(inbox_repair).where(inbox_repair.c.event_id.in_(event_ids), inbox_repair.c.action != "erase")
    connection.execute(statement.values(error=ERASED, reason=ERASED))


def _erase_effects(connection: Connection, effect_ids: Sequence[str], action: OpenAuditEntry) -> None:
    """Erase the texts but keep each effect's state, so that a redelivered event does not repeat the call."""
    effect = inbox_effect.c
    resolution = inbox_audit.c

    def replace(column: ColumnElement[Any], replacement: str = ERASED) -> ColumnElement[Any]:
        return case((column.is_not(None), replacement))

    answer = replace(effect.answer, "null")  # An answer is JSON.
    statement = update(inbox_effect).where(effect.effect_id.in_(effect_ids))
    connection.execute(statement.values(answer=answer, refusal=replace(effect.refusal), error=replace(effect.error)))

    statement = update(inbox_audit).where(resolution.effect_id.in_(effect_ids))
    connection.execute(statement.values(reason=ERASED, error=replace(resolution.error)))
    action.record_in_inbox(connection, len(effect_ids))
