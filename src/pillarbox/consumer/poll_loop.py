"""The consumer's loop: poll, queue, let workers work, acknowledge. Only this thread speaks to the source.

::

    source ──poll──▶ work queue ──take──▶ workers: mark, handlers, commit
      ▲   ▲              │  ◀───settle───┘
      │   └─forwarder────┤   dead letters and retries
      └──acknowledger────┘   what is finished, at a pace
"""

from __future__ import annotations

from typing import Final

from pillarbox.brokers.consuming import IncomingMessage, Source
from pillarbox.consumer.acknowledger import Acknowledger
from pillarbox.consumer.crash_loop import CrashGuard
from pillarbox.consumer.forwarder import Forwarder
from pillarbox.consumer.handler_timeout import HandlerWatchdog
from pillarbox.consumer.handlers import HandlerRegistry
from pillarbox.consumer.health import Vitals
from pillarbox.consumer.instruments import Instruments
from pillarbox.consumer.lifecycle import DrainInterrupted, StopFlag
from pillarbox.consumer.processor import Processor
from pillarbox.consumer.scheduler import Scheduler
from pillarbox.consumer.settings import ConsumerSettings, FailurePolicy
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.consumer.work_queue import WorkQueue
from pillarbox.consumer.workers import Workers
from pillarbox.memory_limit import cap_to_memory_limit

POLL_SECONDS: Final = 0.1  # also the longest a stop goes unnoticed
BUSY_SECONDS: Final = 0.01  # while workers have something that may be finished at any moment
SERVE_EVERY_SECONDS: Final = 5.0  # Kafka forgets a consumer that does not poll, however busy it is
LOOK_FOR_LOST_SECONDS: Final = 0.05


class PollLoop:
    """One run, with a source that is open and a database that was checked, until ``stop`` is set.

    Raises only what no waiting can cure; outages are waited out. ``guarded``: see :mod:`.crash_loop`.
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
        stop: StopFlag,
        pause: StopFlag,
        detect_poison: bool,
    ) -> None:
        clock, chance = settings.clock, failures.rng
        many = max(settings.prefetch, 2 * settings.workers * settings.batch)
        scheduler = Scheduler(many, cap_to_memory_limit(settings.prefetch_bytes))
        queue = WorkQueue(scheduler, stats, clock, stop, pause, limit=settings.batch, many=many)
        holds = source.owns if workers.one_thread else lambda _: True  # a source is used by one thread only
        self._name = name
        self._source = source
        self._queue = queue
        self._workers = workers
        self._processor = Processor(
            name, handlers, failures, chance, holds, queue.count, lambda: queue.closed, instruments
        )
        process = self._processor.process
        self._process = CrashGuard(name, process, clock.monotonic).process if detect_poison else process
        self._watchdog = HandlerWatchdog(name, settings.handler_timeout, lambda: queue.count("timeouts", 1))
        self._acknowledger = Acknowledger(name, queue, source, stats, clock, many)
        self._forwarder = Forwarder(name, queue, source, stats, chance)
        self._stop = stop
        self._drain_seconds = settings.shutdown_timeout
        self._clock = clock
        self._served = 0.0
        self._looked = 0.0
        self._began = clock.monotonic()

    def vitals(self) -> Vitals:
        """For any thread. A source that knows when its broker is away says so in ``trouble``."""
        in_hand = self._queue.in_hand()
        database = self._processor.waiting.reason if in_hand else ""  # with nothing to apply, that is old news
        moved_ago = self._clock.monotonic() - max(self._served, self._began)
        return Vitals(moved_ago, [database, getattr(self._source, "outage_reason", "")], in_hand)

    def run(self) -> None:
        """Consume until told to stop; what is finished by then is acknowledged."""
        with self._watchdog.running():
            self._workers.start(self._queue, self._process, self._watchdog)
            try:
                while not self._stop.is_set():
                    self._fetch()
                    self._workers.turn(self._between)
                    self._between()
                self._drain()
            finally:
                self._workers.stop()
                self._acknowledger.acknowledge_all()

    def _fetch(self) -> None:
        found = self._poll(0.0, room) if (room := self._queue.room) else []
        idle = not found and self._queue.resting
        self._acknowledger.acknowledge_if_due(quiet=not found, idle=idle)
        if found:
            self._queue.put(found)
        elif idle:
            self._queue.put(self._poll(self._queue.rest(POLL_SECONDS), self._queue.room))
        elif room:
            self._queue.put(self._poll(BUSY_SECONDS, room))
        else:
            self._queue.wait(POLL_SECONDS)
            self._keep_alive()

    def _poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        found = self._source.poll(timeout, limit)
        self._served = self._clock.monotonic()
        if self._served - self._looked >= LOOK_FOR_LOST_SECONDS:
            self._looked = self._served
            self._queue.drop_revoked(self._source.owns)
        return found

    def _between(self) -> bool:
        """After each transaction of the polling thread, or once a turn; False when it is time to stop."""
        self._queue.raise_if_broken()
        if self._stop.is_set():
            return False  # the drain forwards what is left
        self._forwarder.run()
        self._acknowledger.acknowledge_if_due()
        self._keep_alive()
        return True

    def _keep_alive(self) -> None:
        if self._clock.monotonic() - self._served >= SERVE_EVERY_SECONDS:
            self._acknowledger.acknowledge_all()  # the poll may give partitions away, and with them the right to commit
            self._poll(0.0, 0)

    def _drain(self) -> None:
        """Let workers finish what they have begun; DrainInterrupted when that takes too long."""
        self._queue.close()
        until = self._clock.monotonic() + self._drain_seconds
        while True:
            self._queue.raise_if_broken()
            self._forwarder.run()
            if self._queue.working == 0:
                return
            if self._clock.monotonic() >= until:
                self._workers.interrupt()
                raise DrainInterrupted(f"A handler of the consumer {self._name!r} does not end.")
            self._queue.wait(BUSY_SECONDS)
            self._acknowledger.acknowledge_if_due()
            self._keep_alive()
