"""The two ways to run a consumer's workers: in threads, or in asyncio tasks.

A worker takes jobs from the `WorkQueue`, runs their handlers, and reports the outcomes. Workers start when there is
work, and borrow a connection for each transaction (``transactions/shared_connections.py``). One more worker, the
*parking worker*, is always a thread, and runs for as long as the consumer does.

Async workers run the same synchronous transaction code as the others, but inside a greenlet, as SQLAlchemy's
AsyncSession does. Whenever that code waits for the database or a handler, other tasks can run.
"""

from __future__ import annotations

import asyncio
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import closing
from contextvars import copy_context
from functools import partial
from typing import Final

from sqlalchemy import Connection
from sqlalchemy.util import await_only

from pillarbox.core.consumer.handlers.handler_timeout import HandlerWatchdog, ShutdownInterrupted
from pillarbox.core.consumer.parking.worker import ParkingWorker
from pillarbox.core.consumer.reporting.error_reporting import describe_database_error, is_bug
from pillarbox.core.consumer.scheduling.jobs import Crashed, Job, NotAttempted, Postpone, WorkerResult
from pillarbox.core.consumer.scheduling.worker_limits import divide_pool
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.consumer.state.work_queue import WorkQueue
from pillarbox.core.consumer.threads.processor import Processor
from pillarbox.core.consumer.transactions.connection_pool import Borrower
from pillarbox.core.consumer.transactions.inbox_connection import InboxConnection, NextEvent
from pillarbox.core.consumer.transactions.own_statements import ParkingConnection
from pillarbox.core.consumer.transactions.shared_connections import (
    AsyncSharedConnections,
    SharedConnections,
    call_on_loop,
    start_on_loop,
)
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.capacity import count_spare_connections
from pillarbox.guards.handling.second_sessions import watch_worker
from pillarbox.support.config import retry
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.cpu_budget import UNLIMITED
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

IDLE_EXIT_SECONDS: Final = 10.0
"""A worker's thread exits after this long without work."""

MAX_SLEEP_SECONDS: Final = 1.0
"""How often a sleeping parking worker checks for work, even if nothing wakes it."""

JOIN_TIMEOUT_SECONDS: Final = 2.0
"""How long the workers may take to exit. The parking worker then gets at least the same time again."""

# Pillarbox's typical CPU time, in seconds. It cannot be measured, because handlers and requests use the same threads.
_CPU_PER_EVENT: Final = 0.00035
_CPU_PER_TRANSACTION: Final = 0.0009


