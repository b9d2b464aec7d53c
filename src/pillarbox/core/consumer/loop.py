"""The consumer's main loop. Its methods appear in the order of the steps that each message goes through.

1. Poll the broker and schedule each message behind the earlier messages of its key (``scheduling/``).
2. A worker decodes the message (``processor.py``) and runs its handlers in the transaction that also writes its
   inbox record (``inbox_transaction.py``).
3. If the event fails, or an earlier event of its key has failed, it is parked in the database (``parking/worker.py``).
4. A message that is applied or parked is acknowledged.
5. When a parked event is due, a process of the consumer claims it (``claiming.py``) and continues with step 2.

    broker ──poll──▶ work queue ──take──▶ workers: inbox record, handlers, commit
      ▲               │  ▲  │  ◀───results───┘
      └─acknowledge───┘  │  └──park──▶ pillarbox_inbox_parked
                         └───claim───────┘

In this module, ``source`` is the broker client. It is not thread-safe, so only the thread that runs this loop (the
polling thread) uses it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Final, Protocol

from sqlalchemy.exc import DBAPIError

from pillarbox.brokers.consuming import ExclusiveSource, IncomingMessage, Source
from pillarbox.core.consumer.acknowledging import Acknowledger
from pillarbox.core.consumer.error_reporting import DatabaseOutage, InternalErrors, is_bug
from pillarbox.core.consumer.handling.handler_timeout import HandlerWatchdog, ShutdownInterrupted
from pillarbox.core.consumer.handling.handlers import HandlerRegistry
from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.consumer.handling.unknown_types import UnknownTypes
from pillarbox.core.consumer.jobs import Crashed, Job, NotAttempted, Outcome, Postpone
from pillarbox.core.consumer.lifecycle import Flag
from pillarbox.core.consumer.monitoring import Instruments, LoopState
from pillarbox.core.consumer.parking.claiming import HoldClaimer, HoldWatch, LeaseRenewer
from pillarbox.core.consumer.parking.poison_detection import PoisonDetector
from pillarbox.core.consumer.parking.worker import ParkingWorker
from pillarbox.core.consumer.processor import Processor
from pillarbox.core.consumer.scheduling.backlogs import ParkedCapacity
from pillarbox.core.consumer.scheduling.key_order import Scheduler
from pillarbox.core.consumer.scheduling.worker_limits import Limits
from pillarbox.core.consumer.settings import ConsumerSettings, FailurePolicy, buffer_capacity, choose_batch
from pillarbox.core.consumer.shutdown import finish_running_handlers
from pillarbox.core.consumer.stats import ConsumerStats
from pillarbox.core.consumer.work_queue import WorkQueue
from pillarbox.core.consumer.workers import Workers
from pillarbox.core.inbox.claims import Claimant
from pillarbox.db.connections.engines import is_in_memory
from pillarbox.db.errors import translate_error
from pillarbox.db.outages import OutageTracker, is_transient
from pillarbox.support.config import retry
from pillarbox.support.process.clock import Clock
from pillarbox.support.process.memory_limit import cap_to_memory_limit
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

POLL_SECONDS: Final = 0.1
"""The timeout of an idle poll, and therefore the longest delay before the loop notices a stop request."""

BUSY_POLL_SECONDS: Final = 0.01
"""The timeout of a poll while workers are busy and may finish a message at any moment."""

KEEP_ALIVE_SECONDS: Final = 1.0
"""How often a consumer polls while it cannot accept messages. Each step of a Kafka rebalance waits for that poll."""

REVOCATION_CHECK_SECONDS: Final = 0.05
"""How often the loop checks whether the broker has revoked buffered messages, for example in a rebalance.

