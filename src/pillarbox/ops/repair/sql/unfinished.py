"""Discard the unfinished work in a copy of a database, so that another environment does not repeat it.

Only this database is changed. The configured broker is never contacted, because its URL may still be production's.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection, delete, func, select, update

from pillarbox.core.inbox.sql import gaps, heartbeats, operator_actions
from pillarbox.core.relay.sql.repair import changes as repair_sql
from pillarbox.core.relay.sql.repair import unsent
from pillarbox.db import clock
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.inspection import has_table, is_inbox_only
from pillarbox.db.raw_sql import chunked
from pillarbox.db.schema import inbox_parked, outbox_broker_message, outbox_broker_offset, outbox_broker_partition
from pillarbox.db.sql import audit_log, events
from pillarbox.db.sql.deliveries import DeliveryState, read_deliveries
from pillarbox.db.sql.event_rows import read_partition_count
from pillarbox.db.sql.home import describe_copy
from pillarbox.errors import ConfigError
from pillarbox.ops.repair.sql import copies
from pillarbox.ops.sql.consumer_health import is_running
from pillarbox.ops.sql.facts import read_relays

_BATCH_SIZE: Final = 200
_MESSAGES_PER_TRANSACTION: Final = 2_000
_FINISHED_STATES: Final = ("SENT", "DISCARDED", "CANCELED")
_partition: Final = outbox_broker_partition.c


class UnfinishedWork(NamedTuple):
    """The numbers of unsent deliveries, of the database broker's messages, and of the consumers' parked events."""

    unsent: int
    messages: int
    parked: int


def count_unfinished(transactions: Transactions) -> UnfinishedWork:
    parked = transactions.read(_count_parked)
    if transactions.read(is_inbox_only):
        return UnfinishedWork(unsent=0, messages=0, parked=parked)

    stored = select(func.sum(_partition.next_offset - _partition.first_offset))
    messages = int(transactions.read(lambda connection: connection.scalar(stored)) or 0)
    deliveries = sum(len(unsent) for unsent in _scan_unsent(transactions))
    return UnfinishedWork(unsent=deliveries, messages=messages, parked=parked)


def discard_unfinished(transactions: Transactions, *, by: str, reason: str) -> UnfinishedWork:
    """Discard everything that a relay or a consumer would still run. After an interruption, call this again.

    Raises:
        ConfigError: A relay or a consumer uses the database, or `by` is invalid (PB-001).
    """
    repair_sql.check_operator_name(by)
    transactions.read(_refuse_if_in_use)
    action = audit_log.OpenAuditEntry("discard-unfinished", "", by, reason)
    transactions.write(partial(_record, action=action, count=0))

    deliveries = 0
    messages = 0
    if not transactions.read(is_inbox_only):
        for unsent in _scan_unsent(transactions):
            for row_ids in chunked(sorted({delivery.event.id for delivery in unsent}), _BATCH_SIZE):
                deliveries += transactions.write(partial(_discard_unsent, row_ids=row_ids, action=action))

        while count := transactions.write(partial(_delete_messages, action=action)):
            messages += count

    # Otherwise `status` would advise the operator to publish the deleted messages again.
    close = partial(audit_log.record_response, action="close", cause="consumer-missed-events")
    transactions.write(partial(close, by=by, reason=reason))
    transactions.write(gaps.forget_positions)

    parked = 0
    while count := transactions.write(partial(_discard_parked, action=action)):
        parked += count

    transactions.write(copies.accept_test_copy)  # This comes last, because waiting relays and consumers now start.
    return UnfinishedWork(unsent=deliveries, messages=messages, parked=parked)


def _refuse_if_in_use(connection: Connection) -> None:
    now = clock.read(connection)
    relays = [] if is_inbox_only(connection) else read_relays(connection)
    users = [f"relay {relay.relay_id}" for relay in relays if relay.alive_until > now]

    is_copy = "inbox" in copies.list_parts(connection) and describe_copy(connection, "inbox")
    for beat in filter(is_running, heartbeats.read(connection)):
        if beat.report.has_connected or not is_copy:  # On a copy, new processes wait for this command.
            users.append(f"consumer {beat.consumer} ({beat.instance})")

    if users:
        raise ConfigError(
            f"The {users[0]} is using this database, so it may not be a copy. Nothing was discarded.",
            fix="Check the database URL. Outside production, stop its relays and consumers, and wait 20 seconds.",
        )


def _record(connection: Connection, action: audit_log.OpenAuditEntry, count: int) -> int:
    if is_inbox_only(connection):
        action.record_in_inbox(connection, count)
    else:
        action.record(connection, count)
    return count


def _scan_unsent(transactions: Transactions) -> Iterator[list[DeliveryState]]:
    """Yield the unsent deliveries in batches. This reads all events, because an orphan has no other row."""
    row_ids = transactions.read(partial(events.row_ids_between, since=None))
    return (unsent for _, unsent in events.scan_oldest_first(transactions, row_ids, _read_unsent))


def _read_unsent(connection: Connection, row_ids: Sequence[int]) -> list[DeliveryState]:
    unsent = []
    for batch in chunked(row_ids, 1_000):
        deliveries = read_deliveries(connection, events.get_by_row_ids(connection, batch))
        unsent += [delivery for delivery in deliveries if delivery.state not in _FINISHED_STATES]
    return unsent


def _discard_unsent(connection: Connection, row_ids: Sequence[int], action: audit_log.OpenAuditEntry) -> int:
    history = [
        {"id": row.event.id, "destination_no": row.destination_no, "attempts": 0, "error": row.state.lower()}
        for row in _read_unsent(connection, row_ids)
    ]

    unsent.remove_queued(connection, row_ids)
    without_rows = _read_unsent(connection, row_ids)
    if without_rows:
        repair_sql.insert_parked(connection, without_rows, read_partition_count(connection), state="DISCARDED")
    if history:
        repair_sql.write_audit_records(connection, history, "discard", action.by, action.reason)

    return _record(connection, action, len(history))


def _delete_messages(connection: Connection, action: audit_log.OpenAuditEntry) -> int:
    """Delete a batch of the database broker's messages. A new consumer would also read the acknowledged ones."""
    query = select(outbox_broker_partition).where(_partition.first_offset < _partition.next_offset)
    row = connection.execute(query.limit(1).with_for_update()).first()
    if row is None:
        return 0

    end = min(row.next_offset, row.first_offset + _MESSAGES_PER_TRANSACTION)
    message = outbox_broker_message.c
    offset = outbox_broker_offset.c
    in_batch = message.partition_id == row.id, message.message_offset.between(row.first_offset, end - 1)
    is_behind = offset.partition_id == row.id, offset.next_offset < end

    connection.execute(delete(outbox_broker_message).where(*in_batch))
    connection.execute(update(outbox_broker_offset).where(*is_behind).values(next_offset=end))
    connection.execute(update(outbox_broker_partition).where(_partition.id == row.id).values(first_offset=end))
    return _record(connection, action, end - row.first_offset)


def _count_parked(connection: Connection) -> int:
    if not has_table(connection, inbox_parked.name):
        return 0
    return connection.scalar(select(func.count()).select_from(inbox_parked)) or 0


def _discard_parked(connection: Connection, action: audit_log.OpenAuditEntry) -> int:
    if not has_table(connection, inbox_parked.name):
        return 0

    rows = connection.execute(select(*inbox_parked.c["consumer", "event_id"]).limit(_BATCH_SIZE)).all()
    count = 0
    operator = operator_actions.Operator(action.by, action.reason)
    for consumer in sorted({row.consumer for row in rows}):
        event_ids = [row.event_id for row in rows if row.consumer == consumer]
        count += len(operator_actions.act(connection, consumer, event_ids, "discard", operator))

    return _record(connection, action, count)
