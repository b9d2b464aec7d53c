"""The consumer's main loop. Its methods appear in the order of the steps that each message goes through.

1. Poll the broker and schedule each message behind the earlier messages of its key (``scheduler.py``).
2. A worker decodes the message (``processor.py``) and runs its handlers in the transaction that also writes its
   inbox record (``inbox_transaction.py``).
3. A failed message is retried or dead-lettered (``failure_handling.py``).
4. A finished message is acknowledged.

    broker ──poll──▶ work queue ──take──▶ workers: inbox record, handlers, commit
      ▲  ▲               │  ◀───results───┘
      │  └───forward─────┤   dead letters and non-blocking retries
      └────acknowledge───┘   finished messages, in groups

To "forward" a failed message means to copy it to the retry or dead-letter topic or queue.
In this module, ``source`` is the broker client. It is not thread-safe, so only the thread that runs this loop (the
polling thread) uses it. The one exception is while a slow handler occupies that thread (``keep_alive.py``).
"""

from __future__ import annotations

import logging
import time
from contextlib import nullcontext
from typing import Final

from pillarbox import faultpoints, retry
from pillarbox.brokers.consuming import IncomingMessage, Source
from pillarbox.consumer.failure_handling import MoveToDeadLetters, MoveToRetryQueue
from pillarbox.consumer.handler_timeout import HandlerWatchdog, ShutdownInterrupted
from pillarbox.consumer.handlers import HandlerRegistry
from pillarbox.consumer.keep_alive import KEEP_ALIVE_SECONDS, KeepAliveThread
from pillarbox.consumer.lifecycle import Flag
from pillarbox.consumer.monitoring import ConsumerStats, Instruments, LoopState
from pillarbox.consumer.poison_detection import PoisonDetector
from pillarbox.consumer.processor import ProcessJobs, Processor
from pillarbox.consumer.scheduler import Scheduler
from pillarbox.consumer.settings import ConsumerSettings, FailurePolicy, buffer_capacity
from pillarbox.consumer.work_queue import PendingForward, WorkQueue
from pillarbox.consumer.workers import Workers
from pillarbox.errors import BrokerUnavailableError, PillarboxError
from pillarbox.logs import get_logger
from pillarbox.memory_limit import cap_to_memory_limit

_log = get_logger("pillarbox.consumer")

POLL_SECONDS: Final = 0.1
"""The timeout of an idle poll, and therefore the longest delay before the loop notices a stop request."""

BUSY_POLL_SECONDS: Final = 0.01
"""The timeout of a poll while workers are busy and may finish a message at any moment."""

REVOCATION_CHECK_SECONDS: Final = 0.05
"""How often the loop checks whether the broker has revoked buffered messages, for example in a rebalance."""

FORWARD_BUDGET_SECONDS: Final = 1.0
"""The time that one iteration may spend on forwarding.

Without this limit, an unresponsive broker would block the loop for one full timeout per message. A blocked loop cannot
poll, acknowledge or stop.
"""

MAX_ACK_DELAY_SECONDS: Final = 1.0
"""The longest delay of an acknowledgment under constant load. This limits the redeliveries after a crash."""

EMPTY_POLL_ACK_DELAY_SECONDS: Final = 0.05
"""The longest delay of an acknowledgment after an empty poll. The broker may be waiting for acknowledgments."""