The check looks at every message, so the interval is longer for a buffer of more than 500 messages.
"""

LEAVE_AFTER_SECONDS: Final = 10.0
"""A process leaves the broker after this long without its database, so that other processes get its partitions."""

MIN_RECONNECT_SECONDS: Final = 1.0
CLAIM_BEFORE_LEAVING_SECONDS: Final = 3.0


class LoopRuntime(Protocol):
    """The parts of ``ConsumerRuntime`` that the loop uses."""

    name: str
    settings: ConsumerSettings
    clock: Clock
    failures: FailurePolicy
    handlers: HandlerRegistry
    stats: ConsumerStats
    instruments: Instruments
    stop_flag: Flag
    pause_flag: Flag
    outage: OutageTracker
    internal_errors: InternalErrors
    hold_watch: HoldWatch
    unknown_types: UnknownTypes


class ConsumerLoop:
    """One run of a consumer. The database must have been checked.

    The loop waits for outages to end, and running handlers continue meanwhile. It raises only errors that waiting
    cannot fix.

    Args:
        open_source: Returns a new, open broker client.
        crash_loop: Whether the consumer's recent processes have crashed (see ``poison_detection.py``).
    """

    def __init__(
        self,
        runtime: LoopRuntime,
        open_source: Callable[[], Source],
        workers: Workers,
        limits: Limits,
        claimant: Claimant,
        *,
        crash_loop: bool,
    ) -> None:
        name, settings, policy, handlers = runtime.name, runtime.settings, runtime.failures, runtime.handlers
        self._name = name
        self._open_source = open_source
        self._source: Source | None = None
        self._broker_awaits_acks = True
        self._parser = handlers.parser
        self._workers = workers
        self._stats = runtime.stats
        self._stop = runtime.stop_flag
        self._broker_outage = runtime.outage
        self._monotonic = monotonic = runtime.clock.monotonic
        self._shutdown_timeout = settings.shutdown_timeout
        self._internal_errors = runtime.internal_errors

        batch = choose_batch(settings, has_batch_handler=handlers.any_batched)
        capacity = buffer_capacity(settings, limits.workers, batch)
        self._revocation_check_seconds = REVOCATION_CHECK_SECONDS * max(1.0, capacity / 500)
        self._database_outage = outage = DatabaseOutage(name, monotonic)
        processor = Processor(
            name,
            handlers,
            policy,
            self._stats,
            runtime.instruments,
            runtime.unknown_types,
            outage,
            monotonic,
            settings.lease,
            lambda: self._queue.closed,
        )
        self._poison_detector = PoisonDetector(
            name, processor.process, monotonic, crash_loop=crash_loop, holds_key=policy.on_failure == "hold"
        )
        parked = ParkedCapacity(name, policy)
        self._queue = queue = WorkQueue(
            Scheduler(capacity, cap_to_memory_limit(settings.prefetch_bytes)),
            limits,
            parked,
            self._stats,
            runtime.clock,
            self._stop,
            runtime.pause_flag,
            batch=batch,
            batch_without_transaction=batch if handlers.any_batch_without_transaction else 1,
            mode_of=handlers.mode_of,
        )
        self._claimer = HoldClaimer(
            claimant, monotonic, parked, handlers, runtime.unknown_types, queue, outage, runtime.hold_watch
        )
        self._parking_worker = ParkingWorker(
            claimant,
            self._claimer,
            parked,
            monotonic,
            handlers,
            queue,
            outage,
            self._internal_errors,
            self._stats,
            workers.with_handler_connection,
        )
        self._acknowledger = Acknowledger(name, queue, self._stats, monotonic)
        self._renewer = LeaseRenewer(claimant, queue, monotonic, workers.with_independent_connection)
        self._watchdog = HandlerWatchdog(name, settings.handler_timeout, lambda: self._stats.increment("timeouts"))

        self._polled_at = monotonic()
        self._revocations_checked_at = 0.0
        self._reopen_at = 0.0

    def run(self, on_ready: Callable[[], None]) -> None:
        """Open the broker client, consume until the stop flag is set, and finish the events in progress."""
        self._connect()
        # No other process can take over a claim in an in-memory database, which may have only one connection.
        renewing = nullcontext() if is_in_memory(self._workers.engine.url) else self._renewer.running()
        try:
            with self._watchdog.running(), renewing:
                self._workers.start(self._queue, self._run_jobs, self._parking_worker, self._watchdog)
                try:
                    self._consume(on_ready)
                except ShutdownInterrupted:
                    self._watchdog.interrupt_all()
                    raise
                finally:
                    self._workers.stop()
                    self._acknowledger.acknowledge_all(self._source)
        finally:
            if self._source is not None:
                self._source.close()

    def _consume(self, on_ready: Callable[[], None]) -> None:
        """Running handlers may finish even after an error, because an abandoned one would get a second copy."""
        queue = self._queue
        try:
            on_ready()
            while not queue.closed:
                self._use_broker(self._fetch)
        except Exception as error:  # noqa: BLE001 - raised again below
            queue.report_worker_error(error)
        if queue.worker_error and not is_transient(queue.worker_error):
            self._stop.set()
        keep_alive, leave = partial(self._use_broker, self._keep_alive), partial(self._use_broker, self._leave_broker)
        has_finished = finish_running_handlers(
            queue, self._shutdown_timeout, self._monotonic, self._stop, keep_alive, leave
        )
        if queue.worker_error:
            if not has_finished:
                self._watchdog.interrupt_all()
            raise queue.worker_error
        if not has_finished:
            raise ShutdownInterrupted(f"A handler of the consumer {self._name!r} exceeded the shutdown timeout.")

    # Poll and schedule

    def _connect(self) -> None:
        self._source = source = self._open_source()
        self._broker_awaits_acks = not isinstance(source, ExclusiveSource)
        with self._queue.workflow() as work:
            work.quick_handlers.is_leased = source.is_leased if isinstance(source, ExclusiveSource) else None

    def _use_broker(self, action: Callable[[], None]) -> None:
        """Run ``action``. After an error that can end by itself, close the source and schedule its replacement."""
        try:
            action()
        except Exception as error:
            if not is_transient(error):
                raise
            if is_bug(error):
                delay = self._internal_errors.record(error)
            else:
                delay = self._broker_outage.record_failure(error, MIN_RECONNECT_SECONDS)
            self._reopen_at = self._monotonic() + delay
            self._claim_before_leaving()
            self._close_source()

    def _claim_before_leaving(self) -> None:
        """Give the handlers that rely on a partition's lease a moment to get their claims."""
        with self._queue.workflow() as work:
            work.quick_handlers.is_leased = None
            work.claim_long_handlers(self._monotonic())
        for _ in range(round(CLAIM_BEFORE_LEAVING_SECONDS / BUSY_POLL_SECONDS)):
            with self._queue.workflow() as work:
                if not work.relies_on_lease():
                    return
            time.sleep(BUSY_POLL_SECONDS)

    def _fetch(self) -> None:
        if self._source is None:
            self._wait_and_reopen()
        elif self._database_outage.seconds >= LEAVE_AFTER_SECONDS:
            _log.warning("consumer %s leaves the broker until its database is available again", self._name)
            self._leave_broker()
        else:
            self._poll_and_schedule(self._source)

    def _poll_and_schedule(self, source: Source) -> None:
        queue = self._queue
        free_slots = queue.free_slots
        messages = self._poll(source, 0.0, free_slots) if free_slots else []
        timeout = BUSY_POLL_SECONDS if free_slots and queue.is_active else POLL_SECONDS
        self._acknowledger.acknowledge_if_due(source, broker_may_wait=self._broker_awaits_acks and not messages)
        if not free_slots:
            queue.wait_for_workers(queue.seconds_until_due(timeout))
            self._keep_alive()
        elif not messages:
            messages = self._poll(source, queue.seconds_until_due(timeout), free_slots)
        queue.put(messages, claim_first=self._poison_detector.must_claim(messages))
        # The new messages must be queued by now. Otherwise they would overtake the revoked messages of their keys.
        if self._polled_at - self._revocations_checked_at >= self._revocation_check_seconds:
            self._revocations_checked_at = self._polled_at
            queue.remove_revoked(source.owns)

    def _poll(self, source: Source, timeout: float, limit: int) -> list[IncomingMessage]:
        messages = self._parser.parse_all(source.poll(timeout, limit))
        self._polled_at = self._monotonic()
        return messages

    def _keep_alive(self) -> None:
        if self._source is None:
            return
        self._acknowledger.acknowledge_if_due(self._source, broker_may_wait=False)
        if self._monotonic() - self._polled_at >= KEEP_ALIVE_SECONDS:
            # Acknowledge first, because the poll may revoke partitions, whose offsets can then no longer be committed.
            self._acknowledger.acknowledge_all(self._source)
            self._poll(self._source, 0.0, 0)

    def _leave_broker(self) -> None:
        self._acknowledger.acknowledge_all(self._source)
        self._close_source()
        self._polled_at = self._monotonic()

    def _close_source(self) -> None:
        source, self._source = self._source, None
        self._acknowledger.discard_pending()
        self._queue.revoke_all()
        if source is not None:
            source.close()

    def _wait_and_reopen(self) -> None:
        self._queue.wait_for_workers(POLL_SECONDS)
        self._queue.revoke_all()
        self._queue.put([])
        self._polled_at = self._monotonic()
        if not self._database_outage.reason and self._polled_at >= self._reopen_at:
            self._connect()
            self._broker_outage.record_success()

    # Run the handlers. The workers call this method.

    def _run_jobs(self, jobs: Sequence[Job], inbox: InboxConnection) -> None:
        try:
            outcomes = self._poison_detector.process(jobs, inbox)
        except BaseException as error:  # noqa: BLE001 - logged, or raised again in the polling thread
            step = self._choose_step_after_error(jobs[0], error)
            outcomes = [(job, step) for job in jobs]
        self._queue.settle(outcomes)

    def _choose_step_after_error(self, job: Job, error: BaseException) -> Outcome:
        if is_bug(error):
            job.waits, job.isolated = job.waits + 1, True
            delay = max(self._internal_errors.record(error), retry.OUTAGE_RETRY.delay(job.waits, 1.0))
            return Postpone(delay, self._internal_errors.problem)
        self._queue.report_worker_error(error)
        # A shutdown or an action such as on_malformed="raise" is not a crash, so the claims are released.
        return NotAttempted() if isinstance(error, ShutdownInterrupted | Exception) else Crashed()

    # Monitoring

    def is_idle(self) -> bool:
        """Return whether no fetched or parked event is due. This is safe to call from any thread."""
        has_work = partial(InboxConnection.read, work=self._claimer.has_work)
        queue, workers = self._queue, self._workers
        try:
            return queue.is_empty and not workers.with_independent_connection(has_work) and queue.is_empty
        except DBAPIError as error:
            raise translate_error(error, workers.engine.url) from error

    def state(self) -> LoopState:
        """Return a snapshot for health checks. This is safe to call from any thread."""
        state = self._queue.snapshot()
        errors = [
            self._database_outage.reason,
            self._broker_outage.reason,
            getattr(self._source, "outage_reason", ""),
            *state.errors,
            self._internal_errors.problem,
        ]
        since_poll, overdue = self._monotonic() - self._polled_at, self._watchdog.seconds_overdue()
        return state._replace(seconds_since_poll=since_poll, errors=errors, seconds_overdue=overdue)
