"""The public ``Relay`` class, which runs, stops and restarts the relay loop. The loop itself is in ``loop.py``."""

from __future__ import annotations

import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Final, Self

from pillarbox.clock import Clock, SystemClock
from pillarbox.config.relay import RelaySettings
from pillarbox.db.outages import OutageTracker, is_transient
from pillarbox.errors import (
    AccessDeniedError,
    BrokerUnavailableError,
    DatabaseUnavailableError,
    LogMisconfiguredError,
    LogPositionLostError,
    SchemaMismatchError,
    SourceMismatchError,
    TablesMissingError,
    UnorderedIdsError,
    UsedAfterForkError,
)
from pillarbox.logs import get_logger
from pillarbox.relay.health import NOT_LIVE_AFTER, NOT_READY_AFTER, Health, LivenessTracker, RelayStats
from pillarbox.relay.outages import CircuitBreaker

log = get_logger("pillarbox.relay")

FAST_STOP_TIMEOUT: Final = 0.4
"""Seconds that the application waits for the relay to stop while the broker or the database is unavailable."""

_STABLE_AFTER: Final = 60.0
"""If the loop has run for this many seconds before it fails, the backoff between restarts is reset."""

_ERRORS_NEEDING_AN_OPERATOR: Final = (
    AccessDeniedError,
    TablesMissingError,
    SchemaMismatchError,
    LogMisconfiguredError,
    LogPositionLostError,
    SourceMismatchError,
    UnorderedIdsError,
)


