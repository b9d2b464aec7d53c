"""The three ways to run handlers: in the polling thread, in worker threads, or in asyncio tasks.

The *polling thread* fetches messages from the broker and queues each one as a *job*. A worker takes jobs, runs their
handlers on its own database connection, and reports the outcomes with `WorkQueue.settle`.

Async workers run the same synchronous transaction code as the others, but inside a greenlet, as SQLAlchemy's
AsyncSession does. Whenever that code waits for the database or a handler, other tasks can run.
"""

from __future__ import annotations

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from typing import Final, TypeVar
from weakref import WeakSet

from sqlalchemy.engine import Engine
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.util import greenlet_spawn

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.consumer.handler_timeout import HandlerWatchdog
from pillarbox.consumer.inbox_connection import AsyncInboxConnection, InboxConnection
from pillarbox.consumer.processor import ProcessJobs
from pillarbox.consumer.settings import ConsumerSettings
from pillarbox.consumer.work_queue import WorkQueue
from pillarbox.db.network_timeouts import copy_engine_with_timeouts
from pillarbox.errors import InvalidConsumerError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

IDLE_WAIT_SECONDS: Final = 0.5
"""How often an idle worker checks whether it should exit. New work wakes it immediately."""

JOIN_TIMEOUT_SECONDS: Final = 2.0
"""How long idle workers may take to exit."""

ASYNC_CALL_TIMEOUT_SECONDS: Final = 60.0
"""The timeout of ``AsyncWorkers.with_connection``. It rarely expires, because the connection timeout is shorter."""

ASYNC_CLOSE_TIMEOUT_SECONDS: Final = 3.0
"""How long async connections may take to close. They cannot close while a handler blocks the event loop."""

T = TypeVar("T")

_active_workers: Final[WeakSet[_SyncWorkers]] = WeakSet()
"""The workers of all running consumers in this process, to check that a shared connection pool is large enough."""
_active_workers_lock: Final = threading.Lock()


class Workers(ABC):
    """The workers and the database engine of a consumer. They are created again each time the consumer reconnects."""

    uses_polling_thread = False

    @abstractmethod
    def with_connection(self, work: Callable[[InboxConnection], T]) -> T:
        """Call ``work`` with a temporary connection and return its result."""

    def start(self, queue: WorkQueue, process: ProcessJobs, watchdog: HandlerWatchdog) -> None:
        """Start taking jobs from the queue."""
        self._queue = queue
        self._process = process
        self._watchdog = watchdog

    def work_in_polling_thread(self, after_transaction: Callable[[], bool]) -> None:  # noqa: B027
        """Process the jobs that are ready, until ``after_transaction`` returns False.

        Workers with their own threads or tasks do nothing here.
        """

    @abstractmethod
    def stop(self) -> None:
        """Stop the workers and release their connections, without waiting for long-running handlers."""

    @abstractmethod
    def close(self) -> None:
        """Release the engine."""


class _SyncWorkers(Workers):
    """Workers on a synchronous engine. With ``owns_engine``, ``close()`` also disposes of the engine."""

    def __init__(
        self,
        engine: Engine,
        settings: ConsumerSettings,
        name: str,
        *,
        owns_engine: bool,
        connection_class: type[InboxConnection],
    ) -> None:
        self._engine = connection_class.prepare_engine(engine)
        self._settings = settings
        self._name = name
        self._owns_engine = owns_engine or self._engine is not engine
        self._connection_class = connection_class
        with _active_workers_lock:
            in_use = sum(other._settings.workers for other in _active_workers if other._engine.pool is engine.pool)
            check_pool(engine, settings.workers, connection_class, in_use)
            _active_workers.add(self)

    def with_connection(self, work: Callable[[InboxConnection], T]) -> T:
        with closing(self._connection_class(self._engine)) as connection:
            return work(connection)

    def close(self) -> None:
        with _active_workers_lock:
            _active_workers.discard(self)
        if self._owns_engine:
            self._engine.dispose()


class PollingThreadWorker(_SyncWorkers):
    """A single worker in the polling thread. This avoids thread switches and lets a signal interrupt a handler."""

    uses_polling_thread = True

    def start(self, queue: WorkQueue, process: ProcessJobs, watchdog: HandlerWatchdog) -> None:
        super().start(queue, process, watchdog)
        self._connection = self._connection_class(self._engine, watchdog if self._settings.handler_timeout else None)

    def work_in_polling_thread(self, after_transaction: Callable[[], bool]) -> None:
        while jobs := self._queue.take():
            self._queue.settle(self._process(jobs, self._connection))
            if not after_transaction():
                return

    def stop(self) -> None:
        self._connection.close()


