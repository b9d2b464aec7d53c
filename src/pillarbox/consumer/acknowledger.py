"""Acknowledging at a pace: what is finished is told to the broker now and then, and not message by message."""

from __future__ import annotations

from typing import Final

from pillarbox import faultpoints
from pillarbox.brokers.consuming import IncomingMessage, Source
from pillarbox.clock import Clock
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.consumer.work_queue import WorkQueue
from pillarbox.errors import BrokerUnavailableError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

AFTER_SECONDS: Final = 1.0
"""Bounds what a crash delivers again when there is always more to do."""

QUIET_SECONDS: Final = 0.05
"""Where nothing comes any more, the broker may be waiting for acknowledgements before it sends more (prefetch)."""


class Acknowledger:
    """Run by the polling thread. ``many``: so many finished messages are acknowledged at once."""

    def __init__(
        self, name: str, queue: WorkQueue, source: Source, stats: ConsumerStats, clock: Clock, many: int
    ) -> None:
        self._name = name
        self._queue = queue
        self._source = source
        self._stats = stats
        self._clock = clock
        self._many = many
        self._finished: list[IncomingMessage] = []
        self._since = 0.0

    def acknowledge_if_due(self, *, quiet: bool = False, idle: bool = False) -> None:
        """Acknowledge when it is time: there are many, it is long ago, nothing comes, or there is nothing to do."""
        if not self._collect():
            return
        age = self._clock.monotonic() - self._since
        if idle or len(self._finished) >= self._many or age >= AFTER_SECONDS or (quiet and age >= QUIET_SECONDS):
            self.acknowledge_all()

    def acknowledge_all(self) -> None:
        """Acknowledge everything that is finished, now."""
        if not self._collect():
            return
        done, self._finished = self._finished, []
        try:
            self._source.acknowledge(done)
        except BrokerUnavailableError as error:
            # Not lost: they come again, and the inbox knows them.
            self._stats.broker_errors += 1
            _log.warning("consumer %s: %d messages could not be acknowledged: %s", self._name, len(done), error)
            return
        self._stats.acknowledged += len(done)
        faultpoints.reach("consumer.after-ack")

    def _collect(self) -> bool:
        if more := self._queue.finished():
            if not self._finished:
                self._since = self._clock.monotonic()
            self._finished += more
        return bool(self._finished)
