"""Appends messages to the topics of the database broker, and reads them without joining a consumer group.

Each partition numbers its messages with consecutive *offsets*. A publisher locks the partition's row, takes the next
offsets, and keeps the lock until it commits. Messages therefore become visible in the order of their offsets, and a
consumer needs to remember only one offset per partition. An auto-increment ID would not work, because a lower ID can
commit after a consumer has read a higher one.
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache, partial
from itertools import accumulate, count, groupby
from operator import itemgetter
from typing import Final, NamedTuple, Self

import msgspec
from sqlalchemy import Connection

from pillarbox.brokers.consuming import StoredRecord
from pillarbox.brokers.database.connection import BrokerDatabase, Location, query
from pillarbox.brokers.subscriptions import Destinations, KnownConsumers, Subscription, SubscriptionReport
from pillarbox.db import clock
from pillarbox.db.dialects import POSTGRES, Dialect, dialect_of
from pillarbox.db.notify import IS_ENABLED_SQL
from pillarbox.db.raw_sql import (
    array_literal,
    chunked_by_weight,
    encode_json,
    execute,
    fetch_directly,
    one_line,
    unnest_sql,
)
from pillarbox.errors import BrokerMisconfiguredError, SourceMissingError
from pillarbox.events.destination import Destination
from pillarbox.events.message import ID
from pillarbox.events.partitions import hash_of

PARTITIONS: Final = 16
"""The partitions of each topic. The outbox has as many and uses the same hash, so relays rarely share a partition."""

CHANNEL_SQL: Final = "'pillarbox_' || CAST(CAST('pillarbox_broker_message' AS regclass) AS oid)"
"""The PostgreSQL channel of the consumers. A payload is the ID of a partition with new messages, or `NEW_MEMBER`."""

NEW_MEMBER: Final = "member"

_encode_lines: Final = msgspec.json.Encoder().encode_lines
_PAGE_SIZE: Final = 1_000
_MAX_STATEMENT_BYTES: Final = 8 * 1_048_576
# A role or a database can turn off synchronous_commit, but a confirmed message must be on disk.
_COMMIT_DURABLY: Final = (
    "CASE WHEN current_setting('synchronous_commit') = 'off' THEN set_config('synchronous_commit', 'local', true) END"
)
_INSERT_MESSAGE: Final = one_line("""
    INSERT INTO pillarbox_broker_message (partition_id, message_offset, message_key, headers, payload, published_at)
    VALUES (?, ?, ?, ?, ?, ?)
