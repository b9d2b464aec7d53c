"""SQLAlchemy engines that *borrow* a connection from Django or from an application that uses a driver directly.

Pillarbox's SQL runs on a SQLAlchemy ``Connection``. A borrowing engine provides one on top of a connection that it does
not own, so it never begins or ends a transaction, and never reconfigures or closes the connection.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from sqlalchemy import URL, Connection, Dialect, Engine, NullPool, event


class BorrowingMixin:
    """Keeps a SQLAlchemy dialect from ending transactions and from reconfiguring or closing the connection."""

    def _do_nothing(self, *_: Any) -> None: ...

    do_begin = do_commit = do_rollback = do_close = do_terminate = _do_nothing
    set_isolation_level = reset_isolation_level = _do_nothing


def create_borrowing_engine(dialect: Dialect, url: URL, get_connection: Callable[[], Any]) -> Engine:
    """Return an engine that calls ``get_connection`` each time it connects. The dialect must be a `BorrowingMixin`."""
    engine = Engine(NullPool(get_connection, dialect=dialect), dialect, url, hide_parameters=True)
    initialized = threading.Event()

    @event.listens_for(engine, "engine_connect")
    def initialize_dialect(connection: Connection) -> None:
        # Concurrent callers may both initialize the dialect, with the same result. A lock would block the event loop
        # forever if two asyncio tasks arrived here together.
        if not initialized.is_set():
            with connection.begin():
                dialect.initialize(connection)
            initialized.set()

    return engine


def is_borrowing(engine: Engine) -> bool:
    """Return True if the engine cannot open connections of its own."""
    return isinstance(engine.dialect, BorrowingMixin)
