"""Forwarding what failed: to the dead letters, or to the consumer's own retry topic or queue to come again later."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from pillarbox.brokers import retries
from pillarbox.brokers.consuming import Source
from pillarbox.consumer.decisions import PutBack, SetAside
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.consumer.work_queue import Forward, WorkQueue
from pillarbox.errors import PillarboxError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

TURN_SECONDS: Final = 1.0
"""After that nothing more is begun: a silent broker costs each copy its deadline, and meanwhile nobody polls,
acknowledges or notices a stop."""


@dataclass(slots=True)
class Forwarder:
    """Run by the polling thread, since only the source can do it. Nothing is acknowledged before the broker confirmed
    its copy. What fails is tried again later, while its key waits and the others go on."""

    name: str
    queue: WorkQueue
    source: Source
    stats: ConsumerStats
    chance: Callable[[], float]

    def run(self) -> None:
        """Forward what is due, each once; what a slow broker leaves no time for stays for the next turn."""
        due = self.queue.to_forward()
        until = time.monotonic() + TURN_SECONDS
        for number, forward in enumerate(due, start=1):
            if self.source.owns(forward.job.incoming):
                self._forward(forward)
            else:
                self.queue.forwarded(forward, gone=True)
            if time.monotonic() >= until:
                self.queue.return_untried(due[number:])
                return

    def _forward(self, forward: Forward) -> None:
        incoming, step = forward.job.incoming, forward.step
        again = isinstance(step, PutBack)
        try:
            if isinstance(step, PutBack):
                self.source.retry_later(incoming, step.seconds, step.reason, step.attempts)
            else:
                self.source.dead_letter(incoming, step.reason, step.attempts)
        except PillarboxError as error:
            self.stats.broker_errors += 1
            where = "retry" if again else "dead-letter"
            _log.warning("consumer %s: the %s destination did not take %s: %s", self.name, where, incoming, error)
            self.queue.postpone(forward, retries.OUTAGE_RETRY.delay(forward.tries + 1, self.chance()))
            return
        if isinstance(step, SetAside):
            level = logging.DEBUG if step.told else logging.ERROR
            _log.log(level, "consumer %s: %s is set aside: %s", self.name, incoming, step.reason)
        self.queue.forwarded(forward)
