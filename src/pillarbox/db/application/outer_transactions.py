"""The transactions that the running test rolls back at its end. ``Effects`` writes in them, to leave nothing behind."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, TypeVar

from sqlalchemy import URL, Connection, Engine, Transaction, make_url
from sqlalchemy.util import greenlet_spawn

from pillarbox.db.application.sessions import same_engine, sync_engine
from pillarbox.db.connections.credentials import Database, url_of
from pillarbox.db.connections.sqlite import is_in_memory
from pillarbox.errors import ConfigError

T = TypeVar("T")

_LOOP_TIMEOUT_SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class OuterTransaction:
    """A test's transaction. If its driver is async, only ``loop`` can use it."""

    transaction: Transaction
    loop: asyncio.AbstractEventLoop | None

    def write(self, work: Callable[[Connection], T]) -> T:
        """Run ``work`` in the transaction, without a commit."""
        connection = self.transaction.connection
        if self.loop is None:
            return work(connection)

        if _find_running_loop() is self.loop:
            raise ConfigError(
                "This call would block the event loop that the test's transaction needs.",
                fix="In an async handler, use `await effects.call_async(…)` and `async with effects.steps(…)`.",
            )

        future = asyncio.run_coroutine_threadsafe(greenlet_spawn(work, connection), self.loop)
        return future.result(_LOOP_TIMEOUT_SECONDS)

    read = write


# A context variable, so that a consumer on a background thread does not use the test's connection.
_current: Final = ContextVar[tuple[OuterTransaction, ...]]("pillarbox_outer_transactions", default=())


@contextmanager
def using_outer_transactions(transactions: Iterable[Transaction]) -> Iterator[None]:
    """Let `find_outer_transaction` return these in the block. An async one needs its event loop to be running."""
    loop = _find_running_loop()
    usable = list[OuterTransaction]()
    for transaction in transactions:
        if not transaction.connection.dialect.is_async:
            usable.append(OuterTransaction(transaction, None))
        elif loop is not None:
            usable.append(OuterTransaction(transaction, loop))

    token = _current.set((*usable, *_current.get()))
    try:
        yield
    finally:
        _current.reset(token)


def find_outer_transaction(database: Database) -> OuterTransaction | None:
    """Return the running test's open transaction in this database, if it has one."""
    for outer in _current.get():
        if outer.transaction.is_active and is_same_database(outer.transaction.connection.engine, database):
            return outer
    return None


def is_same_database(engine: Engine, database: Database) -> bool:
    """Return whether both connect to the same database, possibly with different drivers."""
    if not isinstance(database, str | URL):
        other = sync_engine(database)
        if other is not None and same_engine(other, engine):
            return True

    if is_in_memory(engine.url):
        return False

    url = make_url(url_of(database))
    return _without_driver(url) == _without_driver(engine.url)


def _without_driver(url: URL) -> URL:
    return url.set(drivername=url.get_backend_name())


def _find_running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