class Relay(ABC):
    """Publishes committed events to the broker, at least once and in order for each destination and ordering key.

    Create a relay with `pillarbox.relay_for`. Several relays can run on the same outbox, in which case they
    divide its partitions among themselves.

    Args:
        settings: The relay's settings.
        clock: The source of time. Defaults to the system clock.

    Attributes:
        settings: The relay's settings.
        stats: Counters of what the relay has done since it started.

    Example:
        Run a relay on a background thread of your application:

            relay = relay_for(engine, "kafka://localhost:9092")
            with relay.started():
                serve_requests()
    """

    def __init__(self, settings: RelaySettings, clock: Clock | None = None) -> None:
        self.settings = settings
        self.stats = RelayStats()
        self._clock = clock or SystemClock()
        self._breaker = CircuitBreaker(settings.probe_interval)
        self._wakeup = _Wakeup()
        self._stopping = False
        self._until_empty = False
        self._broker_timeout: float | None = None
        self._liveness = LivenessTracker(max(settings.lease, NOT_LIVE_AFTER), self._clock)
        self._database_outage = self._new_outage_tracker("the database")
        self._broker_outage = self._new_outage_tracker("the broker (the outage does not count as an attempt)")
        self._restart_backoff = self._new_restart_backoff()
        self._pid = os.getpid()
        self._pruning: Callable[[], AbstractContextManager[None]] = nullcontext

    def run(self, *, until_empty: bool = False, broker_timeout: float | None = None) -> None:
        """Publish events on the calling thread until `stop` is called.

        The relay waits if the broker or the database is unavailable, if access is denied, or if the outbox tables do
        not exist yet. Meanwhile the relay logs what is missing, and `health` reports that it is not ready. After an
        unexpected error, the relay logs the error and restarts its loop.

        The outbox records which broker it publishes to. If the relay is configured for another broker, it does not
        publish until you run ``pillarbox switch-broker``.

        Args:
            until_empty: Return as soon as no event is ready to be published. The relay still waits for an outage to
                end, but raises all other errors, such as AccessDeniedError and TablesMissingError. It does not prune
                old events. Defaults to False.
            broker_timeout: The maximum number of seconds to wait for an unavailable broker. If it is set, the relay
                also raises unexpected errors instead of restarting. Defaults to waiting indefinitely.

        Raises:
            BrokerUnavailableError: The broker was unavailable for ``broker_timeout`` seconds (PB-005).
            BrokerMismatchError: ``until_empty`` is set and the outbox is recorded as using another broker (PB-155).
            PillarboxError: An error that waiting cannot resolve, such as InvalidUrlError, MissingDependencyError or
                DuplicateRelayIdError.

        Example:
            Publish the backlog from a scheduled job:

                relay_for(engine, "kafka://localhost:9092").run(until_empty=True, broker_timeout=30)
        """
        self._check_not_forked()
        self._broker_timeout = broker_timeout
        self._until_empty = until_empty
        with self._liveness.running(), nullcontext() if until_empty else self._pruning():
            while True:
                started_at = self._clock.monotonic()
                try:
                    self._run_loop()
                    return
                except Exception as error:
                    if until_empty or broker_timeout is not None or not is_transient(error):
                        raise
                    self._prepare_restart(error, self._clock.monotonic() - started_at)
                    if self._stopping:
                        return

    @contextmanager
    def started(self) -> Iterator[Self]:
        """Run the relay on a background thread for the duration of a ``with`` block.

        Leaving the block stops the relay and waits for the batches in flight, unless a server is unavailable.

        Yields:
            The relay itself.

        Raises:
            UsedAfterForkError: The relay was created in another process.

        Example:
            with relay_for(engine, "amqp://localhost/").started() as relay:
                serve_requests()
        """
        self._check_not_forked()
        thread = threading.Thread(target=self.run, name="pillarbox-relay", daemon=True)
        thread.start()
        try:
            yield self
        finally:
            self.stop()
            self._join(thread)

    def stop(self) -> None:
        """Ask the relay to stop, and return immediately.

        The relay does not start a new batch, and waits up to ``settings.broker_timeout`` for the batches in flight.
        This method is safe to call from signal handlers and other threads.

        Example:
            signal.signal(signal.SIGTERM, lambda *_: relay.stop())
            relay.run()
        """
        self._stopping = True
        self._wakeup.set()

    def wake(self) -> None:
        """Make the relay check for new events now instead of at its next poll. Safe to call from any thread.

        Raises:
            UsedAfterForkError: The relay was created in another process.

        Example:
            session.commit()
            relay.wake()
        """
        self._check_not_forked()
        self._wakeup.set()

    @abstractmethod
    def health(self) -> Health:
        """Report the relay's liveness and readiness. This contacts no server and is safe to call from any thread.

        Returns:
            A named tuple with the fields ``live``, ``ready``, ``problems`` and ``details``.

        Raises:
            UsedAfterForkError: The relay was created in another process.

        Example:
            status_code = 200 if relay.health().ready else 503
        """

    @property
    def broker_reachable(self) -> bool:
        """False from the start of a broker outage until the broker answers again."""
        return not self._breaker.is_open

    @abstractmethod
    def _run_loop(self) -> None:
        """Connect, publish until the relay stops or fails, and then release the partitions and connections."""

    @abstractmethod
    def _create_components(self) -> None:
        """Create the objects that last for one run of the loop."""

    @abstractmethod
    def _has_unsettled_batches(self) -> bool:
        """Return True if a batch is being published, or if its results are not yet recorded in the database."""

    def _prepare_restart(self, error: Exception, uptime: float) -> None:
        """Sleep for the backoff delay, and discard the failed run's state. Leases that it did not release expire."""
        if uptime > _STABLE_AFTER:
            self._restart_backoff = self._new_restart_backoff()
        self.stats.restarts += 1
        self._liveness.record_iteration(database_reachable=False)
        self._sleep(self._restart_backoff.record_failure(error, self.settings.probe_interval))
        self._restart_backoff.reason = ""  # An empty reason means that the relay is no longer waiting to restart.
        self._create_components()

    def _new_outage_tracker(self, subject: str) -> OutageTracker:
        return OutageTracker(log, "the relay", subject, self._clock.monotonic)

    def _new_restart_backoff(self) -> OutageTracker:
        return self._new_outage_tracker("a restart after an unexpected error")

    def _join(self, thread: threading.Thread) -> None:
        """Wait for the relay's thread, but do not let an unavailable server delay the application's shutdown.

        After a timeout the thread continues in the background and releases its partitions as soon as it can.
        """
        started_at = time.monotonic()
        while thread.is_alive():
            timeout = FAST_STOP_TIMEOUT if self._is_server_unresponsive() else self.settings.broker_timeout + 10
            if time.monotonic() - started_at > timeout:
                log.warning(
                    "not waiting for the relay, which has not stopped after %g s; the broker, the database or this"
                    " machine may be slow or unavailable. No event is lost, but events in flight may be sent again",
                    timeout,
                )
                return
            thread.join(0.05)

    def _is_server_unresponsive(self) -> bool:
        stall_timeout = NOT_READY_AFTER if self._has_unsettled_batches() else FAST_STOP_TIMEOUT
        return (
            not self.broker_reachable or bool(self._database_outage.reason) or self._liveness.is_stalled(stall_timeout)
        )

    def _check_broker_timeout(self) -> None:
        duration = self._breaker.outage_duration(self._clock.monotonic())
        if self._broker_timeout is not None and duration >= self._broker_timeout:
            raise BrokerUnavailableError(
                f"The broker has been unreachable for {duration:.0f} s. The remaining events stay in the outbox, and"
                " the outage does not count towards their retry limit.",
                fix="Check that the broker is running and that its URL is correct, then run the command again.",
            )

    def _record_database_error(self, error: DatabaseUnavailableError) -> float:
        """Log and count the error, and return the number of seconds to wait before the next attempt.

        With ``until_empty``, raise the error instead if only an operator can resolve it.
        """
        if self._until_empty and isinstance(error, _ERRORS_NEEDING_AN_OPERATOR):
            raise error
        self.stats.database_errors += 1
        self._liveness.record_iteration(database_reachable=False)
        return self._database_outage.record_failure(error, self.settings.probe_interval)

    def _sleep(self, seconds: float) -> None:
        """Sleep until the time has passed, or until `wake` or `stop` is called."""
        self._liveness.expect_sleep(seconds)
        if not self._stopping:
            self._wakeup.wait(seconds)

    def _check_not_forked(self) -> None:
        if os.getpid() != self._pid:
            raise UsedAfterForkError(
                f"This relay was created in process {self._pid}, but is being used in process {os.getpid()}.",
                fix="Create and start the relay in the worker, after the fork. Each worker then runs its own relay.",
            )


class _Wakeup:
    """Interrupts one wait. ``threading.Event`` is unsuitable, because setting it in a signal handler can deadlock."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        with suppress(RuntimeError):  # Already set.
            self._lock.release()

    def wait(self, seconds: float) -> None:
        self._lock.acquire(timeout=max(0.0, seconds))
