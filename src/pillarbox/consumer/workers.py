"""The two ways to run a consumer's workers: in threads, or in asyncio tasks.

A worker takes jobs from the `WorkQueue`, runs their handlers, and reports the outcomes. Workers start when there is
work, and exit after some idle time. One more worker, the *parking worker*, runs for as long as the consumer does.

Async workers run the same synchronous transaction code as the others, but inside a greenlet, as SQLAlchemy's
AsyncSession does. Whenever that code waits for the database or a handler, other tasks can run.
"""

from __future__ import annotations

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from sqlalchemy.engine import Engine
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.util import await_only, greenlet_spawn

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.consumer.handling.handler_timeout import HandlerWatchdog
from pillarbox.consumer.handling.inbox_connection import AsyncInboxConnection, InboxConnection
from pillarbox.consumer.scheduler import Job
from pillarbox.consumer.work_queue import WorkQueue
from pillarbox.db.connections.network_timeouts import copy_engine_with_timeouts
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

IDLE_EXIT_SECONDS: Final = 10.0
"""A worker exits, and closes its connection, after this long without work."""

MAX_SLEEP_SECONDS: Final = 1.0
"""How often a sleeping parking worker checks for work, even if nothing wakes it."""

JOIN_TIMEOUT_SECONDS: Final = 2.0
"""How long the workers may take to exit. The parking worker then gets the same time again."""

ASYNC_CALL_TIMEOUT_SECONDS: Final = 60.0
"""The timeout of ``AsyncWorkers.with_connection``. It rarely expires, because the connection timeout is shorter."""

ASYNC_CLOSE_TIMEOUT_SECONDS: Final = 3.0
"""How long async connections may take to close. They cannot close while a handler blocks the event loop."""

T = TypeVar("T")

RunJobs = Callable[[Sequence[Job], InboxConnection], None]


class Parking(Protocol):
    """The work of the parking worker."""

    def work(self, inbox: InboxConnection) -> None: ...
    def finish(self, inbox: InboxConnection) -> None: ...


class Workers(ABC):
    """The workers and the database engine of a consumer. They are created again each time the consumer reconnects."""

    engine: Engine

    @abstractmethod
    def with_connection(self, work: Callable[[InboxConnection], T]) -> T:
        """Call ``work`` with a temporary connection and return its result."""

    def with_independent_connection(self, work: Callable[[InboxConnection], T]) -> T:
        """Like `with_connection`, but do not wait for anything that a handler can block."""
        return self.with_connection(work)

    def start(self, queue: WorkQueue, run_jobs: RunJobs, parking: Parking, watchdog: HandlerWatchdog) -> None:
        """Start the parking worker, and let the queue start the other workers."""
        self._queue = queue
        self._run_jobs = run_jobs
        self._parking = parking
        self._watchdog = watchdog
        self._handlers_stopped = False

    @abstractmethod
    def stop(self) -> None:
        """Stop the workers and release their connections, without waiting for long-running handlers."""

    @abstractmethod
    def close(self) -> None:
        """Release the engine."""


class ThreadWorkers(Workers):
    """One thread for each worker. They are daemon threads, so that a hanging handler cannot keep the process alive.

    With ``owns_engine``, ``close()`` also disposes of the engine.
    """

    def __init__(
        self, engine: Engine, name: str, *, owns_engine: bool, connection_class: type[InboxConnection]
    ) -> None:
        self.engine = connection_class.prepare_engine(engine)
        self._name = name
        self._owns_engine = owns_engine or self.engine is not engine
        self._connection_class = connection_class
        self._threads: list[threading.Thread] = []
        self._parking_has_work = threading.Event()
        self._parking_thread = threading.Thread(target=self._park, name=f"pillarbox-parking-{name}", daemon=True)

    def with_connection(self, work: Callable[[InboxConnection], T]) -> T:
        with closing(self._connection_class(self.engine)) as connection:
            return work(connection)

    def start(self, queue: WorkQueue, run_jobs: RunJobs, parking: Parking, watchdog: HandlerWatchdog) -> None:
        super().start(queue, run_jobs, parking, watchdog)
        queue.start_worker, queue.wake_parking_worker = self._start_thread, self._parking_has_work.set
        self._parking_thread.start()

    def stop(self) -> None:
        self._queue.close()
        deadline = time.monotonic() + JOIN_TIMEOUT_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                _log.error("abandoning the thread %s, because its handler is still running", thread.name)
        self._handlers_stopped = True
        self._parking_has_work.set()
        self._parking_thread.join(JOIN_TIMEOUT_SECONDS)

    def close(self) -> None:
        if self._owns_engine:
            self.engine.dispose()

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._work, name=f"pillarbox-worker-{self._name}", daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def _work(self) -> None:
        connection, has_work = self._connection_class(self.engine, self._watchdog), threading.Event()
        try:
            while not self._queue.closed:
                if jobs := self._queue.take(has_work.set):
                    self._run_jobs(jobs, connection)
                    continue
                if not connection.dialect.has_server:
                    connection.close()  # On SQLite, the application and other consumers share its pool.
                if not has_work.wait(IDLE_EXIT_SECONDS) and self._queue.retire(has_work.set):
                    return
                has_work.clear()
        except BaseException as error:  # noqa: BLE001 - raised again in the polling thread
            self._queue.report_worker_error(error)
        finally:
            connection.close()

    def _park(self) -> None:
        connection = self._connection_class(self.engine, self._watchdog)
        try:
            while not self._handlers_stopped:
                if seconds := self._queue.begin_parking():
                    self._parking_has_work.wait(min(seconds, MAX_SLEEP_SECONDS))
                    self._parking_has_work.clear()
                else:
                    self._parking.work(connection)
            self._parking.finish(connection)
        except BaseException as error:  # noqa: BLE001 - raised again in the polling thread
            self._queue.report_worker_error(error)
        finally:
            connection.close()


