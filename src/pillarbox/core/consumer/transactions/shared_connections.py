"""The consumers of a process share two connection pools for each database.

* The *handler pool* runs the application's code: handlers and dead-letter callbacks.
* The *parking pool* parks events, and claims and renews holds. No handler can use or block it. It connects before the
  handler pool does, and keeps one connection while any consumer is busy. So claims are renewed even if the server has
  reached its connection limit. With an async database, it has an event loop of its own.

All async handlers of a process run on one event loop, so that they can share clients and engines.
In a lifespan, that loop is the application's own. Otherwise it runs on a thread that Pillarbox starts.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from math import ceil
from typing import Final, TypeVar

from sqlalchemy import Connection, Engine
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.util import greenlet_spawn

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.core.consumer.handlers.handler_calls import run_in_context_copy
from pillarbox.core.consumer.handlers.handler_timeout import HandlerWatchdog
from pillarbox.core.consumer.scheduling.worker_limits import DEFAULT_WORKERS
from pillarbox.core.consumer.transactions.connection_pool import Borrower, ConnectionPool
from pillarbox.core.consumer.transactions.inbox_connection import AsyncInboxConnection, InboxConnection
from pillarbox.db.connections.consumer_engine import consumer_async_engine, consumer_engine
from pillarbox.db.connections.sharing import CONSUMERS_PER_CONNECTION, Registry, database_key
from pillarbox.db.dialects import dialect_of
from pillarbox.db.errors import translate_error
from pillarbox.support.process.futures import wait_for_future
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

ASYNC_CALL_TIMEOUT_SECONDS: Final = 60.0
"""The timeout of a call on the parking pool's loop. It rarely expires, because the connection timeout is shorter."""

ASYNC_CLOSE_TIMEOUT_SECONDS: Final = 3.0
"""How long async connections may take to close. They cannot close while a handler blocks the event loop."""

T = TypeVar("T")


class SharedConnections:
    """The engine and the two pools of one database. With ``owns_engine``, ``close()`` disposes of the engine."""

    def __init__(self, engine: Engine, connection_class: type[InboxConnection], *, owns_engine: bool) -> None:
        self.engine = connection_class.prepare_engine(engine)
        self.handler_pool = ConnectionPool(DEFAULT_WORKERS, before_connect=self._connect_parking_pool)
        self.parking_pool = ConnectionPool(1, is_internal=True)
        self._connection_class = connection_class
        self._owns_engine = owns_engine or self.engine is not engine
        self._has_server = dialect_of(engine).has_server
        self._busy_checks: list[Callable[[], bool]] = []

    @contextmanager
    def serving(self, is_busy: Callable[[], bool]) -> Iterator[None]:
        """Count a running consumer until the block ends. ``is_busy`` returns whether it has events in progress."""
        self._busy_checks.append(is_busy)
        self.parking_pool.size = ceil(len(self._busy_checks) / CONSUMERS_PER_CONNECTION)
        try:
            yield
        finally:
            self._busy_checks.remove(is_busy)

    def create_inbox(self, borrower: Borrower | None, watchdog: HandlerWatchdog | None = None) -> InboxConnection:
        """Return a worker's `InboxConnection`. A synchronous SQLite engine keeps using its own pool."""
        uses_pools = self._has_server or self.engine.dialect.is_async
        if not uses_pools:
            borrower = None
        return self._connection_class(self.engine, watchdog, borrower)

    def with_parking_connection(self, work: Callable[[InboxConnection], T]) -> T:
        """Call ``work`` from any thread, without waiting for anything that a handler can block."""
        return _work_and_close(work, self.create_inbox(Borrower(self.parking_pool)))

    def run_sql(self, work: Callable[[Connection], T], *, writes: bool) -> T:
        """Run one transaction on a connection of the parking pool, and raise Pillarbox's errors."""
        run = InboxConnection.write if writes else InboxConnection.read
        try:
            return self.with_parking_connection(partial(run, work=work))
        except DBAPIError as error:
            raise translate_error(error, self.engine.url) from error

    def with_callback_connection(self, watchdog: HandlerWatchdog, work: Callable[[InboxConnection], T]) -> T:
        """Call ``work``, which may run the application's code. It does not wait for handlers that are running."""
        borrower = Borrower(self.handler_pool, has_own_limit=True, must_give_up=lambda: True)
        return run_in_context_copy(self.with_handler_connection, work, self.create_inbox(borrower, watchdog))

    def with_handler_connection(self, work: Callable[[InboxConnection], T], inbox: InboxConnection) -> T:
        """Call ``work`` where it can run the application's code, and close ``inbox`` afterwards."""
        return _work_and_close(work, inbox)

    def close_unused(self) -> None:
        """Close the connections that are no longer needed. The parking workers call this regularly."""
        if self.handler_pool.has_unused():
            self._close_unused_handler_connections()
        if self.parking_pool.has_unused():
            is_needed = self.handler_pool.has_connections or any(is_busy() for is_busy in self._busy_checks.copy())
            self.parking_pool.close_unused(keep=1 if is_needed else 0)

    def close(self) -> None:
        self.handler_pool.close()
        self.parking_pool.close()
        if self._owns_engine:
            self.engine.dispose()

    def _close_unused_handler_connections(self) -> None:
        self.handler_pool.close_unused()

    def _connect_parking_pool(self) -> None:
        if self._has_server and not self.parking_pool.has_connections:
            self.with_parking_connection(lambda inbox: inbox.connect().release())


