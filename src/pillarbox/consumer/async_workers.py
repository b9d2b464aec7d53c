"""Async handlers: tasks in the event loop of one thread, each with an AsyncSession per transaction.

The same code marks, calls and commits as for threads. It runs in a greenlet, as SQLAlchemy runs its own synchronous
core under an AsyncSession: where it would wait for the database or a handler, the loop goes on with other tasks.
"""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import closing
from typing import Any, Final, TypeVar

from sqlalchemy.engine import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from pillarbox.brokers.loop_thread import LoopThread
from pillarbox.consumer.handler_timeout import HandlerInterrupted, HandlerWatchdog
from pillarbox.consumer.handlers import Handler
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.processor import Process
from pillarbox.consumer.received import Received
from pillarbox.consumer.settings import ConsumerSettings
from pillarbox.consumer.work_queue import WorkQueue
from pillarbox.consumer.workers import JOIN_SECONDS, WAIT_SECONDS, Workers, check_pool
from pillarbox.errors import HandlerTimeoutError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

CHECK_SECONDS: Final = 60.0
"""For the first look at the database, which has time-outs of its own."""

CLOSE_SECONDS: Final = 3.0
"""How long connections may take to close; a handler that blocks the loop would let them wait for ever."""

T = TypeVar("T")


class AsyncWorkers(Workers):
    """Tasks in a loop of the consumer's own, with a pool that belongs to it."""

    def __init__(self, engine: AsyncEngine, settings: ConsumerSettings, name: str) -> None:
        check_pool(engine.sync_engine, settings.workers)
        self._engine = _with_own_pool(engine)
        self._number = settings.workers
        self._loop = LoopThread(f"pillarbox-loop-{name}")
        self._news = asyncio.Event()
        self._tasks: list[Future[None]] = []

    def use(self, work: Callable[[InboxConnection], T]) -> T:
        def with_connection() -> T:
            with closing(AsyncInboxConnection(self._engine)) as inbox:
                return work(inbox)

        return self._loop.run(greenlet_spawn(with_connection), CHECK_SECONDS)

    def start(self, queue: WorkQueue, process: Process, watchdog: HandlerWatchdog) -> None:
        self._queue = queue
        self._process = process
        self._watchdog = watchdog
        queue.listen(lambda: self._loop.call_soon(self._news.set))
        self._tasks = [self._loop.start(self._main()) for _ in range(self._number)]

    def interrupt(self) -> None:
        """Cancel the handlers that still run."""
        self._watchdog.interrupt_all()

    def stop(self) -> None:
        """Wait a moment for the tasks, and give up those whose handler does not let go."""
        self._queue.close()
        self._loop.call_soon(self._news.set)
        try:
            self._loop.start(self._gather()).result(JOIN_SECONDS)
        except TimeoutError:
            _log.error("handlers are left behind: they do not let themselves be cancelled")

    def close(self) -> None:
        try:
            self._loop.run(greenlet_spawn(self._engine.sync_engine.dispose), CLOSE_SECONDS)
        except TimeoutError:
            _log.error("database connections are left open: the event loop is blocked by a handler")
        finally:
            self._loop.stop(seconds=JOIN_SECONDS)

    async def _gather(self) -> None:
        await asyncio.wait([asyncio.wrap_future(task) for task in self._tasks])

    async def _main(self) -> None:
        inbox = AsyncInboxConnection(self._engine, self._watchdog)
        try:
            while not self._queue.closed:
                self._news.clear()
                jobs, seconds = self._queue.take_or_listen()
                if jobs:
                    self._queue.settle(await greenlet_spawn(self._process, jobs, inbox))
                    continue
                try:
                    await asyncio.wait_for(self._news.wait(), min(seconds, WAIT_SECONDS))
                except TimeoutError:
                    continue
        except BaseException as error:
            self._queue.fail(error)
            if isinstance(error, asyncio.CancelledError):
                raise
        finally:
            await greenlet_spawn(inbox.close)


def _with_own_pool(engine: AsyncEngine) -> AsyncEngine:
    """The same engine, its listeners and options included, with a pool of its own.

    A pooled connection of an async driver belongs to the event loop that opened it, and the application's is another.
    """
    sync = engine.sync_engine
    own = Engine(
        sync.pool.recreate(),
        sync.dialect,
        sync.url,
        execution_options=dict(sync.get_execution_options()),
        echo=sync.echo,
    )
    own.dispatch = own.dispatch._join(sync.dispatch)  # as Engine.execution_options() does
    return AsyncEngine(own)


class AsyncInboxConnection(InboxConnection):
    """The same connection and transaction; handlers are given its asynchronous face."""

    def __init__(self, engine: AsyncEngine, watchdog: HandlerWatchdog | None = None) -> None:
        super().__init__(engine.sync_engine, watchdog)
        self._async_engine = engine
        self._face: tuple[AsyncConnection, AsyncSession] | None = None

    def _make_session(self, connection: Connection, kind: type[Any] | None) -> Session:
        face = AsyncConnection(self._async_engine, connection)
        session: AsyncSession = (kind or AsyncSession)(bind=face, close_resets_only=False)
        self._face = (face, session)
        return session.sync_session

    def call(self, handler: Handler, events: Sequence[Received[Any]], _session: Session) -> None:
        """Run an async handler to its end, in a task of its own that can be cancelled."""
        assert self._face is not None, "begin() comes first"
        connection, session = self._face
        interrupt = TaskInterrupt(asyncio.get_running_loop())
        work: Any = handler.call(events, session, lambda: connection)
        interrupt.task = asyncio.ensure_future(work)
        if self._watchdog is None:
            interrupt.wait()
            return
        try:
            self._watchdog.run(handler.at(events), interrupt.wait, interrupt)
        except HandlerTimeoutError:
            self.distrust()
            raise


class TaskInterrupt:
    """Cancels the task of one handler."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.task: asyncio.Future[Any] | None = None
        self._fired = False

    def wait(self) -> None:
        """Until the handler has ended; HandlerInterrupted when it was cancelled from here."""
        assert self.task is not None
        try:
            await_only(self.task)
        except asyncio.CancelledError as error:
            if self._fired:
                raise HandlerInterrupted from None
            waiting = asyncio.current_task(self._loop)
            if waiting is not None and waiting.cancelling():
                raise
            # Something that it awaited was cancelled: that is the event's failure, and not the consumer's end.
            raise RuntimeError("The handler was cancelled from within, by what it awaited.") from error

    def fire(self) -> None:
        assert self.task is not None
        self._fired = True
        self._loop.call_soon_threadsafe(self.task.cancel)

    def retract(self) -> None:
        """Cancelling a task that has ended does nothing."""

    def stack(self) -> str:
        """Where the handler waits."""
        frames: list[traceback.FrameSummary] = []
        awaited = self.task.get_coro() if isinstance(self.task, asyncio.Task) else None
        while awaited is not None and (frame := getattr(awaited, "cr_frame", None)) is not None:
            frames += traceback.extract_stack(frame, limit=1)
            awaited = getattr(awaited, "cr_await", None)
        return "".join(traceback.format_list(frames)).rstrip() or "(it has ended)"