class ConsumerLoop:
    """One run of a consumer. The broker client must be open, and the database must have been checked.

    The loop waits for outages to end. It raises only errors that waiting cannot fix.
    """

    def __init__(
        self,
        name: str,
        settings: ConsumerSettings,
        failures: FailurePolicy,
        *,
        source: Source,
        workers: Workers,
        handlers: HandlerRegistry,
        stats: ConsumerStats,
        instruments: Instruments,
        stop: Flag,
        pause: Flag,
        detect_poison: bool,
    ) -> None:
        self._name = name
        self._source = source
        self._workers = workers
        self._stats = stats
        self._stop = stop
        self._clock = settings.clock
        self._rng = failures.rng
        self._shutdown_timeout = settings.shutdown_timeout

        # Acknowledge half of the buffer at a time, so that the broker refills it while the other half is handled.
        capacity = buffer_capacity(settings)
        self._ack_batch_size = capacity // 2
        scheduler = Scheduler(capacity, cap_to_memory_limit(settings.prefetch_bytes))
        self._queue = WorkQueue(
            scheduler, stats, self._clock, stop, pause, batch=settings.batch, ack_batch=self._ack_batch_size
        )
        self._keep_alive_thread = KeepAliveThread(name, self._keep_alive_during_handler, source.owns)
        # Workers in other threads must not use the broker client, so they assume that every message is still assigned
        # to this consumer. _poll() removes the revoked messages from their queue.
        is_assigned = self._keep_alive_thread.owns if workers.uses_polling_thread else lambda _: True
        self._processor = Processor(name, handlers, failures, self._queue, instruments, is_assigned)
        self._process: ProcessJobs = self._processor.process
        if detect_poison:
            self._process = PoisonDetector(name, self._process, self._clock.monotonic).process
        if workers.uses_polling_thread:
            self._process = self._keep_alive_thread.watch(self._process)
        self._watchdog = HandlerWatchdog(name, settings.handler_timeout, lambda: self._queue.increment("timeouts"))

        self._to_acknowledge: list[IncomingMessage] = []
        self._ack_pending_since = 0.0
        self._started_at = self._clock.monotonic()
        self._polled_at = 0.0
        self._revocations_checked_at = 0.0

    def run(self) -> None:
        """Consume until the stop flag is set, then finish and acknowledge the events in progress."""
        with self._watchdog.running():
            self._workers.start(self._queue, self._process, self._watchdog)
            try:
                with self._keep_alive_thread.running() if self._workers.uses_polling_thread else nullcontext():
                    while not self._stop.is_set():
                        self._poll_and_schedule()
                        self._workers.work_in_polling_thread(self._forward_and_acknowledge)
                        self._forward_and_acknowledge()
                self._finish_running_handlers()
            finally:
                self._workers.stop()
                self._acknowledge_all()

    # Poll and schedule

    def _poll_and_schedule(self) -> None:
        free_slots = self._queue.free_slots
        messages = self._poll(0.0, free_slots) if free_slots else []
        idle = not messages and self._queue.is_idle
        self._acknowledge_if_due(poll_was_empty=not messages, idle=idle)
        if messages:
            self._queue.put(messages)
        elif idle:
            self._queue.put(self._poll(self._queue.seconds_until_due(POLL_SECONDS), self._queue.free_slots))
        elif free_slots:
            self._queue.put(self._poll(BUSY_POLL_SECONDS, free_slots))
        else:
            self._queue.wait_for_workers(POLL_SECONDS)
            self._keep_alive()

    def _poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        messages = self._source.poll(timeout, limit)
        self._polled_at = self._clock.monotonic()
        if self._polled_at - self._revocations_checked_at >= REVOCATION_CHECK_SECONDS:
            self._revocations_checked_at = self._polled_at
            self._queue.remove_revoked(self._source.owns)
        return messages

    def _keep_alive(self) -> None:
        if self._clock.monotonic() - self._polled_at >= KEEP_ALIVE_SECONDS:
            # Acknowledge first, because the poll may revoke partitions, whose offsets can then no longer be committed.
            self._acknowledge_all()
            self._poll(0.0, 0)

    def _keep_alive_during_handler(self) -> None:
        """Poll from the keep-alive thread. Leave ``_polled_at`` as it is, so that health checks detect a hang."""
        if self._queue.closed:
            return  # a consumer that is stopping must not keep its partitions if its handler never returns
        try:
            self._acknowledge_all()
            self._source.poll(0.0, 0)
        except BaseException as error:  # noqa: BLE001 - raised again in the polling thread
            self._queue.report_worker_error(error)

    # The workers now decode each message and run its handlers. The methods below deal with their results.

    def _forward_and_acknowledge(self) -> bool:
        """Send the workers' results to the broker. Return False if the consumer is stopping."""
        self._queue.raise_worker_error()
        if self._stop.is_set():
            return False  # _finish_running_handlers() forwards the remaining failed messages
        self._forward_failed()
        self._acknowledge_if_due()
        self._keep_alive()
        return True

    # Retry or dead-letter

    def _forward_failed(self) -> None:
        """Copy failed messages to the retry or dead-letter destination, for as long as the time budget allows."""
        due_forwards = self._queue.take_due_forwards()
        deadline = time.monotonic() + FORWARD_BUDGET_SECONDS
        for attempted, forward in enumerate(due_forwards, start=1):
            if self._source.owns(forward.job.incoming):
                self._forward(forward)
            else:
                self._queue.complete_forward(forward, revoked=True)
            if time.monotonic() >= deadline:
                self._queue.return_forwards(due_forwards[attempted:])
                return

    def _forward(self, forward: PendingForward) -> None:
        """Copy one message.

        Until the broker confirms the copy, the original stays unacknowledged, and later messages with its key wait.
        """
        incoming, step = forward.job.incoming, forward.step
        try:
            if isinstance(step, MoveToRetryQueue):
                self._source.retry_later(incoming, step.seconds, step.reason, step.attempts)
            else:
                self._source.dead_letter(incoming, step.reason, step.attempts)
        except PillarboxError as error:
            self._stats.broker_errors += 1
            kind = "retry" if isinstance(step, MoveToRetryQueue) else "dead-letter"
            _log.warning("consumer %s: could not send %s to the %s destination: %s", self._name, incoming, kind, error)
            self._queue.postpone_forward(forward, retry.OUTAGE_RETRY.delay(forward.failures + 1, self._rng()))
            return
        if isinstance(step, MoveToDeadLetters):
            level = logging.DEBUG if step.already_logged else logging.ERROR
            _log.log(level, "consumer %s: %s was dead-lettered: %s", self._name, incoming, step.reason)
        self._queue.complete_forward(forward)

    # Acknowledge

    def _acknowledge_if_due(self, *, poll_was_empty: bool = False, idle: bool = False) -> None:
        """Acknowledge in groups, which is much cheaper than one request for each message."""
        if not self._collect_finished():
            return
        delay = self._clock.monotonic() - self._ack_pending_since
        max_delay = EMPTY_POLL_ACK_DELAY_SECONDS if poll_was_empty else MAX_ACK_DELAY_SECONDS
        if idle or len(self._to_acknowledge) >= self._ack_batch_size or delay >= max_delay:
            self._acknowledge_all()

    def _acknowledge_all(self) -> None:
        if not self._collect_finished():
            return
        messages, self._to_acknowledge = self._to_acknowledge, []
        try:
            self._source.acknowledge(messages)
        except BrokerUnavailableError as error:
            # Nothing is lost. The broker redelivers these messages, and the inbox recognizes them as duplicates.
            self._stats.broker_errors += 1
            _log.warning("consumer %s: %d messages could not be acknowledged: %s", self._name, len(messages), error)
            return
        self._stats.acknowledged += len(messages)
        faultpoints.reach("consumer.after-ack")

    def _collect_finished(self) -> bool:
        """Take the finished messages from the queue, and return whether there is anything to acknowledge."""
        if finished := self._queue.take_finished():
            if not self._to_acknowledge:
                self._ack_pending_since = self._clock.monotonic()
            self._to_acknowledge += finished
        return bool(self._to_acknowledge)

    # Shut down

    def _finish_running_handlers(self) -> None:
        """Wait for the handlers in progress. Raise ShutdownInterrupted if they exceed the shutdown timeout."""
        self._queue.close()
        deadline = self._clock.monotonic() + self._shutdown_timeout
        while True:
            self._queue.raise_worker_error()
            self._forward_failed()
            if self._queue.in_progress == 0:
                return
            if self._clock.monotonic() >= deadline:
                self._watchdog.interrupt_all()
                raise ShutdownInterrupted(f"A handler of the consumer {self._name!r} exceeded the shutdown timeout.")
            self._queue.wait_for_workers(BUSY_POLL_SECONDS)
            self._acknowledge_if_due()
            self._keep_alive()

    def state(self) -> LoopState:
        """Return a snapshot for health checks. This is safe to call from any thread."""
        buffered = self._queue.buffered()
        # An idle consumer does not use the database, so its last database error may be out of date.
        database_error = self._processor.outage.reason if buffered else ""
        broker_error = getattr(self._source, "outage_reason", "")
        seconds_since_poll = self._clock.monotonic() - max(self._polled_at, self._started_at)
        errors = [database_error, broker_error, self._queue.find_problem()]
        return LoopState(seconds_since_poll, errors, buffered, self._queue.running())