""")


class NewRecord(msgspec.Struct, frozen=True, gc=False):
    """A message to append. Messages with the same key share a partition."""

    topic: str
    key: str | None
    headers: Mapping[str, str]
    body: bytes


class Record(NamedTuple):
    """A stored message."""

    topic: str
    partition: int
    offset: int
    key: str | None
    headers: dict[str, str]
    body: bytes


def notify_sql(payloads: str) -> str:
    """Return SQL that sends each element of an array at commit, unless a full queue could make the commit fail."""
    return f"""CASE
        WHEN {IS_ENABLED_SQL} AND pg_notification_queue_usage() < 0.5
        THEN (SELECT count(pg_notify({CHANNEL_SQL}, CAST(payload AS text))) FROM unnest({payloads}) payload)
    END"""


def lock_partitions(connection: Connection, topic: str, numbers: Collection[int]) -> Sequence[tuple[int, int, int]]:
    """Lock partitions of a topic, and return the number, ID and next offset of each. Create a missing topic.

    To avoid deadlocks, lock several topics in the order of their names.
    """
    dialect = dialect_of(connection)
    select = f"""
        SELECT partition_no, id, next_offset
        FROM pillarbox_broker_partition{dialect.force_index("pillarbox_broker_partition_topic")}
        WHERE topic = ? AND {dialect.id_in(numbers, "partition_no")}
        ORDER BY partition_no
        {dialect.for_update()}
    """
    rows = query(connection, select, topic)
    if len(rows) < len(numbers):
        values = ", ".join(f"(?, {number})" for number in range(PARTITIONS))
        insert = f"""
            INSERT INTO pillarbox_broker_partition (topic, partition_no)
            VALUES {values}
            {dialect.on_conflict_ignore("first_offset")}
        """
        parameters = [topic] * PARTITIONS
        execute(connection, insert, *parameters)
        rows = query(connection, select, topic)

    if len(rows) < len(numbers):  # The INSERT also skips a row whose generated ID exists.
        raise BrokerMisconfiguredError(
            f"The topic {topic!r} was not created, because the database generated partition IDs that are in use.",
            fix="Set the sequences of copied tables. `pillarbox doctor --only sequence-cache` prints the statements.",
        )

    return rows


def encode_each(values: Sequence[object]) -> list[str]:
    """Apply `encode_json` to each value. One call of msgspec for all values is faster."""
    try:
        return _encode_lines(values).decode("ascii").split("\n")[:-1]
    except UnicodeError:
        return [encode_json(value) for value in values]


def case_sql(column: str, values: Mapping[int, int]) -> str:
    """Return a SQL expression that looks up the value of a column in a mapping.

    >>> case_sql("id", {1: 10, 2: 20})
    'CASE id WHEN 1 THEN 10 WHEN 2 THEN 20 END'
    """
    branches = " ".join(f"WHEN {key:d} THEN {value:d}" for key, value in values.items())
    return f"CASE {column} {branches} END"


def _choose_partitions(records: Sequence[NewRecord]) -> list[tuple[str, int]]:
    """Return the topic and the partition number of each record."""
    places = []
    for record in records:
        key = record.headers.get(ID, "") if record.key is None else record.key
        places.append((record.topic, hash_of(key) % PARTITIONS))
    return places


def append(connection: Connection, records: Sequence[NewRecord]) -> list[tuple[int, int]]:
    """Insert messages in the connection's transaction, and return the partition and offset of each."""
    places = _choose_partitions(records)
    keys = encode_each([record.key for record in records])
    headers = encode_each([record.headers for record in records])
    bodies = [record.body for record in records]

    ids = dict[tuple[str, int], int]()
    counters = dict[int, Iterator[int]]()
    for topic, group in groupby(sorted(set(places)), itemgetter(0)):
        numbers = [number for _, number in group]
        for number, partition_id, next_offset in lock_partitions(connection, topic, numbers):
            ids[topic, number] = partition_id
            counters[partition_id] = count(next_offset)

    partition_ids = [ids[place] for place in places]
    offsets = [next(counters[partition_id]) for partition_id in partition_ids]
    next_offsets = {partition_id: next(counter) for partition_id, counter in counters.items()}
    rows = list(zip(partition_ids, offsets, keys, headers, bodies, strict=True))

    dialect = dialect_of(connection)
    update = f"""
        UPDATE pillarbox_broker_partition
        SET next_offset = {case_sql("id", next_offsets)}
        WHERE {dialect.id_in(next_offsets)}
    """
    if dialect is POSTGRES:
        id_array = f"ARRAY{list(next_offsets)}"
        update = f"WITH updated AS ({update}) SELECT {_COMMIT_DURABLY}, {notify_sql(id_array)}"

    _insert_messages(connection, rows)
    connection.exec_driver_sql(update).close()
    return [(number, offset) for (_, number), offset in zip(places, offsets, strict=True)]


def append_in_one_statement(connection: Connection, records: Sequence[NewRecord]) -> list[tuple[int, int]]:
    """Do what `append` does in one round trip, on PostgreSQL. If a topic is missing, do nothing and return no rows."""
    places = _choose_partitions(records)
    counters = {place: count() for place in sorted(set(places))}  # The partitions are locked in this order.
    slots = {place: slot for slot, place in enumerate(counters, start=1)}
    ranks = [next(counters[place]) for place in places]  # Each record's index among those of its partition.
    added_counts = [next(counter) for counter in counters.values()]
    sizes = [len(record.body) for record in records]
    starts = accumulate(sizes[:-1], initial=1)

    binary = "%b" if connection.dialect.driver == "psycopg" else "%s"
    sql = _append_sql(binary)
    parameters = (
        [topic for topic, _ in counters],
        array_literal(number for _, number in counters),
        array_literal(added_counts),
        len(counters),
        b"".join(record.body for record in records),
        array_literal(map(slots.get, places)),
        array_literal(ranks),
        array_literal(starts),
        array_literal(sizes),
        "\n".join(encode_each([record.key for record in records])),
        "\n".join(encode_each([record.headers for record in records])),
    )
    rows = fetch_directly(connection, sql, parameters)
    if not rows:
        return []

    first_offsets, *_ = rows[0]
    positions = []
    for place, rank in zip(places, ranks, strict=True):
        _topic, number = place
        positions.append((number, first_offsets[slots[place] - 1] + rank))
    return positions


