"""Running, stopping, being woken, and waiting for whatever a relay cannot do without."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, Self

from pillarbox.brokers.publishing import Publisher
from pillarbox.clock import Clock, SystemClock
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
from pillarbox.relay.breaker import Breaker
from pillarbox.relay.health import DEAD, SLOW, LivenessTracker
from pillarbox.relay.settings import RelaySettings
from pillarbox.relay.stats import RelayStats

log = get_logger("pillarbox.relay")

HURRY: Final = 0.4
"""Seconds that the host of a relay waits for its end while something is away."""

_SETTLED: Final = 60.0  # seconds after which a new start counts as a success


class _WakeUp:
    """Ends one wait. Not a threading.Event: setting that in a signal handler can deadlock with the wait."""

    def __init__(self) -> None:
        self._asleep = threading.Lock()
        self._asleep.acquire()

    def set(self) -> None:
        with suppress(RuntimeError):  # it is set already
            self._asleep.release()

    def wait(self, seconds: float) -> None:
        self._asleep.acquire(timeout=max(0.0, seconds))


class Relay:
    """Base of the relay. ``run()`` blocks until ``stop()``; ``started()`` runs it on a thread of its own."""

    def __init__(self, publisher: Publisher, settings: RelaySettings, clock: Clock | None) -> None:
        self.settings = settings
        self.stats = RelayStats()
        self._publisher = publisher
        self._publisher_opened = False
        self._clock = clock or SystemClock()
        self._breaker = Breaker(settings.probe_interval)
        self._wake = _WakeUp()
        self._stopping = False
        self._patience: float | None = None
        self._is_drain = False
        self._pulse = LivenessTracker(max(settings.lease, DEAD), self._clock)
        self._for_database = OutageTracker(log, "the relay", "the database", self._clock.monotonic)
        self._for_broker = OutageTracker(log, "the relay", "the broker, events are not charged", self._clock.monotonic)
        self._anew = self._new_start()
        self._pid = os.getpid()

    def run(self, *, until_empty: bool = False, broker_timeout: float | None = None) -> None:
        """Work until ``stop()`` is called; with ``until_empty``, until nothing is ready.

        A broker or database that is away is waited for, and so are logins and tables that are not there yet: the log
        says what is missing, and ``health()`` that the relay is not ready. An error that nobody expected is logged, and
        the relay begins anew. It raises only what no waiting can cure, such as InvalidUrlError, MissingDependencyError or DuplicateRelayIdError.

        A relay whose broker is not the one recorded for the outbox publishes nothing and waits for
        ``pillarbox switch-broker``. With ``until_empty`` it raises BrokerMismatchError (PB-155) instead.

        With ``until_empty`` it raises everything but outages: AccessDeniedError, TablesMissingError, SchemaMismatchError, too. A
        broker is then waited for ``patience`` seconds at most, if given; after that it is BrokerUnavailableError (PB-005).
        """
        self._check_process()
        self._patience = broker_timeout
        self._is_drain = until_empty
        with self._pulse.running():
            while True:
                began = self._clock.monotonic()
                try:
                    self._open_publisher()
                    self._run(until_empty)
                    return
                except Exception as error:
                    if until_empty or broker_timeout is not None or not is_transient(error):
                        raise
                    self._begin_anew(error, self._clock.monotonic() - began)
                    if self._stopping:
                        return

    def stop(self) -> None:
        """Ask for the end: what is in flight is finished (at most the broker deadline), nothing new is begun.

        Safe from signal handlers and other threads.
        """
        self._stopping = True
        self._wake.set()

    def wake(self) -> None:
        """There is something new: look now instead of at the end of the pause. Safe from any thread."""
        self._check_process()
        self._wake.set()

    @property
    def broker_reachable(self) -> bool:
        """False while the breaker is open."""
        return not self._breaker.is_open

    @contextmanager
    def started(self) -> Iterator[Self]:
        """Run on a thread for the length of a ``with`` block; leaving it stops and joins."""
        self._check_process()
        thread = threading.Thread(target=self.run, name="pillarbox-relay", daemon=True)
        thread.start()
        try:
            yield self
        finally:
            self.stop()
            self._await_end(thread)

    # For the relay -----------------------------------------------------------------------------------------------

    def _run(self, until_empty: bool) -> None:
        raise NotImplementedError

    def _has_begun_something(self) -> bool:
        """Events are on their way, or not settled."""
        raise NotImplementedError

    def _assemble(self) -> None:
        """Make the parts that one run uses up."""
        raise NotImplementedError

    def _begin_anew(self, error: Exception, lived: float) -> None:
        """What the last run knew is not trusted any more; its partitions were given up, or are with their leases."""
        if lived > _SETTLED:
            self._anew = self._new_start()
        self.stats.restarts += 1
        self._pulse.moved(database=False)
        self._rest(self._anew.record_failure(error, self.settings.probe_interval))
        self._anew.reason = ""
        self._assemble()

    def _new_start(self) -> OutageTracker:
        return OutageTracker(log, "the relay", "a new start after an error that nobody expected", self._clock.monotonic)

    def _await_end(self, thread: threading.Thread) -> None:
        """What is in flight is waited for; what is away is not, or it would keep the host from ending. The thread goes
        on by itself then, and lets go as soon as it can."""
        asked = time.monotonic()
        while thread.is_alive():
            waited = time.monotonic() - asked
            if waited > (HURRY if self._is_cut_off else self.settings.broker_deadline + 10):
                log.warning("the relay is not waited for, something that it uses does not answer")
                return
            thread.join(0.05)

    @property
    def _is_cut_off(self) -> bool:
        silence = SLOW if self._has_begun_something() else HURRY
        return not self.broker_reachable or bool(self._for_database.reason) or self._pulse.is_silent(silence)

    def _open_publisher(self) -> None:
        self._publisher_opened = False
        try:
            self._publisher.open()
            self._publisher_opened = True
        except BrokerUnavailableError as error:
            if self._is_drain and isinstance(error, AccessDeniedError):
                raise
            # An outage must not make relays crash in a loop: start, and let the breaker probe.
            self._breaker.trouble(self._clock.monotonic())
            self.stats.outages += 1
            self._for_broker.record_failure(str(error), 0.0)

    def _check_patience(self) -> None:
        outage = self._breaker.away_for(self._clock.monotonic())
        if self._patience is not None and outage >= self._patience:
            raise BrokerUnavailableError(
                f"The broker has been out of reach for {outage:.0f} s; what is left waits in the outbox, uncharged.",
                fix="Check that it runs and that its URL is right, then run the command again.",
            )

    def _patiently(self, work: Callable[[], None]) -> bool:
        """Repeat while the database is out of reach. Returns False when the relay was stopped before it worked."""
        while not self._stopping:
            try:
                work()
            except DatabaseUnavailableError as error:
                self._rest(self._note_outage(error))
            else:
                self._pulse.moved()
                return True
        return False

    def _note_outage(self, error: DatabaseUnavailableError) -> float:
        """Seconds until the next attempt. A relay that is to end does not wait for tables or a login."""
        if self._is_drain and isinstance(
            error,
            AccessDeniedError
            | TablesMissingError
            | SchemaMismatchError
            | LogMisconfiguredError
            | LogPositionLostError
            | SourceMismatchError
            | UnorderedIdsError,
        ):
            raise error
        self.stats.database_errors += 1
        self._pulse.moved(database=False)
        return self._for_database.record_failure(error, self.settings.probe_interval)

    def _rest(self, seconds: float) -> None:
        self._pulse.rest(seconds)
        if not self._stopping:
            self._wake.wait(seconds)

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise UsedAfterForkError(
                f"This relay was made in process {self._pid}, this is process {os.getpid()}.",
                fix="Make and start the relay in the worker, after the fork: each worker then runs one relay more.",
            )
