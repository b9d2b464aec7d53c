"""Maintains the database broker: removes old messages, retires or renames consumers, and erases events."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from contextlib import closing
from functools import partial
from typing import Final

from sqlalchemy import Connection

from pillarbox.brokers.database.connection import BrokerDatabase, Location, query
from pillarbox.brokers.database.sql.topics import lease_expired_sql, list_subscriptions
from pillarbox.brokers.subscriptions import TEMPORARY_PREFIX, Subscription
from pillarbox.db.connections.sharing import POOL_TIMEOUT
from pillarbox.db.dialects import dialect_of
from pillarbox.db.dialects.base import Dialect
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import execute
from pillarbox.db.sql.event_rows import count_within_bytes, estimate_count_within_bytes
from pillarbox.errors import AccessDeniedError, BrokerMisconfiguredError
from pillarbox.events.message import AGGREGATE_ID, AGGREGATE_TYPE, ID
from pillarbox.support.text.commands import quote_arguments
from pillarbox.support.text.wording import counted

_MAX_DELETED_BYTES: Final = 16 * 1_048_576
_SCAN_SIZE: Final = 5_000
_TIMEOUT: Final = 20.0


def _first_needed_offset(dialect: Dialect) -> str:
    """Return SQL for the lowest offset that a consumer may still need. A topic that has never had one keeps all."""
    is_temporary = f"SUBSTR(o.consumer, 1, {len(TEMPORARY_PREFIX)}) = '{TEMPORARY_PREFIX}'"
    members = f"SELECT 1 FROM pillarbox_broker_member WHERE consumer = o.consumer AND NOT {lease_expired_sql(dialect)}"
    return f"""COALESCE((
        SELECT MIN(o.next_offset)
        FROM pillarbox_broker_offset o
        WHERE o.partition_id = p.id AND (NOT ({is_temporary}) OR EXISTS ({members}))
    ), CASE WHEN p.awaits_consumer THEN 0 ELSE p.next_offset END)"""


def prune(location: Location, keep: float, batch: int) -> Iterator[int]:
    """Delete the messages that are older than ``keep`` seconds and that every consumer has acknowledged.

    Yield the number of deleted messages after each transaction, which deletes at most ``batch``.
    """
    # Usually not even the oldest message of any partition has expired. One statement finds that out.
    with closing(BrokerDatabase(location, POOL_TIMEOUT, shared=True)) as database:
        # The subquery names the whole primary key. With "ORDER BY ... LIMIT 1", MySQL would read the whole partition.
        # If the first message is missing, `_read_expired` checks the next ones.
        sql = f"""
            SELECT p.id, p.first_offset, {_first_needed_offset(database.dialect)}
            FROM pillarbox_broker_partition p
            WHERE p.first_offset < p.next_offset AND COALESCE((
                SELECT {database.dialect.seconds_since("published_at")} >= ?
                FROM pillarbox_broker_message m
                WHERE m.partition_id = p.id AND m.message_offset = p.first_offset
            ), true)
        """
        partitions = database.query(sql, keep, periodic=True)

    with closing(BrokerDatabase(location, _TIMEOUT)) as database:
        limit = batch
        for partition_id, first, needed in partitions:
            while first < needed:
                offsets, sizes = _read_expired(database, partition_id, needed, keep=keep, first=first, limit=limit)
                if not offsets:
                    break

                end = offsets[count_within_bytes(sizes, _MAX_DELETED_BYTES) - 1] + 1
                limit = min(batch, estimate_count_within_bytes(sizes, _MAX_DELETED_BYTES))
                yield database.write(partial(_delete_messages, partition_id=partition_id, first=first, end=end))
                first = end


def _read_expired(
    database: BrokerDatabase, partition_id: int, needed: int, *, keep: float, first: int, limit: int
) -> tuple[list[int], list[int]]:
    """Return the offsets and the sizes of up to ``limit`` expired messages, starting at the offset ``first``."""
    dialect = database.dialect
    sql = f"""
        SELECT message_offset, {dialect.byte_length("payload")}, {dialect.seconds_since("published_at")}
        FROM pillarbox_broker_message
        WHERE partition_id = ? AND message_offset >= ? AND message_offset < ?
        ORDER BY message_offset
        LIMIT ?
    """

    offsets = []
    sizes = []
    for offset, size, age in database.query(sql, partition_id, first, needed, limit):
        is_expired = age >= keep
        if not is_expired:
            break
        offsets.append(offset)
        sizes.append(size)

    return offsets, sizes


def _delete_messages(connection: Connection, partition_id: int, first: int, end: int) -> int:
    # A new consumer locks the partition while it subscribes, so the check after this lock sees every consumer.
    lock = f"SELECT id FROM pillarbox_broker_partition WHERE id = ?{dialect_of(connection).for_update()}"
    query(connection, lock, partition_id)

    first_needed = _first_needed_offset(dialect_of(connection))
    sql = f"SELECT p.first_offset, {first_needed} FROM pillarbox_broker_partition p WHERE p.id = ?"
    [(current_first, needed)] = query(connection, sql, partition_id)
    if end > needed or not first <= current_first < end:
        return 0

    execute(connection, "UPDATE pillarbox_broker_partition SET first_offset = ? WHERE id = ?", end, partition_id)
    sql = """
        DELETE FROM pillarbox_broker_message
        WHERE partition_id = ? AND message_offset >= ? AND message_offset < ?
    """
    return int(execute(connection, sql, partition_id, first, end).rowcount)


def describe_consumer(location: Location, name: str) -> dict[str, int | None]:
    """Return the number of waiting messages per topic, or None while the consumer runs."""
    with closing(BrokerDatabase(location, _TIMEOUT)) as database:
        subscriptions = database.read(list_subscriptions)

    waiting_by_topic = {}
    for subscription in subscriptions:
        if subscription.consumer == name:
            waiting_by_topic[subscription.source] = None if subscription.members else subscription.waiting
    return waiting_by_topic


def require_no_waiting_messages(location: Location, consumer: str, topics: Collection[str]) -> None:
    """Raise BrokerMisconfiguredError (PB-170) if a consumer of another broker would skip messages of this one."""

    def read(connection: Connection) -> list[Subscription]:
        return list_subscriptions(connection) if has_table(connection, "pillarbox_broker_offset") else []

    try:
        with closing(BrokerDatabase(location, _TIMEOUT)) as database:
            subscriptions = database.read(read)
    except AccessDeniedError:  # A user without privileges on these tables has not been reading this broker.
        return

    waiting = sum(item.waiting for item in subscriptions if item.consumer == consumer and item.source in topics)
    if waiting:
        raise BrokerMisconfiguredError(
            f"The consumer {consumer!r} would skip {counted(waiting, 'message')} in the database broker.",
            fix='Run it with broker="database" until it has caught up. To discard the messages instead, stop it and'
            f" run `pillarbox retire {quote_arguments(consumer, options='--reason TEXT')}`.",
        )


def retire(location: Location, name: str, keep: Collection[str] = ()) -> list[str]:
    """Stop keeping messages for a consumer, or for the first consumer of a topic. Return the affected topics.

    A consumer loses its offsets, except on the topics in ``keep`` and those that it reads.
    """

    def delete_subscriptions(connection: Connection) -> list[str]:
        stopped = [
            topic
            for consumer, topic, members, *_ in list_subscriptions(connection)
            if consumer == name and not members and topic not in keep
        ]
        delete_offsets = """
            DELETE FROM pillarbox_broker_offset
            WHERE consumer = ? AND partition_id IN (SELECT id FROM pillarbox_broker_partition WHERE topic = ?)
        """
        for topic in stopped:
            execute(connection, delete_offsets, name, topic)

        # A frozen process must join again when it continues, because its offsets are gone.
        is_expired = lease_expired_sql(dialect_of(connection))
        execute(connection, f"DELETE FROM pillarbox_broker_member WHERE consumer = ? AND {is_expired}", name)
        return stopped

    with closing(BrokerDatabase(location, _TIMEOUT)) as database:
        topics = database.write(delete_subscriptions)

        sql = "UPDATE pillarbox_broker_partition SET awaits_consumer = false WHERE topic = ? AND awaits_consumer"
        if database.execute(sql, name):
            topics.append(name)
        return topics


def copy_offsets(location: Location, old: str, new: str, topics: Collection[str], *, is_renamed: bool) -> None:
    """Give the consumer ``new`` the offsets of ``old`` in these topics. With ``is_renamed``, move all offsets."""

    def copy(connection: Connection) -> None:
        select = """
            SELECT p.topic, o.partition_id, o.next_offset
            FROM pillarbox_broker_offset o
            JOIN pillarbox_broker_partition p ON p.id = o.partition_id
            WHERE o.consumer = ?
        """
        insert = f"""
            INSERT INTO pillarbox_broker_offset (consumer, partition_id, next_offset, owner)
            VALUES (?, ?, ?, '')
            {dialect_of(connection).on_conflict_ignore("owner")}
        """
        for topic, partition_id, offset in execute(connection, select, old).all():
            if topic in topics or is_renamed:
                execute(connection, insert, new, partition_id, offset)

        if is_renamed:
            execute(connection, "DELETE FROM pillarbox_broker_offset WHERE consumer = ?", old)

    with closing(BrokerDatabase(location, _TIMEOUT)) as database:
        database.write(copy)


def erase(
    location: Location, aggregate_type: str, aggregate_id: str, *, only: set[str] | None = None, dry_run: bool = False
) -> set[str]:
    """Erase the payloads, headers and keys of an aggregate's messages. Return their event IDs.

    An unread message becomes a dead letter. With its key, it would hold the aggregate's later events.
    The search does not use the outbox, because the broker can keep an event longer than the outbox does.
    `only` limits it to these event IDs.
    """
    # LIKE only narrows the search. It compares the ID up to the first character that JSON or LIKE may escape.
    pattern = f'%"{AGGREGATE_ID}":"' + re.sub(r"(?s)[^A-Za-z0-9-].*", "%", aggregate_id) + '"%'
    event_ids = set[str]()
    select = """
        SELECT message_offset, headers
        FROM pillarbox_broker_message
        WHERE partition_id = ? AND message_offset BETWEEN ? AND ? AND headers LIKE ?
    """
    update = """
        UPDATE pillarbox_broker_message
        SET headers = ?, payload = ?, message_key = 'null'
        WHERE partition_id = ? AND message_offset = ?
    """

    with closing(BrokerDatabase(location, _TIMEOUT)) as database:
        partitions = database.query("SELECT id, first_offset, next_offset FROM pillarbox_broker_partition")
        for partition_id, first, end in partitions:
            for low in range(first, end, _SCAN_SIZE):
                for offset, text in database.query(select, partition_id, low, low + _SCAN_SIZE - 1, pattern):
                    headers = json.loads(text)
                    if (headers.get(AGGREGATE_TYPE), headers.get(AGGREGATE_ID)) != (aggregate_type, aggregate_id):
                        continue

                    event_id = headers.get(ID, "")
                    if only is not None and event_id not in only:
                        continue

                    event_ids.add(event_id)
                    if not dry_run:
                        database.execute(update, json.dumps({ID: event_id}), b"", partition_id, offset)

    return event_ids