class Workers(ABC):
    """The workers of a consumer. They are created again each time the consumer reconnects."""

    def __init__(
        self,
        context: ConsumerContext,
        connections: SharedConnections,
        queue: WorkQueue,
        processor: Processor,
        parking: ParkingWorker,
        watchdog: HandlerWatchdog,
    ) -> None:
        self._context = context
        self._connections = connections
        self._queue = queue
        self._processor = processor
        self._parking = parking
        self._watchdog = watchdog
        self._handlers_stopped = False
        self._extra_workers = 0
        self._divide_pool_at = 0.0
        self._parking_has_work = threading.Event()

    def start(self) -> None:
        """Start the parking worker, and let the queue start the other workers."""
        self._queue.start_worker = self._start_worker
        self._queue.wake_parking_worker = self._parking_has_work.set
        self._parking_thread = self._start_thread("parking", self._park)

    def stop(self, seconds_left: float) -> None:
        """Stop the workers, and let the parking worker store their last results.

        Args:
            seconds_left: What remains of the shutdown timeout.
        """
        self._queue.close()
        self._join_workers()

        self._handlers_stopped = True
        self._queue.wake_parking_worker()
        self._parking_thread.join(max(seconds_left, JOIN_TIMEOUT_SECONDS))  # If it does not exit, its claims expire.

        with self._queue.workflow() as work:
            has_unstored_results = work.has_unstored_results()

        if has_unstored_results or self._parking_thread.is_alive():
            template = "consumer %s: the database was too slow or unavailable, so finished handlers may run again"
            _log.warning(template, self._context.name)

    @abstractmethod
    def _join_workers(self) -> None:
        """Wait for the workers to exit, but not for long-running handlers."""

    @abstractmethod
    def _start_worker(self) -> None: ...

    def _run_with_successors(self, jobs: Sequence[Job], inbox: InboxConnection) -> None:
        """Run jobs, and then each job whose transaction has begun together with the previous commit."""
        while jobs:
            inbox.take_next = partial(self._take_successor, jobs[0])
            jobs = copy_context().run(self._run_jobs, jobs, inbox)  # Decoding and commit hooks are user code too.
            if jobs and not self._queue.may_start():
                inbox.cancel_next()
                jobs = self._queue.settle([(job, NotAttempted()) for job in jobs])

        inbox.cancel_next()

    def _take_successor(self, current: Job) -> NextEvent | None:
        if self._context.budget is not UNLIMITED:  # The worker may have to pause before its next transaction.
            return None

        job = self._queue.take_successor(current)
        if job is None:
            return None

        event_id = job.event_id
        return event_id, job.list_hold_hashes(event_id)

    def _run_jobs(self, jobs: Sequence[Job], inbox: InboxConnection) -> list[Job]:
        try:
            outcomes = self._processor.process(jobs, inbox)
        except BaseException as error:  # noqa: BLE001 - logged, or raised again in the polling thread
            outcome = self._choose_outcome_after_error(jobs[0], error)
            outcomes = [(job, outcome) for job in jobs]

        successors = self._queue.settle(outcomes)
        growth = self._queue.limits.growth
        if growth and growth.is_due(self._context.clock.monotonic()):
            self._parking_has_work.set()
        return successors

    def _choose_outcome_after_error(self, job: Job, error: BaseException) -> WorkerResult:
        if is_bug(error):
            job.waits += 1
            job.needs_own_transaction = True
            delay = max(self._context.internal_errors.record(error), retry.OUTAGE_RETRY.delay(job.waits, 1.0))
            return Postpone(delay, self._context.internal_errors.problem)

        self._queue.report_worker_error(error)
        # A shutdown or an action such as on_malformed="raise" is not a crash, so the claims are released.
        if isinstance(error, ShutdownInterrupted | Exception):
            return NotAttempted()
        return Crashed()

    def _reserve_cpu(self, jobs: Sequence[Job]) -> float:
        """Return how long the jobs must wait. Charging in advance makes the workers start one after another."""
        cpu_seconds = len(jobs) * _CPU_PER_EVENT
        if jobs[0].atomic:
            cpu_seconds += _CPU_PER_TRANSACTION

        self._context.budget.charge(cpu_seconds)
        return self._context.budget.pause_seconds()

    def _create_inbox(self) -> InboxConnection:
        has_own_limit = self._context.settings.workers is not None
        borrower = Borrower(self._connections.handler_pool, has_own_limit, must_give_up=lambda: self._queue.closed)
        return self._connections.create_inbox(borrower, self._watchdog)

    def _park(self) -> None:
        with closing(self._connections.create_parking_connection()) as connection:
            while not self._handlers_stopped:
                self._connections.close_unused()
                if connection.dialect.has_server:
                    self._connections.silence.check(connection)
                    self._resize(connection)

                if seconds := self._queue.begin_parking():
                    self._parking_has_work.wait(min(seconds, MAX_SLEEP_SECONDS))
                    self._parking_has_work.clear()
                else:
                    self._parking.work(connection)

            self._parking.finish(connection)

    def _resize(self, connection: ParkingConnection) -> None:
        """Add or remove extra workers. An unused worker's thread and connection end by themselves."""
        pooled_limit = self._queue.limits.pooled
        if pooled_limit and time.monotonic() >= self._divide_pool_at:
            self._divide_pool_at = time.monotonic() + heartbeats.INTERVAL_SECONDS
            if processes := self._count(connection, heartbeats.count_processes_with_effects):
                pooled_limit.size = divide_pool(processes)

        growth = self._queue.limits.growth
        if growth is None:
            return

        count_spare = partial(self._count, connection, count_spare_connections)
        growth.update(self._context.clock.monotonic(), time.process_time(), count_spare)
        if (count := growth.extra_workers) != self._extra_workers:
            _log.debug("consumer %s: handlers in a transaction now have %d workers", self._context.name, growth.size)
            self._extra_workers = self._connections.handler_pool.extra_size = count
            self._queue.set_extra_workers(count)

    def _count(self, connection: ParkingConnection, query: Callable[[Connection], int]) -> int:
        """Return 0 if the query fails, so that the number of workers stays as it is."""
        try:
            return connection.read(query)
        except Exception as error:  # A custom connection hook may raise anything.
            if is_bug(error):
                raise

            template = "consumer %s: adding no workers, because it cannot count the connections in use: %s"
            _log.debug(template, self._context.name, describe_database_error(error))
            return 0

    def _start_thread(self, role: str, worker: Callable[[], None]) -> threading.Thread:
        name = f"pillarbox-{role}-{self._context.name}"
        thread = create_thread(target=self._report_errors, args=(worker,), name=name, daemon=True)
        thread.start()
        return thread

    def _report_errors(self, worker: Callable[[], None]) -> None:
        try:
            worker()
        except BaseException as error:  # noqa: BLE001 - raised again in the polling thread
            self._queue.report_worker_error(error)


