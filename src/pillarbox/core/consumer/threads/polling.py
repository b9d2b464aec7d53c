"""The polling thread fetches messages, and acknowledges those that the work queue has finished.

A ``source`` is a broker client. It is not thread-safe, so no other thread uses it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final

from pillarbox.brokers.consuming import ExclusiveSource, IncomingMessage, Source
from pillarbox.core.consumer.reporting.error_reporting import DatabaseOutage
from pillarbox.core.consumer.reporting.stats import ConsumerStats
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.consumer.state.work_queue import WorkQueue
from pillarbox.db.outages import is_transient
from pillarbox.errors import BrokerError
from pillarbox.support import faultpoints
from pillarbox.support.process.health import HealthCause
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

POLL_SECONDS: Final = 0.1
"""The timeout of an idle poll, and therefore the longest delay before the consumer notices a stop request."""

BUSY_POLL_SECONDS: Final = 0.01
"""The timeout of a poll while workers are busy and may finish a message at any moment."""

KEEP_ALIVE_SECONDS: Final = 1.0
"""How often a consumer polls while it cannot accept messages. Each step of a Kafka rebalance waits for that poll."""

REVOCATION_CHECK_SECONDS: Final = 0.05
"""How often the polling thread checks whether the broker has revoked buffered messages, for example in a rebalance.

The check looks at every message, so the interval is longer for a buffer of more than 500 messages.
"""

LEAVE_AFTER_SECONDS: Final = 10.0
"""A process leaves the broker after this long without its database, so that other processes get its partitions."""

CLAIM_BEFORE_LEAVING_SECONDS: Final = 3.0

MAX_ACK_DELAY_SECONDS: Final = 1.0
"""The longest delay of an acknowledgment. This limits the redeliveries after a crash."""

EMPTY_POLL_ACK_DELAY_SECONDS: Final = 0.05
"""The longest delay of an acknowledgment after an empty poll. The broker may be waiting for acknowledgments."""


class Poller:
    """Uses the source, and replaces it after an error that can end by itself.

    Args:
        open_source: Returns a new, open source.
        must_claim: Returns whether newly fetched messages must be claimed before they run.

    Attributes:
        polled_at: The monotonic time of the latest poll.
    """

    def __init__(
        self,
        context: ConsumerContext,
        open_source: Callable[[], Source],
        queue: WorkQueue,
        database_outage: DatabaseOutage,
        must_claim: Callable[[Sequence[IncomingMessage]], bool],
    ) -> None:
        self._context = context
        self._monotonic = context.clock.monotonic
        self._open_source = open_source
        self._queue = queue
        self._database_outage = database_outage
        self._must_claim = must_claim
        self._acknowledger = Acknowledger(context.name, queue, context.stats, self._monotonic)
        self._source: Source | None = None
        self._revocation_check_seconds = REVOCATION_CHECK_SECONDS * max(1.0, queue.max_messages / 500)
        self._revocations_checked_at = self._reopen_at = 0.0
        self.polled_at = self._monotonic()

    @property
    def outage_cause(self) -> HealthCause | None:
        return getattr(self._source, "outage_cause", None)  # Only the built-in sources have it.

    @property
    def outage_reason(self) -> str:
        source = self._source  # The polling thread can replace it at any time.
        return "" if source is None else source.outage_reason

    def connect(self) -> None:
        source = self._open_source()
        self._source = source
        self._broker_awaits_acks = not isinstance(source, ExclusiveSource)

        with self._queue.workflow() as work:
            if isinstance(source, ExclusiveSource):
                work.quick_handlers.is_leased = source.is_leased
                work.quick_handlers.is_lost = source.is_lost
            else:
                work.quick_handlers.is_leased = None

    def fetch(self) -> None:
        """Poll once, queue the new messages, and acknowledge the finished ones."""
        self._use_broker(self._fetch)

    def stay_while_needed(self) -> None:
        """During a shutdown, leave the broker unless a running handler's message is not acknowledged yet.

        A long handler without a transaction has a claim, which keeps the order of its key without the broker.
        """
        if self._queue.needs_broker():
            self._use_broker(self._keep_alive)
        else:
            self._use_broker(self._leave_broker)

    def acknowledge_all(self) -> None:
        self._acknowledger.acknowledge_all(self._source)

    def close(self) -> None:
        if self._source is not None:
            self._source.close()

    def _fetch(self) -> None:
        if self._source is None:
            self._wait_and_reopen()
        elif self._database_outage.seconds >= LEAVE_AFTER_SECONDS:
            _log.warning("consumer %s leaves the broker until its database is available again", self._context.name)
            self._leave_broker()
        else:
            self._poll_and_schedule(self._source)

    def _poll_and_schedule(self, source: Source) -> None:
        queue = self._queue
        free_slots = queue.free_slots
        messages = self._poll(source, timeout=0.0, limit=free_slots) if free_slots else []
        timeout = BUSY_POLL_SECONDS if free_slots and queue.is_active else POLL_SECONDS
        self._acknowledger.acknowledge_if_due(source, broker_may_wait=self._broker_awaits_acks and not messages)

        if not free_slots:
            queue.wait_for_workers(queue.seconds_until_due(timeout))
            self._keep_alive()
        elif not messages:
            messages = self._poll(source, queue.seconds_until_due(timeout), free_slots)

        queue.put(messages, claim_first=self._must_claim(messages))
        # The new messages must be queued by now. Otherwise they would overtake the revoked messages of their keys.
        if self.polled_at - self._revocations_checked_at >= self._revocation_check_seconds:
            self._revocations_checked_at = self.polled_at
            queue.remove_revoked(source.owns)

    def _poll(self, source: Source, timeout: float, limit: int) -> list[IncomingMessage]:
        messages = self._context.handlers.parser.parse_all(source.poll(timeout, limit))
        if messages and self._context.unused_sources:
            self._context.unused_sources -= {incoming.source for incoming in messages}
        self.polled_at = self._monotonic()
        return messages

    def _keep_alive(self) -> None:
        if self._source is None:
            return

        self._acknowledger.acknowledge_if_due(self._source, broker_may_wait=False)
        if self._monotonic() - self.polled_at >= KEEP_ALIVE_SECONDS:
            # Acknowledge first, because the poll may revoke partitions, whose offsets can then no longer be committed.
            self.acknowledge_all()
            self._poll(self._source, timeout=0.0, limit=0)

    def _leave_broker(self) -> None:
        self.acknowledge_all()
        self._close_source()
        self.polled_at = self._monotonic()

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
        self.polled_at = self._monotonic()
        if not self._database_outage.reason and self.polled_at >= self._reopen_at:
            self.connect()
            self._context.outage.record_success()

    def _use_broker(self, action: Callable[[], None]) -> None:
        """Run ``action``. After an error that can end by itself, close the source and schedule its replacement."""
        try:
            action()
        except Exception as error:
            if not is_transient(error):
                raise

            self._reopen_at = self._monotonic() + self._context.record_connection_error(error)
            self.claim_before_leaving()
            self._close_source()

    def claim_before_leaving(self) -> None:
        """Give the handlers that rely on a partition's lease a moment to get their claims."""
        with self._queue.workflow() as work:
            work.quick_handlers.is_leased = None
            work.claim_long_handlers(self._monotonic())

        for _ in range(round(CLAIM_BEFORE_LEAVING_SECONDS / BUSY_POLL_SECONDS)):
            with self._queue.workflow() as work:
                if not work.relies_on_lease():
                    return
            time.sleep(BUSY_POLL_SECONDS)


