"""What a soak's databases hold: every row at the end, which :mod:`.balance` compares, and counts while it runs.

The counts are asked past the proxies, while the rest breaks.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from sqlalchemy import Connection, Engine, text
from sqlalchemy.exc import SQLAlchemyError

from pillarbox.db.engines import BEGIN_OPTION, Timeouts, relay_engine
from pillarbox.db.errors import translate_error
from pillarbox.db.ranges import estimate_log_backlog
from pillarbox.db.status_view import range_column
from pillarbox_lab.model import Model, Record
from pillarbox_lab.soak.balance import KeyRecord, ServerRows
from pillarbox_lab.soak.roles import KEY_HEADER, NUMBER_HEADER

_BUSINESS = "SELECT event_id, device FROM lab_alarm"
_OUTBOX = "SELECT event_id, id FROM outbox_event"
_READY = "SELECT e.event_id, 'ready' FROM outbox_ready r JOIN outbox_event e ON e.id = r.id"
_PARKED = "SELECT e.event_id, p.state FROM outbox_parked p JOIN outbox_event e ON e.id = p.id"
_SENT = (
    "SELECT e.event_id FROM outbox_receipt r JOIN outbox_event e ON e.id = r.id UNION ALL"
    f" SELECT e.event_id FROM outbox_event e WHERE {range_column('last_id')} IS NOT NULL"
)
_MARKS = "SELECT event_id FROM inbox_event WHERE consumer = :consumer"
_APPLIED = "SELECT event_id FROM lab_notification WHERE consumer = :consumer"


def read_rows(shop_url: str, consumers_url: str, consumer: str, records: Sequence[Record]) -> ServerRows:
    """All rows of both databases, joined with nothing. Raises DatabaseUnavailableError (PB-004) when one does not answer."""
    with _reading(shop_url) as shop, _reading(consumers_url) as consumers:
        return ServerRows(
            business=dict(_rows(shop, _BUSINESS)),
            outbox={event_id: int(number) for event_id, number in _rows(shop, _OUTBOX)},
            waiting=dict([*_rows(shop, _READY), *_rows(shop, _PARKED)]),
            sent=[event_id for (event_id,) in _rows(shop, _SENT)],
            told=[_told(record) for record in records],
            marks=[event_id for (event_id,) in _rows(consumers, _MARKS, consumer=consumer)],
            applied=[event_id for (event_id,) in _rows(consumers, _APPLIED, consumer=consumer)],
        )


def _told(record: Record) -> KeyRecord:
    """What the balance wants of a record; one without the soak's headers is nobody's, and shows as a ghost."""
    return KeyRecord(
        record.event_id,
        record.headers.get(KEY_HEADER, ""),
        int(record.headers.get(NUMBER_HEADER, "0")),
        record.position,
    )


@contextmanager
def _reading(url: str) -> Iterator[Connection]:
    engine = relay_engine(url, pool_size=1, timeouts=Timeouts(statement=120))
    try:
        with engine.connect().execution_options(**{BEGIN_OPTION: "DEFERRED"}) as connection:
            yield connection
    except SQLAlchemyError as error:
        raise translate_error(error, url) from error
    finally:
        engine.dispose()


def _rows(connection: Connection, sql: str, **values: str) -> Iterator[Any]:
    yield from connection.execute(text(sql), values)


# Narrow tables, or the end of a primary key: asking twice a second must not be a load of its own.
_WAITING = "SELECT (SELECT COUNT(*) FROM outbox_ready) + (SELECT COUNT(*) FROM outbox_parked)"
_LAST_WRITTEN = "SELECT COALESCE(MAX(id), 0) FROM outbox_event"
_LAST_APPLIED = "SELECT COALESCE(MAX(id), 0) FROM lab_notification"


class Sample(Model, frozen=True):
    """At a moment (seconds since 1970): events that wait in the outbox, the highest event row and effect row.

    The latter two count transactions that were rolled back on some servers: progress, not an account.
    """

    at: float
    waiting: int
    written: int
    applied: int


class Gauge:
    """Samples on a thread of its own while the ``with`` block lasts; a database that does not answer leaves a gap."""

    def __init__(self, shop_url: str, consumers_url: str, *, every: float = 0.5) -> None:
        self.samples: list[Sample] = []
        self._every = every
        limits = Timeouts(connect=2, statement=10)
        self._shop = relay_engine(shop_url, pool_size=2, timeouts=limits)
        self._consumers = relay_engine(consumers_url, pool_size=2, timeouts=limits)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gauge", daemon=True)

    def __enter__(self) -> Gauge:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join(15)
        self._shop.dispose()
        self._consumers.dispose()

    def at_rest(self) -> bool:
        """Everything that was committed is sent, settled and applied; False while a database does not answer."""
        with suppress(SQLAlchemyError):
            # Applied first: an event that is committed in between must not look as if it were applied.
            applied = _ask(self._consumers, "SELECT COUNT(DISTINCT event_id) FROM lab_notification")
            return applied >= _ask(self._shop, "SELECT COUNT(*) FROM lab_alarm") and _waiting(self._shop) == 0
        return False

    def _run(self) -> None:
        while not self._ended.wait(self._every):
            with suppress(SQLAlchemyError):
                waiting, written = _waiting(self._shop), _ask(self._shop, _LAST_WRITTEN)
                self.samples.append(Sample(time.time(), waiting, written, _ask(self._consumers, _LAST_APPLIED)))


def _waiting(engine: Engine) -> int:
    """In the log first: from there an event may move into the tables."""
    with engine.connect().execution_options(**{BEGIN_OPTION: "DEFERRED"}) as connection:
        return estimate_log_backlog(connection).events + int(connection.execute(text(_WAITING)).scalar_one())


def _ask(engine: Engine, sql: str) -> int:
    # DEFERRED: on SQLite a reader must not wait for the write lock, which a frozen process may hold.
    with engine.connect().execution_options(**{BEGIN_OPTION: "DEFERRED"}) as connection:
        return int(connection.execute(text(sql)).scalar_one())
