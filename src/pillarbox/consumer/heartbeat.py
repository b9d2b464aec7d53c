"""A thread that reports a consumer's state to its database, where `pillarbox status` reads it.

The thread has its own connection, so it keeps reporting while a handler is stuck. It only samples the consumer's state,
so it adds no work for each event. The consumer never depends on it.
"""

from __future__ import annotations

import os
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, Protocol

from sqlalchemy import Engine

from pillarbox.consumer.handlers import HandlerRegistry
from pillarbox.consumer.lifecycle import Flag
from pillarbox.consumer.monitoring import LoopState, MonitoredRuntime, event_age
from pillarbox.consumer.settings import ConsumerSettings, FailurePolicy
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.db.schema import sanitize_error
from pillarbox.db.transactions import Transactions
from pillarbox.errors import DatabaseBusyError, InvalidUrlError, PillarboxError
from pillarbox.inbox import heartbeats
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

_SAMPLE_SECONDS: Final = 1.0
_WAIT_SECONDS: Final = 2.0  # how long the first and the last heartbeat may delay the consumer
_TIMEOUTS: Final = Timeouts(connect=4, statement=10, lock=1)


class SampledRuntime(MonitoredRuntime, Protocol):
    """The parts of ``ConsumerRuntime`` that a heartbeat describes."""

    sources: tuple[str, ...]
    settings: ConsumerSettings
    failures: FailurePolicy
    handlers: HandlerRegistry
    pause_flag: Flag

    def loop_state(self) -> LoopState: ...


@contextmanager
def send_heartbeats(runtime: SampledRuntime) -> Iterator[None]:
    """Send heartbeats until the block ends.

    The first one precedes the block and the last one follows it. A process that the broker lists as a member therefore
    always has a heartbeat, and `status` can conclude that a member without one uses another database.
    """
    sender = _Sender(runtime)
    thread = threading.Thread(target=sender.run, name=f"pillarbox-heartbeat-{runtime.name}", daemon=True)
    thread.start()
    try:
        sender.started.wait(_WAIT_SECONDS)
        yield
    finally:
        sender.stopping.set()
        thread.join(_WAIT_SECONDS)


def _may_skip(policy: FailurePolicy) -> bool:
    actions = {*policy.on_error.values(), policy.on_malformed, policy.on_newer_version}
    return not actions.isdisjoint({"drop", "skip"})