class AsyncWorkers(Workers):
    """One task for each worker, in an event loop that belongs to the consumer."""

    def __init__(self, engine: AsyncEngine, name: str) -> None:
        # An async connection works only in the event loop that opened it, so the application's pool cannot be used.
        self._engine = AsyncEngine(copy_engine_with_timeouts(engine.sync_engine))
        self.engine = self._engine.sync_engine
        self._loop = LoopThread(f"pillarbox-loop-{name}")
        self._tasks: set[asyncio.Task[None]] = set()
        self._parking_has_work = asyncio.Event()
        self._spare_connections: list[AsyncInboxConnection] = []  # shared, because there are far more tasks

    def with_connection(self, work: Callable[[InboxConnection], T]) -> T:
        return self._loop.run(self._connect_and_work(work), ASYNC_CALL_TIMEOUT_SECONDS)

    def with_independent_connection(self, work: Callable[[InboxConnection], T]) -> T:
        return asyncio.run(asyncio.wait_for(self._connect_and_work(work), ASYNC_CALL_TIMEOUT_SECONDS))

    async def _connect_and_work(self, work: Callable[[InboxConnection], T]) -> T:
        connection = AsyncInboxConnection(self._engine)
        try:
            return await greenlet_spawn(work, connection)
        finally:
            await greenlet_spawn(connection.close)

    def start(self, queue: WorkQueue, run_jobs: RunJobs, parking: Parking, watchdog: HandlerWatchdog) -> None:
        super().start(queue, run_jobs, parking, watchdog)
        self._no_connection = AsyncInboxConnection(self._engine, watchdog)  # Without a transaction, it never connects.
        queue.start_worker = lambda: self._loop.call_soon(self._start_task)
        queue.wake_parking_worker = partial(self._set_event, self._parking_has_work)
        self._parking_task = self._loop.start(self._report_errors(self._park()))

    def stop(self) -> None:
        self._queue.close()
        try:
            self._loop.start(self._join_tasks()).result(JOIN_TIMEOUT_SECONDS)
        except TimeoutError:
            _log.error("abandoning async handlers that did not respond to cancellation")
        self._handlers_stopped = True
        self._loop.call_soon(self._parking_has_work.set)
        with suppress(TimeoutError):  # Its messages are delivered again, and its claims expire.
            self._parking_task.result(JOIN_TIMEOUT_SECONDS)

    def close(self) -> None:
        try:
            self._loop.run(self._close_connections(keep=0), ASYNC_CLOSE_TIMEOUT_SECONDS)
        except TimeoutError:
            _log.error("could not close the database connections, because a handler is blocking the event loop")
        finally:
            self._loop.stop(seconds=JOIN_TIMEOUT_SECONDS)

    def _set_event(self, event: asyncio.Event) -> None:
        """Set an event from any thread. On the loop's own thread, this avoids a system call for each job."""
        if self._loop.is_current:
            event.set()
        else:
            self._loop.call_soon(event.set)

    def _start_task(self) -> None:
        task = asyncio.create_task(self._report_errors(greenlet_spawn(self._work)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _join_tasks(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _report_errors(self, coroutine: Coroutine[Any, Any, None]) -> None:
        try:
            await coroutine
        except BaseException as error:
            self._queue.report_worker_error(error)
            if isinstance(error, asyncio.CancelledError):
                raise

    def _work(self) -> None:
        """Run one worker, inside a greenlet."""
        has_work = asyncio.Event()
        wake = partial(self._set_event, has_work)
        while not self._queue.closed:
            if jobs := self._queue.take(wake):
                self._run_with_spare_connection(jobs)
            elif not await_only(_wait(has_work, IDLE_EXIT_SECONDS)) and self._queue.retire(wake):
                await_only(self._close_connections(keep=len(self._tasks) - 1))
                return

    def _run_with_spare_connection(self, jobs: Sequence[Job]) -> None:
        spare = self._spare_connections if jobs[0].atomic else [self._no_connection]
        connection = spare.pop() if spare else AsyncInboxConnection(self._engine, self._watchdog)
        try:
            self._run_jobs(jobs, connection)
        finally:
            spare.append(connection)

    async def _close_connections(self, keep: int) -> None:
        while len(self._spare_connections) > keep:
            await greenlet_spawn(self._spare_connections.pop(0).close)

    async def _park(self) -> None:
        connection = AsyncInboxConnection(self._engine, self._watchdog)
        try:
            while not self._handlers_stopped:
                if seconds := self._queue.begin_parking():
                    await _wait(self._parking_has_work, min(seconds, MAX_SLEEP_SECONDS))
                else:
                    await greenlet_spawn(self._parking.work, connection)
            await greenlet_spawn(self._parking.finish, connection)
        finally:
            await greenlet_spawn(connection.close)


async def _wait(event: asyncio.Event, seconds: float) -> bool:
    """Wait for an event and clear it. Return False after ``seconds``."""
    try:
        async with asyncio.timeout(seconds):
            await event.wait()
    except TimeoutError:
        return False
    event.clear()
    return True
