"""Opens a consumer's source at the position that ``start_at`` asks for."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal, TypeVar

from sqlalchemy import Connection, select
from sqlalchemy.exc import DBAPIError

from pillarbox.brokers.consuming import HistorySource, Source
from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.consumer.workers import Workers
from pillarbox.db.dialects import dialect_of
from pillarbox.db.errors import translate_error
from pillarbox.db.schema import inbox_subscription
from pillarbox.errors import InvalidConsumerError

T = TypeVar("T")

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
        sql = (
            "INSERT INTO pillarbox_inbox_subscription (consumer, source)"
            f" VALUES ({dialect.placeholder}, {dialect.placeholder})"
        )
        connection.exec_driver_sql(sql + dialect.on_conflict_ignore("source"), [(consumer, name) for name in new])

    new = _run_transaction(workers, find_new)
    source.start_at_latest(new)
    source.open()
    if new:
        _run_transaction(workers, record_new)


def _run_transaction(workers: Workers, work: Callable[[Connection], T]) -> T:
    def run(inbox: InboxConnection) -> T:
        try:
            return inbox.write(work)
        except DBAPIError as error:
            raise translate_error(error, inbox.engine.url) from error

    return workers.with_independent_connection(run)