class _Sampler:
    """Measures how long a state has lasted, by comparing samples of the consumer's loop."""

    def __init__(self, runtime: SampledRuntime, now: float) -> None:
        self._runtime = runtime
        self._started_at = self._empty_at = self._healthy_at = now
        self._state = LoopState(None, [])
        self._running_since: dict[object, float] = {}
        self._finished = deque([(now, runtime.stats.acknowledged)], maxlen=2)
        self._totals = self._read_totals()
        self._applied_at: float | None = None
        self._minutes: dict[int, tuple[int, int]] = {}  # Handled and failed, by the Unix time of the minute's start.

    def sample(self, now: float) -> None:
        state = self._state = self._runtime.loop_state()
        self._running_since = {attempt: self._running_since.get(attempt, now) for attempt in state.running}
        if not state.buffered:
            self._empty_at = now
        if state.seconds_since_poll is not None and not any(state.errors):
            self._healthy_at = now
        self._count_outcomes(now)

    def _read_totals(self) -> tuple[int, int]:
        stats = self._runtime.stats
        return stats.applied, stats.retried + stats.dead

    def _count_outcomes(self, now: float) -> None:
        previous, self._totals = self._totals, self._read_totals()
        handled, failed = self._totals[0] - previous[0], self._totals[1] - previous[1]
        if handled:
            self._applied_at = now
        minute = int(time.time()) // 60 * 60
        if handled or failed:
            earlier = self._minutes.get(minute, (0, 0))
            self._minutes[minute] = earlier[0] + handled, earlier[1] + failed
        first = minute - 60 * heartbeats.HISTORY_MINUTES
        self._minutes = {start: counts for start, counts in self._minutes.items() if first <= start <= minute}

    def report(self, now: float, *, stopped: bool = False) -> heartbeats.Report:
        runtime, state = self._runtime, self._state
        (earlier, earlier_count), count = self._finished[0], runtime.stats.acknowledged
        self._finished.append((now, count))
        attempt, since = min(self._running_since.items(), key=lambda item: item[1], default=(None, now))
        incoming, wall_time = state.running.get(attempt), runtime.settings.clock.now()
        # An event may be old when it arrives, for example if it was scheduled or replayed. That time is not lag.
        lag = min(now - self._empty_at, max([0.0, *(event_age(message, wall_time) for message in state.buffered)]))
        problem = next(filter(None, state.errors), "it is connecting" if state.seconds_since_poll is None else "")
        return heartbeats.Report(
            broker=runtime.instruments.broker_scheme,
            sources=runtime.sources,
            event_types=[*runtime.handlers],
            may_skip=_may_skip(runtime.failures),
            uptime=now - self._started_at,
            stopped=stopped,
            paused=runtime.pause_flag.is_set(),
            problem=sanitize_error(problem),
            problem_seconds=now - self._healthy_at,
            since_applied=None if self._applied_at is None else now - self._applied_at,
            history=[heartbeats.Minute(int(time.time()) - start, *counts) for start, counts in self._minutes.items()],
            rate=(count - earlier_count) / max(now - earlier, 1.0),
            retried=runtime.stats.retried,
            duplicates=runtime.stats.duplicates,
            buffered=len(state.buffered),
            lag=lag,
            handling=sanitize_error(str(incoming or ""))[:300],
            handling_source=incoming.source if incoming else "",
            handling_seconds=now - since,
            handler_timeout=runtime.settings.handler_timeout,
            max_parked=runtime.failures.max_parked,
            max_parked_bytes=runtime.failures.max_parked_bytes,
        )


class _Sender:
    def __init__(self, runtime: SampledRuntime) -> None:
        self.started = threading.Event()
        self.stopping = threading.Event()
        self._runtime = runtime
        self._instance = f"{socket.gethostname()[:80]}-{os.getpid()}-{secrets.token_hex(3)}"
        self._engine: Engine | None = None
        self._has_warned = False

    def run(self) -> None:
        sampler, due_at = _Sampler(self._runtime, time.monotonic()), 0.0
        while True:
            now, stopped = time.monotonic(), self.stopping.is_set()
            sampler.sample(now)
            if stopped or now >= due_at:
                self._write(sampler.report(now, stopped=stopped))
                due_at = now + heartbeats.INTERVAL_SECONDS
                self.started.set()
            if stopped:
                break
            self.stopping.wait(min(_SAMPLE_SECONDS, max(0.0, due_at - time.monotonic())))
        if self._engine is not None:
            self._engine.dispose()

    def _write(self, report: heartbeats.Report) -> None:
        name = self._runtime.name
        try:
            if self._engine is None:
                self._engine = relay_engine(self._runtime.database_for_probe(), pool_size=1, timeouts=_TIMEOUTS)
            write = partial(heartbeats.write, consumer=name, instance=self._instance, report=report)
            Transactions(self._engine, tries=2).write(write)
            self._has_warned = False
        except Exception as error:  # noqa: BLE001 - a custom connection hook may raise anything
            reason = str(error) if isinstance(error, PillarboxError) else type(error).__name__
            # The consumer logs its own problems. An in-memory database has no readers, and SQLite is often locked.
            quiet = self._has_warned or report.problem or isinstance(error, InvalidUrlError | DatabaseBusyError)
            template = "consumer %s: cannot write its heartbeat, so `pillarbox status` may report it as down: %s"
            (_log.debug if quiet else _log.warning)(template, name, reason)
            self._has_warned |= not quiet
