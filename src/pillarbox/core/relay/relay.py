"""The public ``Relay`` class, which runs, stops and restarts the relay loop. The loop itself is in ``loop.py``."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Final, Self

from pillarbox.brokers.publishing import BrokerRegistry, Publisher
from pillarbox.core.relay.broker_outage import BrokerOutage
from pillarbox.core.relay.election import Election
from pillarbox.core.relay.health import RelayStats
from pillarbox.core.relay.journal import Journal, JournalBuffer
from pillarbox.core.relay.loop import RelayLoop
from pillarbox.core.relay.run_state import FAST_STOP_TIMEOUT, RunState
from pillarbox.core.relay.store import CrashDetector, Store, Watcher
from pillarbox.db.outages import OutageTracker, is_transient
from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.process.background_work import background_work, create_thread
from pillarbox.support.process.clock import Clock, SystemClock
from pillarbox.support.process.cpu_budget import EMBEDDED_RELAYS, UNLIMITED, CpuBudget
from pillarbox.support.process.health import Health
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")

_STABLE_AFTER: Final = 60.0
"""If the loop has run for this many seconds before it fails, the backoff between restarts is reset."""

_EMBEDDED_BATCH: Final = 200
"""The default batch size of an embedded relay. A request may have to wait while the relay handles one batch."""

RunPruner = Callable[[Callable[[], bool], RelayStats, CpuBudget], AbstractContextManager[None]]
"""Prunes old events during a ``with`` block. Its first argument tells whether this relay is the one that prunes."""


class Relay:
    """Publishes committed events to the broker, at least once and in order for each destination and ordering key.

    Create a relay with `pillarbox.relay_for`. Several relays can run on the same outbox, in which case they
    divide its partitions among themselves.

    Attributes:
        settings: The relay's settings.
        stats: Counters of what the relay has done since it started.

    Example:
        Run a relay on a background thread of your application:

            relay = relay_for(engine, "kafka://localhost:9092")
            with relay.started():
                serve_requests()
    """

    def __init__(
        self,
        store: Store,
        publisher: Publisher,
        settings: RelaySettings | None = None,
        *,
        clock: Clock | None = None,
        journal: Journal | None = None,
        broker_registry: BrokerRegistry | None = None,
        create_watcher: Callable[[Callable[[bool], None]], Watcher] | None = None,
        crash_detector: CrashDetector | None = None,
        run_pruner: RunPruner | None = None,
        election: Election | None = None,
    ) -> None:
        """Assemble a relay. This constructor is internal.

        Args:
            journal: Stores the relay's state and statistics in the database, where operators can read them.
            broker_registry: Checks that the publisher's broker is the one recorded for the outbox.
            create_watcher: Creates a watcher from the function that wakes the relay. By default, the relay only polls.
            crash_detector: Revokes the leases of crashed relays, so that their partitions do not wait for the expiry.
            run_pruner: Deletes old events while the relay runs. By default, the relay deletes nothing.
            election: Makes `started` run an embedded relay. Without it, `started` publishes like `run`.
        """
        self.settings = settings or RelaySettings()
        self._run_state = RunState(self.settings, clock or SystemClock())
        self.stats = self._run_state.stats
        self._store = store
        self._run_pruner = run_pruner
        self._election = election
        self._budget = UNLIMITED
        self._restart_backoff = self._new_restart_backoff()
        self._create_loop = partial(
            RelayLoop,
            store,
            publisher,
            settings=self.settings,
            run_state=self._run_state,
            journal=JournalBuffer(journal, lambda: self._loop.state(), self._is_leader),
            broker_registry=broker_registry,
            create_watcher=create_watcher,
            crash_detector=crash_detector,
        )
        self._loop: RelayLoop = self._create_loop()

    def run(
        self, *, until_empty: bool = False, broker_timeout: float | None = None, restart_on_any_error: bool = False
    ) -> None:
        """Publish events on the calling thread until `stop` is called.

        This runs a standalone relay, at full speed. In a process that serves requests, use `started` instead.

        The relay waits if the broker or the database is unavailable, if access is denied, or if the outbox tables do
        not exist yet. Meanwhile the relay logs what is missing, and `health` reports that it is not ready. After an
        unexpected error, the relay logs the error and restarts its loop.

        The outbox records which broker it publishes to. If the relay is configured for another broker, it does not
        publish until you run ``pillarbox switch-broker``.

        Args:
            until_empty: Return as soon as no event is ready to be published. The relay still waits for an outage to
                end, but raises all other errors, such as denied access and missing tables. It does not prune
                old events. Defaults to False.
            broker_timeout: The maximum number of seconds to wait for an unavailable broker. If it is set, the relay
                also raises unexpected errors instead of restarting. Defaults to waiting indefinitely.
            restart_on_any_error: Also restart after an error that waiting cannot resolve, instead of raising it.
                ``pillarbox relay`` does this if it serves several outboxes. Defaults to False.

        Raises:
            BrokerUnavailableError: The broker was unavailable for ``broker_timeout`` seconds (PB-005).
            SetupError: ``until_empty`` is set and the outbox is recorded as using another broker (PB-155).
            PillarboxError: An error that waiting cannot resolve, such as an invalid URL, a missing client library or
                a duplicate relay ID.

        Example:
            Publish the backlog from a scheduled job:

                relay_for(engine, "kafka://localhost:9092").run(until_empty=True, broker_timeout=30)
        """
        self._run_state.check_not_forked()
        state = self._run_state
        state.until_empty, state.broker_timeout = until_empty, broker_timeout
        may_restart = not until_empty and broker_timeout is None
        run_pruner = None if until_empty else self._run_pruner
        with (
            background_work(),
            state.liveness.running(),
            run_pruner(self._is_leader, self.stats, self._budget) if run_pruner else nullcontext(),
        ):
            while True:
                started_at = state.clock.monotonic()
                try:
                    self._loop.run()
                    if state.stopping or not self._loop.is_stepping_down:
                        return
                    self._prepare_standby()
                except Exception as error:
                    if not (may_restart and (restart_on_any_error or is_transient(error))):
                        raise
                    self._prepare_restart(error, state.clock.monotonic() - started_at)
                    if state.stopping:
                        return

    @contextmanager
    def started(self) -> Iterator[Self]:
        """Run the relay on a background thread for the duration of a ``with`` block.

        This runs an embedded relay, which uses about a quarter of a core so that it does not slow down requests. It
        waits on standby while another embedded relay or a standalone relay publishes.

        Leaving the block stops the relay and waits for the batches in flight, unless a server is unavailable.

        Yields:
            The relay itself.

        Raises:
            SetupError: The relay was created in another process (PB-028).

        Example:
            with relay_for(engine, "amqp://localhost/").started() as relay:
                serve_requests()
        """
        self._run_state.check_not_forked()
        if self._election is not None:
            self._budget = EMBEDDED_RELAYS
            settings = self.settings.model_copy(update={"batch": self.settings.batch or _EMBEDDED_BATCH})
            self._create_loop = partial(
                self._create_loop, settings=settings, election=self._election, budget=self._budget
            )
            self._loop = self._create_loop()
        thread = create_thread(target=self.run, name="pillarbox-relay", daemon=True)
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
        self._run_state.stopping = True
        self._run_state.wake()

    def wake(self) -> None:
        """Make the relay check for new events now instead of at its next poll. Safe to call from any thread.

        Raises:
            SetupError: The relay was created in another process (PB-028).

        Example:
            session.commit()
            relay.wake()
        """
        self._run_state.check_not_forked()
        self._run_state.wake()

    def health(self) -> Health:
        """Report the relay's liveness and readiness. This contacts no server and is safe to call from any thread.

        Returns:
            Whether the relay is live and ready, and if not, why.

        Raises:
            SetupError: The relay was created in another process (PB-028).

        Example:
            status_code = 200 if relay.health().ready else 503
        """
        self._run_state.check_not_forked()
        restart_reason = self._restart_backoff.reason
        health = self._loop.health(restart_reason)
        if restart_reason:
            return health._replace(ready=False, problems=("the relay is restarting after an error",))
        return health

    @property
    def broker_reachable(self) -> bool:
        """False from the start of a broker outage until the broker answers again."""
        return not self._run_state.broker_outage.is_active

    def _is_leader(self) -> bool:
        return self._loop.is_leader()

    def _prepare_standby(self) -> None:
        """Replace the loop that has stepped down. A standby does not use the broker, so it forgets any outage."""
        self.stats.partitions = 0
        self._run_state.broker_outage = BrokerOutage(self.settings, self.stats, self._run_state.clock.monotonic)
        self._loop = self._create_loop()

    def _prepare_restart(self, error: Exception, uptime: float) -> None:
        """Sleep for the backoff delay, and replace the failed loop. Leases that it did not release expire."""
        if uptime > _STABLE_AFTER:
            self._restart_backoff = self._new_restart_backoff()
        self.stats.restarts += 1
        self._run_state.liveness.record_iteration(database_reachable=False)
        self._run_state.sleep(self._restart_backoff.record_failure(error, self.settings.probe_interval))
        self._restart_backoff.reason = ""  # An empty reason means that the relay is no longer waiting to restart.
        self._loop = self._create_loop()

    def _new_restart_backoff(self) -> OutageTracker:
        name = f"relay {self._store.relay_id}"
        return OutageTracker(log, name, "a restart after an error", self._run_state.clock.monotonic)

    def _join(self, thread: threading.Thread) -> None:
        """Wait for the relay's thread, but do not let an unavailable server delay the application's shutdown.

        After a timeout the thread continues in the background and releases its partitions as soon as it can.
        """
        started_at = time.monotonic()
        while thread.is_alive():
            timeout = FAST_STOP_TIMEOUT if self._loop.is_server_unresponsive() else self.settings.broker_timeout + 10
            if time.monotonic() - started_at > timeout:
                log.warning(
                    "not waiting for the relay, which has not stopped after %g s; the broker, the database or this"
                    " machine may be slow or unavailable. No event is lost, but events in flight may be sent again",
                    timeout,
                )
                return
            thread.join(0.05)
