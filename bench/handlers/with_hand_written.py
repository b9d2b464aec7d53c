"""A minimal hand-written consumer with Pillarbox's guarantee: writes commit once, and in the order of each key.

Each thread handles a share of the keys in the table ``message``. Like Pillarbox, it inserts an inbox record before the
handler, and finishes the record afterwards. There is no relay, no retry and no second process.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any

import psycopg
from sqlalchemy import Connection, create_engine, make_url, text
from sqlalchemy.orm import Session

from bench.handlers import INSERT, Worker
from bench.peers import Write, key_of, payload_of

THREADS = 5  # Pillarbox's default number of workers.
STATEMENT = text(INSERT)
READ_MESSAGES = "SELECT id, body FROM message WHERE id > %s AND key %% %s = %s ORDER BY id LIMIT 100"
START_RECORD = "INSERT INTO inbox VALUES (%s) ON CONFLICT DO NOTHING"
FINISH_RECORD = "INSERT INTO inbox VALUES (%s) ON CONFLICT (event_id) DO UPDATE SET applied_at = now()"

Handler = Callable[[Connection, str, dict[str, Any]], None]
"""Takes the thread's connection, an event ID and a payload."""


async def install(database: str) -> None:
    with psycopg.connect(database) as connection:
        connection.execute("CREATE TABLE message (id bigint PRIMARY KEY, key int, body text)")


async def open_writer(database: str, queue: str) -> Write:
    connection = psycopg.connect(database, autocommit=True)

    async def write(numbers: range) -> None:
        with connection.transaction(), connection.cursor() as cursor:
            with cursor.copy("COPY message FROM STDIN") as copy:
                for number in numbers:
                    copy.write_row((number, key_of(number), json.dumps(payload_of(number))))
            cursor.execute("ANALYZE message")  # Otherwise the worker would keep its plan for an empty table.
            cursor.execute("NOTIFY message")

    return write


def run_worker(worker: Worker) -> None:
    record = worker.open_log()

    def handle(connection: Connection, event_id: str, payload: dict[str, Any]) -> None:
        driver: Any = connection.connection.driver_connection
        with Session(connection) as session, session.begin():
            session.connection()  # This begins the transaction.
            if driver.execute(START_RECORD, (event_id,)).rowcount:
                session.execute(STATEMENT, {"number": payload["number"]})
                record(payload)
                driver.execute(FINISH_RECORD, (event_id,))

    consume(worker.database, handle)


def consume(database: str, handle: Handler) -> None:
    """Call ``handle`` for each message, until the process is terminated."""
    engine = create_engine(make_url(database).set(drivername="postgresql+psycopg"))

    def consume_share(share: int) -> None:
        connection = engine.connect()
        position = -1
        driver: Any = connection.connection.driver_connection
        driver.execute("LISTEN message")
        driver.commit()
        while True:
            rows = driver.execute(READ_MESSAGES, (position, THREADS, share)).fetchall()
            driver.commit()
            for position, body in rows:
                handle(connection, f"{position:036}", json.loads(body))  # The ID is as long as a UUID.

            if not rows:
                list(driver.notifies(stop_after=1))

    executor = ThreadPoolExecutor(THREADS)
    next(as_completed([executor.submit(consume_share, share) for share in range(THREADS)])).result()
