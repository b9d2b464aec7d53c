"""Run several consumers on background threads, next to a relay or a web application."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager

from pillarbox.core.consumer.consumer import Consumer, runtime_of
from pillarbox.core.consumer.lifecycle import Flag, RunningConsumer
from pillarbox.support.process.cpu_budget import UNLIMITED, CpuBudget


class BackgroundConsumers:
    """Runs the consumers for the duration of a `running` block. Overlapping blocks share the same threads.

    Entering the block does not wait for the database or the broker. Leaving it raises the error that has ended a
    consumer, or TimeoutError if a handler exceeded its consumer's ``shutdown_timeout``.

    Args:
        consumers: The consumers. The collection is read each time that they start, so it may be filled later.
        on_failure: Called on a consumer's thread if an error ends that consumer.
        budget: Limits how fast the consumers start handlers.
    """

    def __init__(
        self,
        consumers: Collection[Consumer],
        on_failure: Callable[[], None] = lambda: None,
        budget: CpuBudget = UNLIMITED,
    ) -> None:
        self._budget = budget
        self._consumers = consumers
        self._on_failure = on_failure
        self._lock = threading.Lock()
        self._loops: list[asyncio.AbstractEventLoop | None] = []  # one for each open block; handlers use the first
        self._started: list[tuple[RunningConsumer, Flag]] = []

    @contextmanager
    def running(self, loop: asyncio.AbstractEventLoop | None = None) -> Iterator[None]:
        """Run the consumers. Async handlers run on ``loop``, if given. Another thread must then leave the block."""
        with self._lock:
            self._loops.append(loop)
            if len(self._loops) == 1:
                self._start_all()
        try:
            yield
        finally:
            with self._lock:
                current_loop = self._loops[0]
                self._loops.remove(loop)
                if not self._loops or self._loops[0] is not current_loop:  # The block's loop may be about to close.
                    self._stop_all()
                    if self._loops:
                        self._start_all()

    def _start_all(self) -> None:
        self._started = [self._start(consumer, self._loops[0]) for consumer in self._consumers]

    def _stop_all(self) -> None:
        # Ask all consumers to stop before waiting for the first, so that they finish at the same time.
        with ExitStack() as stack:
            for running, stop_flag in self._started:
                if running.alive:
                    stop_flag.set()
                stack.callback(running.stop)

    def _start(self, consumer: Consumer, loop: asyncio.AbstractEventLoop | None) -> tuple[RunningConsumer, Flag]:
        runtime = runtime_of(consumer)

        def run(on_ready: Callable[[], None]) -> None:
            runtime.application_loop, runtime.budget = loop, self._budget
            try:
                runtime.run(on_ready)
            except BaseException:
                self._on_failure()
                raise
            finally:
                runtime.application_loop, runtime.budget = None, UNLIMITED

        stop_flag, shutdown_timeout = runtime.stop_flag, runtime.settings.shutdown_timeout
        return RunningConsumer(consumer.name, run, stop_flag, consumer.stats, shutdown_timeout, 0), stop_flag
