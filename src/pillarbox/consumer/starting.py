"""Opens a consumer's source at the position that ``start_at`` asks for."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from sqlalchemy import Connection, select

from pillarbox.brokers.consuming import HistorySource, Source
from pillarbox.consumer.workers import Workers
from pillarbox.db.dialects import dialect_of
from pillarbox.db.schema import inbox_subscription
from pillarbox.errors import InvalidConsumerError

StartAt = Literal["earliest", "latest"]


def open_at_latest(source: Source, consumer: str, names: Sequence[str], workers: Workers) -> None:
    """Open the source, and skip the stored messages of the topics that the consumer has never read.

    The database records these topics, because the broker can lose a consumer's position: Kafka expires offsets, and a
    topic or a whole broker can be replaced. Starting at the latest event again would then skip unhandled events.
    """
    if not isinstance(source, HistorySource):
        raise InvalidConsumerError(
            f"The consumer {consumer!r} has start_at='latest', but its broker has no history to skip.",
            fix="Remove start_at. A new queue receives only later events. To skip the waiting events, purge the queue.",
        )

    def find_new(connection: Connection) -> list[str]:
        query = select(inbox_subscription.c.source).where(inbox_subscription.c.consumer == consumer)
        return sorted(set(names).difference(connection.scalars(query)))

    def record_new(connection: Connection) -> None:
        dialect = dialect_of(connection)
        sql = f"INSERT INTO inbox_subscription (consumer, source) VALUES ({dialect.placeholder}, {dialect.placeholder})"
        connection.exec_driver_sql(sql + dialect.on_conflict_ignore("source"), [(consumer, name) for name in new])

    new = workers.with_connection(lambda inbox: inbox.write(find_new))
    source.start_at_latest(new)
    source.open()
    if new:
        workers.with_connection(lambda inbox: inbox.write(record_new))