@cache
def _append_sql(binary: str) -> str:
    """Return the statement of `append_in_one_statement`. ``binary`` is the driver's placeholder for bytes."""
    return one_line(f"""
        WITH locked AS (
            SELECT w.added, p.*
            FROM {unnest_sql("text", "int", "int")} AS w(topic, number, added)
            CROSS JOIN LATERAL (
                SELECT id, next_offset
                FROM pillarbox_broker_partition
                WHERE topic = w.topic AND partition_no = w.number
                FOR UPDATE
            ) p
        ), found AS (
            SELECT array_agg(id) ids, array_agg(next_offset) firsts, array_agg(next_offset + added) ends
            FROM locked
            HAVING count(*) = %s
        ), updated AS (
            UPDATE pillarbox_broker_partition
            SET next_offset = ends[array_position(ids, id)]
            FROM found
            WHERE id = ANY(ids)
        ), inserted AS (
            INSERT INTO pillarbox_broker_message (
                partition_id, message_offset, message_key, headers, payload, published_at
            )
            SELECT
                ids[slot], firsts[slot] + n, key, headers,
                substring({binary}::bytea FROM start FOR size), statement_timestamp()
            FROM
                found,
                {unnest_sql("int", "int", "int", "int", "lines", "lines")} AS v(slot, n, start, size, key, headers)
        )
        SELECT firsts, {_COMMIT_DURABLY}, {notify_sql("ids")}
        FROM found
    """)


def _payload_size(row: tuple[int, int, str, str, bytes]) -> int:
    _partition_id, _offset, _key, _headers, payload = row
    return len(payload)


def _insert_messages(connection: Connection, rows: Sequence[tuple[int, int, str, str, bytes]]) -> None:
    dialect = dialect_of(connection)
    if dialect is not POSTGRES:
        # PyMySQL combines the rows into one statement only if all values are placeholders, so read the clock first.
        now = dialect.timestamp_parameter(clock.read(connection))
        sql = _INSERT_MESSAGE.replace("?", dialect.placeholder)
        connection.exec_driver_sql(sql, [(*row, now) for row in rows])
        return

    # One statement with a few long values is several times faster than one parameter or array element for each value.
    # The keys and headers are joined with line breaks, which JSON never contains. The payloads are concatenated.
    binary = "%b" if connection.dialect.driver == "psycopg" else "%s"
    sql = f"""
        INSERT INTO pillarbox_broker_message (partition_id, message_offset, message_key, headers, payload, published_at)
        SELECT id, n, key, headers, substring({binary}::bytea FROM start FOR size), statement_timestamp()
        FROM unnest(
            %s::bigint[], %s::bigint[], %s::int[], %s::int[], string_to_array(%s, chr(10)), string_to_array(%s, chr(10))
        ) AS v(id, n, start, size, key, headers)
    """
    for chunk in chunked_by_weight(rows, len(rows), _payload_size, _MAX_STATEMENT_BYTES):
        ids, offsets, keys, headers, bodies = zip(*chunk, strict=True)
        sizes = list(map(len, bodies))
        starts = accumulate(sizes[:-1], initial=1)
        parameters = (
            b"".join(bodies),
            array_literal(ids),
            array_literal(offsets),
            array_literal(starts),
            array_literal(sizes),
            "\n".join(keys),
            "\n".join(headers),
        )
        connection.exec_driver_sql(sql, parameters)


