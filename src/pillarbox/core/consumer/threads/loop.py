"""One run of a consumer: create its threads, poll until it stops, and let the running handlers finish.

``scheduling/workflow.py`` has the steps that each message goes through.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, nullcontext
from functools import partial
from math import inf
from typing import Final

from pillarbox.brokers.consuming import Source
from pillarbox.core.consumer.handlers.handler_timeout import HandlerWatchdog, ShutdownInterrupted
from pillarbox.core.consumer.parking.claiming import HoldClaimer, LeaseRenewer
from pillarbox.core.consumer.parking.poison_detection import PoisonDetector
from pillarbox.core.consumer.parking.worker import ParkingWorker
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.worker_limits import DEFAULT_THREADS, DEFAULT_WORKERS, choose_limits
from pillarbox.core.consumer.settings import (
    broker_prefetch,
    buffer_capacity,
    choose_batch,
)
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.consumer.state.monitoring import LoopState
from pillarbox.core.consumer.state.work_queue import WorkQueue
from pillarbox.core.consumer.threads.polling import Poller
from pillarbox.core.consumer.threads.processor import Processor
from pillarbox.core.consumer.threads.workers import AsyncWorkers, ThreadWorkers
from pillarbox.core.consumer.transactions.shared_connections import AsyncSharedConnections, SharedConnections
from pillarbox.core.inbox.sql.claims import Claimant
from pillarbox.db.connections.pooler import leads_to_pooler
from pillarbox.db.connections.sqlite import is_in_memory
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.outages import is_transient
from pillarbox.support.config.section import describe_settings
from pillarbox.support.process.memory_limit import cap_to_memory_limit
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

_SHUTDOWN_CHECK_SECONDS: Final = 0.01


class ConsumerLoop:
    """One run of a consumer. The database must have been checked.

    The loop waits for outages to end, and running handlers continue meanwhile. It raises only errors that waiting
    cannot fix.

    Args:
        open_source: Returns a new, open broker client that may prefetch this many messages.
        crash_loop: Whether the consumer's recent processes have crashed (see ``poison_detection.py``).
        is_embedded: Whether the consumer runs inside an application.
    """

    def __init__(
        self,
        context: ConsumerContext,
        open_source: Callable[[int], Source],
        connections: SharedConnections,
        claimant: Claimant,
        *,
        crash_loop: bool,
        is_embedded: bool,
    ) -> None:
        name = context.name
        settings = context.settings
        handlers = context.handlers
        monotonic = context.clock.monotonic
        self._context = context
        self._connections = connections
        self._stop = context.stop_flag
        self._store_until = -inf  # the end of the shutdown timeout, once the handlers have finished within it
        outage = DatabaseOutage(name, monotonic)
        self._database_outage = outage
        self._watchdog = HandlerWatchdog(name, settings.handler_timeout, lambda: context.stats.increment("timeouts"))

        engine = connections.engine
        is_pooled = dialect_of(engine) is POSTGRES and connections.run_sql(leads_to_pooler, writes=False)
        limits = choose_limits(
            settings.workers, engine, all_atomic=handlers.all_atomic, is_embedded=is_embedded, is_pooled=is_pooled
        )
        if context.borrows_without_transaction and settings.workers is None and not is_embedded:
            connections.handler_pool.size = DEFAULT_WORKERS + DEFAULT_THREADS

        batch = choose_batch(settings, has_batch_handler=handlers.any_batched)
        capacity = buffer_capacity(settings, limits.workers, batch)
        max_bytes = cap_to_memory_limit(settings.prefetch_bytes)
        derived = {"workers": limits.describe(), "batch": batch, "prefetch": capacity, "prefetch_bytes": max_bytes}
        self._settings_in_effect = settings.model_dump() | derived

        scheduler = Scheduler(max_messages=capacity, max_bytes=max_bytes)
        queue = WorkQueue(context, scheduler, limits, batch)
        self._queue = queue

        poison_detector = PoisonDetector(context, crash_loop=crash_loop)
        open_with_prefetch = partial(open_source, broker_prefetch(settings, limits.workers, batch))
        self._poller = Poller(context, open_with_prefetch, queue, outage, poison_detector.must_claim)

        self._claimer = HoldClaimer(context, claimant, queue, outage)
        self._renewer = LeaseRenewer(claimant, queue, monotonic, connections.with_parking_connection)
        with_callback_connection = partial(connections.with_callback_connection, self._watchdog)
        parking_worker = ParkingWorker(
            context,
            claimant=claimant,
            claimer=self._claimer,
            queue=queue,
            outage=outage,
            with_handler_connection=with_callback_connection,
        )

        processor = Processor(context, outage, poison_detector, is_closed=lambda: queue.closed)
        workers_class = AsyncWorkers if isinstance(connections, AsyncSharedConnections) else ThreadWorkers
        self._workers = workers_class(
            context, connections, queue=queue, processor=processor, parking=parking_worker, watchdog=self._watchdog
        )

    def run(self, on_ready: Callable[[], None]) -> None:
        """Open the broker client, consume until the stop flag is set, and finish the events in progress."""
        self._poller.connect()
        _log.info("consumer %s: %s", self._context.name, describe_settings(self._settings_in_effect))

        # No other process can take over a claim in an in-memory database, which may have only one connection.
        renewing = nullcontext() if is_in_memory(self._connections.engine.url) else self._renewer.running()
        with closing(self._poller), self._watchdog.running(), renewing:
            self._workers.start()
            try:
                self._consume(on_ready)
            except ShutdownInterrupted:
                self._watchdog.interrupt_all()
                raise
            finally:
                self._workers.stop(seconds_left=self._store_until - self._context.clock.monotonic())
                self._poller.acknowledge_all()

    def _consume(self, on_ready: Callable[[], None]) -> None:
        """Fetch messages until the queue is closed, and then wait for the running handlers.

        They may finish even after an error, because the event of an abandoned handler would run twice at the same time.
        """
        queue = self._queue
        name = self._context.name
        try:
            on_ready()
            while not queue.closed:
                self._poller.fetch()
        except Exception as error:  # noqa: BLE001 - raised again below
            queue.report_worker_error(error)

        if queue.worker_error and not is_transient(queue.worker_error):
            self._stop.set()

        deadline = self._context.clock.monotonic() + self._context.settings.shutdown_timeout
        has_finished = self._finish_running_handlers()
        if has_finished:
            self._store_until = deadline

        if queue.worker_error:
            if not has_finished:
                self._watchdog.interrupt_all()
            raise queue.worker_error

        if not has_finished:
            raise ShutdownInterrupted(f"A handler of the consumer {name!r} exceeded the shutdown timeout.")

    def _finish_running_handlers(self) -> bool:
        """Wait for the running handlers. Return False if one exceeds ``shutdown_timeout``.

        The timeout begins when the stop flag is set. Without that flag, the consumer only restarts after an error.
        """
        queue = self._queue
        deadline = inf
        queue.close()

        while queue.in_progress:
            if queue.worker_error and not isinstance(queue.worker_error, Exception):
                raise queue.worker_error

            now = self._context.clock.monotonic()
            if self._stop.is_set() and deadline == inf:
                timeout = self._context.settings.shutdown_timeout
                _log.info("consumer %s: waiting for running handlers, for at most %g s", self._context.name, timeout)
                deadline = now + timeout

            if now >= deadline:
                self._poller.claim_before_leaving()  # Only a claim keeps the key of a handler that does not stop.
                return False

            queue.wait_for_workers(_SHUTDOWN_CHECK_SECONDS)
            queue.put([])  # A closed queue releases the claims that will not start.
            self._poller.stay_while_needed()

        return True

    # Monitoring

    def is_idle(self) -> bool:
        """Return whether no fetched or parked event is due. This is safe to call from any thread."""
        queue = self._queue
        if not queue.is_empty:
            return False
        if self._connections.run_sql(self._claimer.has_work, writes=False):
            return False
        return queue.is_empty  # An event may have been fetched or claimed during the query.

    def state(self) -> LoopState:
        """Return a snapshot for health checks. This is safe to call from any thread."""
        context = self._context
        state = self._queue.snapshot()
        outages = (self._database_outage.reason, context.outage.reason, self._poller.outage_reason)
        failing_threads = (context.heartbeat_problem, self._renewer.errors.problem, self._watchdog.errors.problem)
        errors = [
            *outages,
            *state.errors,
            context.internal_errors.problem,
            *failing_threads,
            self._connections.silence.problem,
        ]
        cause = self._database_outage.cause or context.outage.health_cause or self._poller.outage_cause
        since_poll = context.clock.monotonic() - self._poller.polled_at
        overdue = self._watchdog.seconds_overdue()
        return state._replace(seconds_since_poll=since_poll, errors=errors, seconds_overdue=overdue, cause=cause)
