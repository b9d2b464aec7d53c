"""A hand-written consumer without error handling: decode, write an inbox record and a business row, commit."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Any

import psycopg
import pymysql
from sqlalchemy import make_url

from pillarbox.brokers.consuming import IncomingMessage

CONSUMER = "raw"
INBOX_RECORD = "INSERT INTO inbox_event (consumer, event_id, applied_at) VALUES (%s, %s, {now})"
EFFECT = "INSERT INTO bench_effect (event_id, total) VALUES (%s, %s)"
INBOX_RECORDS_POSTGRES = (
    "INSERT INTO inbox_event (consumer, event_id, applied_at) SELECT %s, one, clock_timestamp()"
    " FROM unnest(%s::varchar[]) AS one ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id"
)
EFFECTS_POSTGRES = "INSERT INTO bench_effect (event_id, total) SELECT * FROM unnest(%s::varchar[], %s::int[])"
IF_NEW = " ON CONFLICT (consumer, event_id) DO NOTHING RETURNING 1"


def consume(url: str, messages: Sequence[IncomingMessage], batch: int) -> None:
    """Consume the messages, ``batch`` per transaction. A batch size of 1 uses single-row statements."""
    postgres = make_url(url).get_backend_name() == "postgresql"
    apply: dict[tuple[bool, bool], Callable[[Any, Sequence[IncomingMessage]], None]] = {
        (True, False): _one_on_postgres,
        (True, True): _many_on_postgres,
        (False, False): _one_on_mysql,
        (False, True): _many_on_mysql,
    }
    step = apply[postgres, batch > 1]
    with closing(_connect(url)) as connection:
        cursor = connection.cursor()
        for chunk in _slices(messages, batch):
            step(cursor, chunk)
            connection.commit()


def _connect(url: str) -> Any:
    address = make_url(url)
    if address.get_backend_name() == "postgresql":
        return psycopg.connect(address.set(drivername="postgresql").render_as_string(hide_password=False))
    connection = pymysql.connect(
        host=address.host,
        port=address.port or 3306,
        user=address.username,
        password=address.password or "",
        database=address.database,
    )
    connection.cursor().execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
    return connection


def _one_on_postgres(cursor: Any, messages: Sequence[IncomingMessage]) -> None:
    (message,) = messages
    event_id = message.headers["id"]
    if cursor.execute(INBOX_RECORD.format(now="clock_timestamp()") + IF_NEW, (CONSUMER, event_id)).fetchone():
        cursor.execute(EFFECT, (event_id, json.loads(message.body)["total"]))


def _many_on_postgres(cursor: Any, messages: Sequence[IncomingMessage]) -> None:
    payloads = {message.headers["id"]: json.loads(message.body)["total"] for message in messages}
    new = [row[0] for row in cursor.execute(INBOX_RECORDS_POSTGRES, (CONSUMER, list(payloads))).fetchall()]
    cursor.execute(EFFECTS_POSTGRES, (new, [payloads[event_id] for event_id in new]))


def _one_on_mysql(cursor: Any, messages: Sequence[IncomingMessage]) -> None:
    (message,) = messages
    event_id = message.headers["id"]
    # A real consumer would have to catch the duplicate-key error here.
    cursor.execute(INBOX_RECORD.format(now="UTC_TIMESTAMP(6)"), (CONSUMER, event_id))
    cursor.execute(EFFECT, (event_id, json.loads(message.body)["total"]))


def _many_on_mysql(cursor: Any, messages: Sequence[IncomingMessage]) -> None:
    payloads = {message.headers["id"]: json.loads(message.body)["total"] for message in messages}
    cursor.executemany(INBOX_RECORD.format(now="UTC_TIMESTAMP(6)"), [(CONSUMER, event_id) for event_id in payloads])
    cursor.executemany(EFFECT, list(payloads.items()))


def _slices(messages: Sequence[IncomingMessage], size: int) -> Iterator[Sequence[IncomingMessage]]:
    for start in range(0, len(messages), size):
        yield messages[start : start + size]