class Acknowledger:
    """Acknowledges the messages that the queue has finished. It does so in groups, which is much cheaper."""

    def __init__(self, consumer: str, queue: WorkQueue, stats: ConsumerStats, monotonic: Callable[[], float]) -> None:
        self._consumer = consumer
        self._queue = queue
        self._stats = stats
        self._monotonic = monotonic
        self._pending: list[IncomingMessage] = []
        self._pending_since = 0.0

    def acknowledge_if_due(self, source: Source, *, broker_may_wait: bool) -> None:
        """Acknowledge the finished messages, unless it is worth waiting for more.

        ``broker_may_wait`` means that the last poll was empty, and that missing acknowledgments can cause that.
        """
        if not self._collect_finished():
            return

        max_delay = EMPTY_POLL_ACK_DELAY_SECONDS if broker_may_wait else MAX_ACK_DELAY_SECONDS
        is_late = self._monotonic() - self._pending_since >= max_delay
        is_idle = broker_may_wait and self._queue.is_empty
        if is_late or is_idle or len(self._pending) >= self._queue.ack_batch:
            self.acknowledge_all(source)

    def acknowledge_all(self, source: Source | None) -> None:
        if source is None or not self._collect_finished():
            return

        messages, self._pending = self._pending, []
        try:
            source.acknowledge(messages)
        except BrokerError as error:
            # Nothing is lost. The broker redelivers these messages, and the inbox recognizes them as duplicates.
            self._stats.broker_errors += 1
            _log.warning("consumer %s: %d messages could not be acknowledged: %s", self._consumer, len(messages), error)
            return

        self._stats.acknowledged += len(messages)
        faultpoints.reach("consumer.after-ack")

    def discard_pending(self) -> None:
        """Forget the messages of a source that was closed."""
        self._pending = []

    def _collect_finished(self) -> bool:
        """Take the finished messages from the queue, and return whether there is anything to acknowledge."""
        if finished := self._queue.take_finished():
            if not self._pending:
                self._pending_since = self._monotonic()
            self._pending += finished
        return bool(self._pending)