class Topics:
    """The topics of one database broker. Threads can share this object. It implements `pillarbox.brokers.TopicReader`.

    >>> with Topics("database+sqlite:///broker.db") as topics:
    ...     _ = topics.append([NewRecord("orders", "order-7", {"id": "1"}, b"paid")])
    ...     [record.body for record in topics.records("orders")]
    [b'paid']
    """

    def __init__(self, location: Location, *, timeout: float = 10.0) -> None:
        self.database = BrokerDatabase(location, timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.database.close()

    def append(self, records: Sequence[NewRecord]) -> list[tuple[int, int]]:
        """Append messages in one transaction, and return the partition and offset of each."""
        self.database.create_file()
        if not records:
            return []
        return self.database.write(partial(append, records=records))

    def records(self, topic: str) -> list[Record]:
        """Return all messages of a topic, ordered by partition and offset."""
        sql = """
            SELECT p.partition_no, m.message_offset, m.message_key, m.headers, m.payload
            FROM pillarbox_broker_message m
            JOIN pillarbox_broker_partition p ON m.partition_id = p.id
            WHERE p.topic = ?
            ORDER BY 1, 2
        """
        rows = self.database.query(sql, topic)
        return [
            Record(
                topic=topic,
                partition=number,
                offset=offset,
                key=json.loads(key),
                headers=json.loads(headers),
                body=bytes(body),
            )
            for number, offset, key, headers, body in rows
        ]

    def names(self, *, awaiting_consumer: bool = False) -> list[str]:
        """Return the names of all topics, or only of those that keep their messages for their first consumer."""
        if awaiting_consumer:
            rows = self.database.query("SELECT DISTINCT topic FROM pillarbox_broker_partition WHERE awaits_consumer")
        else:
            rows = self.database.query("SELECT DISTINCT topic FROM pillarbox_broker_partition")
        return sorted(name for (name,) in rows)

    def subscriptions(self) -> list[Subscription]:
        """Return the state of each consumer on each topic."""
        return self.database.read(list_subscriptions)

    # The TopicReader interface

    def topic_of(self, destination: Destination) -> str:
        return destination.name

    def is_compacted(self, topic: str) -> bool:
        return False

    def offsets(self, topic: str, since: datetime | None = None) -> dict[int, range]:
        sql = "SELECT partition_no, id, first_offset, next_offset FROM pillarbox_broker_partition WHERE topic = ?"
        rows = self.database.query(sql, topic)
        if not rows:
            raise SourceMissingError(f"The database broker has no topic {topic!r}.", fix="Check the topic's name.")

        ranges = {}
        for number, partition_id, first, end in rows:
            start = first if since is None else self._find_offset(partition_id, first, end, since)
            ranges[number] = range(start, end)
        return ranges

    def _find_offset(self, partition_id: int, low: int, high: int, since: datetime) -> int:
        """Find the first offset that was published at or after ``since``, with a binary search."""
        sql = "SELECT published_at >= ? FROM pillarbox_broker_message WHERE partition_id = ? AND message_offset = ?"
        timestamp = self.database.dialect.timestamp_parameter(since.astimezone(UTC))

        def is_recent(offset: int) -> bool:
            rows = self.database.query(sql, timestamp, partition_id, offset)
            return any(is_at_or_after for (is_at_or_after,) in rows)  # There is no row if it was pruned.

        return low + bisect_left(range(low, high), True, key=is_recent)

    def read(self, topic: str, offsets: Mapping[int, range]) -> Iterator[Sequence[StoredRecord]]:
        sql = """
            SELECT m.message_offset, m.headers, m.published_at
            FROM pillarbox_broker_message m
            JOIN pillarbox_broker_partition p ON m.partition_id = p.id
            WHERE p.topic = ? AND p.partition_no = ? AND m.message_offset >= ? AND m.message_offset < ?
            ORDER BY 1
        """
        for number, wanted in offsets.items():
            for start in range(wanted.start, wanted.stop, _PAGE_SIZE):
                rows = self.database.query(sql, topic, number, start, min(start + _PAGE_SIZE, wanted.stop))
                yield [
                    StoredRecord(json.loads(headers).get(ID, ""), number, offset, _to_unix_time(published_at))
                    for offset, headers, published_at in rows
                ]


def _to_unix_time(timestamp: datetime | str) -> float:
    if isinstance(timestamp, str):
        timestamp = datetime.fromisoformat(timestamp)
    return clock.aware(timestamp).timestamp()


GRACE_FRACTION: Final = 0.4
"""Other members measure this last part of a lease with their own clocks (``db/expiry_watch.py``)."""


def lease_expired_sql(dialect: Dialect, *, with_grace_period: bool = True) -> str:
    """Return the condition for an expired row of ``pillarbox_broker_member``. ABS covers a clock that was set back."""
    fraction = 1 if with_grace_period else 1 - GRACE_FRACTION
    return f"ABS({dialect.seconds_since('renewed_at')}) * 1000 > lease_ms * {fraction}"


def list_subscriptions(connection: Connection) -> list[Subscription]:
    sql = f"""
        SELECT consumer, topics
        FROM pillarbox_broker_member
        WHERE NOT {lease_expired_sql(dialect_of(connection))}
    """
    members = Counter[tuple[str, str]]()
    for consumer, topics in query(connection, sql):
        for topic in json.loads(topics):
            members[consumer, topic] += 1

    sql = f"""
        SELECT o.consumer, p.topic, SUM(p.next_offset - o.next_offset), MAX((
            SELECT {clock.age(connection, "m.published_at")}
            FROM pillarbox_broker_message m
            WHERE m.partition_id = p.id AND m.message_offset = o.next_offset
        ))
        FROM pillarbox_broker_offset o
        JOIN pillarbox_broker_partition p ON p.id = o.partition_id
        GROUP BY o.consumer, p.topic
        ORDER BY 1, 2
    """
    rows = query(connection, sql)
    return [
        Subscription(
            consumer=consumer,
            source=topic,
            members=members[consumer, topic],
            waiting=int(lag),
            oldest_age=max(0.0, float(age or 0)),
            destinations=[topic],
        )
        for consumer, topic, lag, age in rows
    ]


def read_subscriptions(
    location: Location, destinations: Destinations, consumers: KnownConsumers, *, timeout: float
) -> SubscriptionReport:
    """Implement the ``subscriptions`` component of `pillarbox.brokers.BrokerAdapter`."""
    names = {destination.name for destination in destinations}
    with Topics(location, timeout=timeout) as topics:
        subscriptions = []
        for subscription in topics.subscriptions():
            if subscription.source in names:
                subscriptions.append(subscription._replace(destinations=[subscription.source]))
            elif (subscription.consumer, subscription.source) in consumers:
                subscriptions.append(subscription._replace(destinations=[]))

        return SubscriptionReport(subscriptions, [name for name in topics.names() if name in names])
