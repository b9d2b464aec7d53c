"""Stores a consumer's retries and dead letters in ``outbox_broker_failure``. A dead letter has no due time."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.database.connection import BrokerDatabase
from pillarbox.brokers.database.topics import encode_each
from pillarbox.brokers.dead_letters import (
    DeadLetterMessage,
    ReplayRequest,
    replay_headers,
    without_dead_letter_headers,
)
from pillarbox.errors import SourceMissingError

_PAGE_SIZE: Final = 500
_INSERT: Final = "INSERT INTO outbox_broker_failure (consumer, partition_id, due_at, message_key, headers, payload)"


def store_copy(
    database: BrokerDatabase, consumer: str, partition_id: int, owner: str, copy: IncomingMessage, delay: float | None
) -> bool:
    """Store a retry that is due in ``delay`` seconds, or a dead letter if ``delay`` is None.

    Return False, and store nothing, if the member ``owner`` no longer has the partition.
    """
    due_at = "NULL" if delay is None else database.dialect.now_plus(f"{max(0.0, delay):f}")
    sql = (
        f"{_INSERT} SELECT consumer, partition_id, {due_at}, ?, ?, ? FROM outbox_broker_offset"
        " WHERE consumer = ? AND partition_id = ? AND owner = ?"
    )
    contents = *encode_each([copy.key, copy.headers]), copy.body
    return database.execute(sql, *contents, consumer, partition_id, owner) == 1


class DatabaseDeadLetters:
    """Implements `pillarbox.brokers.DeadLetterQueue`. A message's location is its row ID."""

    def __init__(self, url: str, consumer: str, source: str, *, timeout: float = 10.0) -> None:
        self._database = BrokerDatabase(url, timeout)
        self._consumer = consumer
        self._source = source
        self._partition_ids: list[int] = []

    def open(self) -> None:
        sql = (
            "SELECT p.id FROM outbox_broker_partition p JOIN outbox_broker_offset o ON o.partition_id = p.id"
            " WHERE o.consumer = ? AND p.topic = ?"
        )
        self._partition_ids = [id_ for (id_,) in self._database.query(sql, self._consumer, self._source)]
        if not self._partition_ids:
            raise SourceMissingError(
                f"The database broker knows no consumer {self._consumer!r} of the topic {self._source!r}.",
                fix="Check both names. `pillarbox status` lists the consumers.",
            )

    def messages(self) -> Iterator[DeadLetterMessage]:
        dialect = self._database.dialect
        # The upper limit leaves out the messages that fail again while a replay is running.
        ((last_id,),) = self._database.query("SELECT COALESCE(MAX(id), 0) FROM outbox_broker_failure")
        sql = (
            f"SELECT id, message_key, headers, {dialect.byte_length('payload')} FROM outbox_broker_failure"
            f" WHERE consumer = ? AND {dialect.id_in(self._partition_ids, 'partition_id')} AND due_at IS NULL"
            f" AND id > ? AND id <= ? ORDER BY id LIMIT {_PAGE_SIZE}"
        )
        after = 0
        while rows := self._database.query(sql, self._consumer, after, last_id):
            for row_id, key, headers, size in rows:
                yield DeadLetterMessage(str(row_id), json.loads(key), json.loads(headers), size, row_id)
            after = rows[-1][0]

    def send(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        headers = without_dead_letter_headers(message.headers) | dict(replay_headers(message, request))
        copy = f"SELECT consumer, partition_id, {self._database.dialect.now}, message_key, ?, payload"
        sql = f"{_INSERT} {copy} FROM outbox_broker_failure WHERE id = ?"
        self._database.execute(sql, *encode_each([headers]), message.handle)

    def remove(self, message: DeadLetterMessage, request: ReplayRequest) -> None:
        self._database.execute("DELETE FROM outbox_broker_failure WHERE id = ?", message.handle)

    def close(self) -> None:
        self._database.close()