class ThreadWorkers(Workers):
    """One thread for each worker. They are daemon threads, so that a hanging handler cannot keep the process alive."""

    def start(self) -> None:
        self._threads: list[threading.Thread] = []
        super().start()

    def _join_workers(self) -> None:
        deadline = time.monotonic() + JOIN_TIMEOUT_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                _log.error("abandoning the thread %s, because its handler is still running", thread.name)

    def _start_worker(self) -> None:
        threads = [thread for thread in self._threads if thread.is_alive()]
        threads.append(self._start_thread("worker", self._work))
        self._threads = threads

    def _work(self) -> None:
        has_work = threading.Event()
        with closing(self._create_inbox()) as inbox:
            watch_worker(inbox.engine)
            while not self._queue.closed:
                if jobs := self._queue.take(has_work.set):
                    if seconds := self._reserve_cpu(jobs):
                        time.sleep(seconds)

                    self._run_with_successors(jobs, inbox)
                    continue

                if not inbox.dialect.has_server:
                    inbox.close()  # On SQLite, the application and other consumers share its pool.
                if not has_work.wait(IDLE_EXIT_SECONDS) and self._queue.retire(has_work.set):
                    return

                has_work.clear()


class AsyncWorkers(Workers):
    """One task for each worker, on the handlers' event loop. An idle task costs little, so it does not exit."""

    _connections: AsyncSharedConnections

    def start(self) -> None:
        self._tasks: list[Future[None]] = []
        self._variables = copy_context()
        super().start()

    def _join_workers(self) -> None:
        if wait(self._tasks, JOIN_TIMEOUT_SECONDS).not_done:
            _log.error("abandoning async handlers that did not respond to cancellation")

    def stop(self, seconds_left: float) -> None:
        try:
            super().stop(seconds_left)
        finally:  # A second signal can end the wait.
            for task in self._tasks:
                task.cancel()

    def _start_worker(self) -> None:
        work = partial(self._report_errors, self._work)
        # The caller may be another worker, whose context variables the new task must not inherit.
        variables = self._variables.copy()
        task = variables.run(start_on_loop, self._connections.handler_loop, work)
        self._tasks.append(task)

    def _work(self) -> None:
        """Run one worker, inside a greenlet."""
        has_work = asyncio.Event()
        loop = self._connections.handler_loop
        loop_thread_id = threading.get_ident()

        def wake() -> None:
            if threading.get_ident() == loop_thread_id:  # This avoids a system call for each job.
                has_work.set()
            else:
                call_on_loop(loop, has_work.set)

        with closing(self._create_inbox()) as inbox:
            watch_worker(inbox.engine)
            while not self._queue.closed:
                if jobs := self._queue.take(wake):
                    if seconds := self._reserve_cpu(jobs):
                        await_only(asyncio.sleep(seconds))

                    calls = self._watchdog.started_calls
                    self._run_with_successors(jobs, inbox)
                    if self._watchdog.started_calls == calls:  # A skipped event awaits nothing, so let others run now.
                        await_only(asyncio.sleep(0))
                else:
                    await_only(has_work.wait())
                    has_work.clear()