class AsyncSharedConnections(SharedConnections):
    """The pools of an async database. Each connection works only on the event loop that opened it."""

    def __init__(self, engine: AsyncEngine, handler_loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(engine.sync_engine, AsyncInboxConnection, owns_engine=False)
        self._parking_thread = LoopThread("pillarbox-parking")
        self.parking_loop = self._parking_thread.get_loop()
        self.handler_loop = handler_loop
        self._closing_unused: Future[None] | None = None

    def with_parking_connection(self, work: Callable[[InboxConnection], T]) -> T:
        inbox = self.create_inbox(Borrower(self.parking_pool))
        return run_on_loop(self.parking_loop, lambda: _work_and_close(work, inbox), ASYNC_CALL_TIMEOUT_SECONDS)

    def with_handler_connection(self, work: Callable[[InboxConnection], T], inbox: InboxConnection) -> T:
        # As in a thread, only the consumer's handler_timeout limits the application's code.
        return run_on_loop(self.handler_loop, lambda: _work_and_close(work, inbox), timeout=None)

    def close(self) -> None:
        pools = {self.handler_loop: self.handler_pool, self.parking_loop: self.parking_pool}
        try:
            futures = [start_on_loop(loop, pool.close) for loop, pool in pools.items() if not loop.is_closed()]
            for future in futures:
                future.result(ASYNC_CLOSE_TIMEOUT_SECONDS)
        except TimeoutError:
            _log.error("could not close the database connections, because a handler is blocking the event loop")
        finally:
            self._parking_thread.stop()

    def _close_unused_handler_connections(self) -> None:
        if self._closing_unused is None or self._closing_unused.done():  # Do not wait: the loop may be blocked.
            self._closing_unused = start_on_loop(self.handler_loop, self.handler_pool.close_unused)


def _work_and_close(work: Callable[[InboxConnection], T], inbox: InboxConnection) -> T:
    with closing(inbox):
        return work(inbox)


_registry: Final = Registry[SharedConnections]()


def share_connections(
    database: Engine | AsyncEngine | str,
    connection_class: type[InboxConnection],
    handler_loop: asyncio.AbstractEventLoop | None,
) -> AbstractContextManager[SharedConnections]:
    """Provide this process's pools for a database, without connecting. Only an async one has a ``handler_loop``."""

    def create() -> SharedConnections:
        engine = database
        if isinstance(engine, str):
            engine = consumer_engine(engine) if handler_loop is None else consumer_async_engine(engine)
        if isinstance(engine, Engine):
            return SharedConnections(engine, connection_class, owns_engine=engine is not database)

        assert handler_loop is not None
        return AsyncSharedConnections(engine, handler_loop)

    if isinstance(database, str) and database.startswith("sqlite"):
        return closing(create())  # SQLite has no connection limit, and this engine's pool is sized for one consumer.

    return _registry.use((database_key(database), handler_loop), create)


# Event loops


_threads_by_process_id: Final[dict[int, LoopThread]] = {}


def get_default_loop() -> asyncio.AbstractEventLoop:
    """Return the loop for handlers outside a lifespan.

    It runs until the process exits. The application's clients are bound to it, and outlive a run of a consumer.
    """
    if os.getpid() not in _threads_by_process_id:
        thread = LoopThread("pillarbox-handlers")
        if _threads_by_process_id.setdefault(os.getpid(), thread) is not thread:
            thread.stop()
    return _threads_by_process_id[os.getpid()].get_loop()


def start_on_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], T]) -> Future[T]:
    """Call ``work`` on a loop, in a greenlet in which it can use async connections."""
    return asyncio.run_coroutine_threadsafe(greenlet_spawn(work), loop)


def run_on_loop(loop: asyncio.AbstractEventLoop, work: Callable[[], T], timeout: float | None) -> T:
    """Like `start_on_loop`, but return the result. After ``timeout`` seconds, cancel it and raise TimeoutError."""
    future = start_on_loop(loop, work)
    try:
        wait_for_future(future, timeout)
        return future.result(0)
    finally:
        future.cancel()


def call_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Schedule a call from any thread. Do nothing if the loop is closed, because it then has no tasks to notify."""
    with suppress(RuntimeError):
        loop.call_soon_threadsafe(function)
