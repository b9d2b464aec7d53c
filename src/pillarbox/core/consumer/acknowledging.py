"""A message is acknowledged only after it is recorded or parked, and in groups, which is much cheaper."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from pillarbox.brokers.consuming import IncomingMessage, Source
from pillarbox.core.consumer.stats import ConsumerStats
from pillarbox.core.consumer.work_queue import WorkQueue
from pillarbox.errors import BrokerError
from pillarbox.support import faultpoints
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

MAX_ACK_DELAY_SECONDS: Final = 1.0
"""The longest delay of an acknowledgment. This limits the redeliveries after a crash."""

EMPTY_POLL_ACK_DELAY_SECONDS: Final = 0.05
"""The longest delay of an acknowledgment after an empty poll. The broker may be waiting for acknowledgments."""


class Acknowledger:
    """Acknowledges the messages that the queue has finished. Only the polling thread calls its methods."""

    def __init__(self, consumer: str, queue: WorkQueue, stats: ConsumerStats, monotonic: Callable[[], float]) -> None:
        self._consumer = consumer
        self._queue = queue
        self._stats = stats
        self._monotonic = monotonic
        self._pending: list[IncomingMessage] = []
        self._pending_since = 0.0

    def acknowledge_if_due(self, source: Source, *, broker_may_wait: bool) -> None:
        """``broker_may_wait`` means that the last poll was empty, and that missing acknowledgments can cause that."""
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