class ThreadWorkers(_SyncWorkers):
    """One thread for each worker. They are daemon threads, so that a hanging handler cannot keep the process alive."""

    def start(self, queue: WorkQueue, process: ProcessJobs, watchdog: HandlerWatchdog) -> None:
        super().start(queue, process, watchdog)
        self._threads = [
            threading.Thread(target=self._main, name=f"pillarbox-worker-{self._name}-{number}", daemon=True)
            for number in range(1, self._settings.workers + 1)
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._queue.close()
        deadline = time.monotonic() + JOIN_TIMEOUT_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                _log.error("abandoning the thread %s, because its handler is still running", thread.name)

    def _main(self) -> None:
        connection = self._connection_class(self._engine, self._watchdog)
        try:
            while not self._queue.closed:
                if jobs := self._queue.take(IDLE_WAIT_SECONDS):
                    self._queue.settle(self._process(jobs, connection))
        except BaseException as error:  # noqa: BLE001 - raised again in the polling thread
            self._queue.report_worker_error(error)
        finally:
            connection.close()


class AsyncWorkers(Workers):
    """One task for each worker, in an event loop that belongs to the consumer."""

    def __init__(self, engine: AsyncEngine, settings: ConsumerSettings, name: str) -> None:
        check_pool(engine.sync_engine, settings.workers)
        # An async connection works only in the event loop that opened it, so the application's pool cannot be used.
        self._engine = AsyncEngine(copy_engine_with_timeouts(engine.sync_engine))
        self._worker_count = settings.workers
        self._loop = LoopThread(f"pillarbox-loop-{name}")
        self._work_available = asyncio.Event()
        self._tasks: list[Future[None]] = []

    def with_connection(self, work: Callable[[InboxConnection], T]) -> T:
        def connect_and_work() -> T:
            with closing(AsyncInboxConnection(self._engine)) as connection:
                return work(connection)

        return self._loop.run(greenlet_spawn(connect_and_work), ASYNC_CALL_TIMEOUT_SECONDS)

    def start(self, queue: WorkQueue, process: ProcessJobs, watchdog: HandlerWatchdog) -> None:
        super().start(queue, process, watchdog)
        queue.set_listener(self._wake_tasks)
        self._tasks = [self._loop.start(self._main()) for _ in range(self._worker_count)]

    def stop(self) -> None:
        self._queue.close()
        self._wake_tasks()
        try:
            self._loop.start(self._join_tasks()).result(JOIN_TIMEOUT_SECONDS)
        except TimeoutError:
            _log.error("abandoning async handlers that did not respond to cancellation")

    def close(self) -> None:
        try:
            self._loop.run(greenlet_spawn(self._engine.sync_engine.dispose), ASYNC_CLOSE_TIMEOUT_SECONDS)
        except TimeoutError:
            _log.error("could not close the database connections, because a handler is blocking the event loop")
        finally:
            self._loop.stop(seconds=JOIN_TIMEOUT_SECONDS)

    def _wake_tasks(self) -> None:
        self._loop.call_soon(self._work_available.set)

    async def _join_tasks(self) -> None:
        await asyncio.wait([asyncio.wrap_future(task) for task in self._tasks])

    async def _main(self) -> None:
        connection = AsyncInboxConnection(self._engine, self._watchdog)
        try:
            while not self._queue.closed:
                self._work_available.clear()
                jobs, seconds_until_due = self._queue.take_or_listen()
                if jobs:
                    self._queue.settle(await greenlet_spawn(self._process, jobs, connection))
                    continue
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._work_available.wait(), min(seconds_until_due, IDLE_WAIT_SECONDS))
        except BaseException as error:
            self._queue.report_worker_error(error)
            if isinstance(error, asyncio.CancelledError):
                raise
        finally:
            await greenlet_spawn(connection.close)


def check_pool(
    engine: Engine, workers: int, connection_class: type[InboxConnection] = InboxConnection, in_use: int = 0
) -> None:
    """Raise InvalidConsumerError (PB-041) if the pool is too small to give each worker a connection.

    ``in_use`` is the number of connections that the workers of other consumers hold.
    """
    size, needed = connection_class.get_pool_size(engine), workers + in_use
    if size is not None and size < needed:
        shared = f" ({in_use} of them in other consumers of this process)" if in_use else ""
        raise InvalidConsumerError(
            f"{needed} workers need a connection each{shared}; the connection pool has {size}.",
            fix=f"Set {connection_class.pool_setting.format(size=needed)}, or use fewer workers.",
        )
