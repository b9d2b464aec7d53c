"""The relay loop: claim partitions, read a batch, publish it, and settle it (record the outcomes).

The main thread claims, reads and settles. The sender thread publishes, and the heartbeat thread renews the leases.
A watcher thread wakes the main thread when there are new events.

Each partition has at most one batch in flight. Its low watermark is the row ID up to which all its events are settled.
A read starts at the low watermark and uses one snapshot, so it skips no committed event that is still unsent. Therefore
an event that commits late is read no later than the following events of its key, which preserves their order.

Events that cannot be published now are parked (moved to `pillarbox_parked`). A hold makes the later events with the
same key wait for a parked event. A probe is the publish of a single event, which tests whether an outage has ended.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import compress
from typing import Final

from pillarbox.brokers.publishing import BrokerRegistry, Confirmed, Outcome, Publisher, Unknown, is_interrupted
from pillarbox.core.relay.batch import Batch
from pillarbox.core.relay.broker_guard import BrokerGuard
from pillarbox.core.relay.crash_recovery import CrashRecovery
from pillarbox.core.relay.election import Election
from pillarbox.core.relay.failure_history import ConnectionHistory, FailureHistory
from pillarbox.core.relay.health import NOT_READY_AFTER
from pillarbox.core.relay.housekeeping import Housekeeping
from pillarbox.core.relay.journal import JournalBuffer, RelayState
from pillarbox.core.relay.leases import Heartbeat, Rebalancer
from pillarbox.core.relay.outages import MAX_PROBE_DELAY, DestinationOutages, recovery_seconds
from pillarbox.core.relay.pacing import Pacing
from pillarbox.core.relay.partitions import OwnedPartitions
from pillarbox.core.relay.reader import BatchReader
from pillarbox.core.relay.retries import Decision, FailureRules, decide
from pillarbox.core.relay.run_state import FAST_STOP_TIMEOUT, RunState
from pillarbox.core.relay.sender import PublishedBatch, Sender
from pillarbox.core.relay.settling import Settler
from pillarbox.core.relay.store import CrashDetector, Store, Watcher
from pillarbox.errors import (
    AccessDeniedError,
    BrokerError,
    BrokerUnavailableError,
    DatabaseError,
    DatabaseUnavailableError,
)
from pillarbox.support import faultpoints
from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.process.cpu_budget import UNLIMITED, CpuBudget
from pillarbox.support.process.health import Health
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")

_MAX_BUSY_POLL_INTERVAL: Final = 0.05
"""The longest pause, in seconds, between polls while a batch is in flight."""

_HAND_OFF_SECONDS: Final = 0.01
"""After a wake-up, how long the main thread waits for the broker before it runs its periodic tasks and reads again."""

_SETTLE_TIMEOUT_LEASES: Final = 4
"""For how many lease durations the relay tries to record a batch's outcomes. This outlasts a database restart."""


class RelayLoop:
    """One run of a relay, from connecting until it stops, fails or steps down. `Relay` documents the arguments."""

    def __init__(
        self,
        store: Store,
        publisher: Publisher,
        settings: RelaySettings,
        run_state: RunState,
        *,
        journal: JournalBuffer,
        broker_registry: BrokerRegistry | None,
        create_watcher: Callable[[Callable[[bool], None]], Watcher] | None,
        crash_detector: CrashDetector | None,
        election: Election | None = None,
        budget: CpuBudget = UNLIMITED,
    ) -> None:
        self._election = election
        self._budget = budget
        self._sent_before = run_state.stats.sent
        self._is_standby = self.is_stepping_down = False
        self._store = store
        self._publisher = publisher
        self._settings = settings
        self._run_state = run_state
        self._journal = journal
        self._crash_detector = crash_detector
        self._stats = stats = run_state.stats
        self._monotonic = monotonic = run_state.clock.monotonic
        self._liveness = run_state.liveness
        self._database_outage = run_state.database_outage
        self._broker_outage = run_state.broker_outage
        self._outages = DestinationOutages()
        self._failure_history = FailureHistory()
        self._connection_history = ConnectionHistory()
        self._partitions = partitions = OwnedPartitions()
        self._failure_rules = FailureRules(
            settings.retry,
            settings.on_failure,
            rng=random.random,
            probe_delay=lambda scope: self._outages.probe_delay(scope, monotonic(), random.random()),
            count_rejections=lambda destination: self._outages.rejections[destination],
            is_down=self._failure_history.is_down,
            failed_first=self._failure_history.failed_first,
            count_held_keys=partitions.count_held_keys,
        )
        self._guard = BrokerGuard(broker_registry, publisher, settings.probe_interval)
        self._sender = Sender(publisher, self._guard.require_checked_broker, budget)
        self._heartbeat = Heartbeat(store, settings.lease, monotonic, stats, self._database_outage, self._on_tick)
        self._rebalancer = Rebalancer(store, partitions, self._heartbeat, settings, stats)
        self._recovery = CrashRecovery(store, partitions, settings, monotonic)
        self._housekeeping = Housekeeping(store, partitions, settings, stats)
        self._reader = BatchReader(
            store,
            partitions,
            self._housekeeping.reset_watermarks,
            one_in_flight_per_key=publisher.capabilities.one_in_flight_per_key,
        )
        self._settler = Settler(
            store,
            stats,
            self._rebalancer,
            timeout=settings.lease * _SETTLE_TIMEOUT_LEASES,
            monotonic=monotonic,
            wait_after_error=self._wait_before_settling_again,
            is_stopping=lambda: run_state.stopping,
        )
        # The time of the last database error. None once the leases have been renewed after that error.
        self._renewal_needed_since: float | None = None
        self._pacing = Pacing(settings)
        self._is_caught_up = False
        self._watcher = create_watcher(self._on_new_event) if create_watcher else None

    # The loop

    def run(self) -> None:
        """Connect, publish until the relay stops or fails, and then release the partitions and connections."""
        try:
            if self._election is None or self._wait_until_elected(self._election):
                self._run_active()
        finally:
            if self._election is not None:
                self._election.leave()

    def _run_active(self) -> None:
        self._open_publisher()
        try:
            if self._register():
                self._heartbeat.start()
                if self._crash_detector is not None:
                    self._crash_detector.start(self._on_relays_changed, self._heartbeat.renew_now)
                self._sender.start()
                self._pacing.record_start(self._monotonic())
                self._loop_until_stopped()
        finally:
            self._shut_down()

    def _loop_until_stopped(self) -> None:
        while not self._run_state.stopping and not self.is_stepping_down:
            try:
                self._budget.pause()
                started_at = self._monotonic()
                with self._budget.charging():
                    has_worked = self._step()
                if has_worked:
                    self._pacing.record_work(started_at)
                    if self._is_caught_up:  # A read would probably find nothing. A new event ends this pause.
                        self._is_caught_up = False
                        self._run_state.sleep(self._prepare_pause())
                elif self._sender.in_flight:
                    # The broker's answer ends this wait early.
                    timeout = min(self._prepare_pause(), _MAX_BUSY_POLL_INTERVAL) if self._sender.has_room else 1.0
                    with self._budget.charging():
                        self._settle(self._sender.take_published(timeout))
                elif self._run_state.until_empty and self._is_outbox_empty():
                    return
                else:
                    self._check_broker_timeout()
                    pause = self._prepare_pause()
                    self._run_state.sleep(max(pause, self._broker_outage.seconds_until_probe(self._monotonic())))
            except DatabaseError as error:
                self._wait_after_database_error(error)
            else:
                # A step that only waits for a lease renewal runs no query, so it does not prove that the database
                # is reachable. The heartbeat's state does.
                reachable = self._renewal_needed_since is None and not self._heartbeat.failing
                self._liveness.record_iteration(database_reachable=reachable)
                if reachable:
                    self._database_outage.record_success()

    def _step(self) -> bool:
        """Settle the batches that the broker has answered, then start a new batch. Return False if neither happened."""
        self._run_state.check_not_forked()
        settled = self._settle(self._sender.take_published(0))
        self._rebalancer.drop_lost(self._heartbeat.take_lost())
        if not self._leases_are_valid():
            return settled
        now = self._monotonic()
        if self._release_if_wrong_broker(now):
            return settled
        # A suspect is an event that is published alone to find the cause of crashes. If the relay has survived it for
        # long enough, a later crash must not be attributed to that event.
        self._recovery.clear_suspects(now)

        is_routine = not settled and not self._rebalancer.is_requested
        if is_routine and self._pacing.should_read_first(now) and self._can_publish():
            return self._publish_new_events()
        self._pacing.record_claim(now)
        idle = is_routine and not self._sender.in_flight and self._pacing.is_idle(now)
        # Claiming may acquire partitions, after which the broker has to be checked again.
        if not self._claim(now, idle=idle) or self._release_if_wrong_broker(now):
            return settled
        self._recovery.record_ended_crash_loops()

        batch = self._read()
        if batch is None:
            if idle:  # _claim() expected events but none were read, so another relay may have taken the partitions.
                self._rebalancer.rebalance_if_due(now)
            return settled
        self._publish(batch)
        return True

    def _publish_new_events(self) -> bool:
        """Read and publish after a wake-up, with no other statement first. Return False if there are no events."""
        batch = self._read()
        if batch is None:
            return False
        self._publish(batch)
        if self._sender.in_flight and not self._reader.has_backlog:
            # Only one thread can run Python code at a time. Let the sender's thread run before the next step.
            self._prepare_pause()  # The next event ends the wait.
            is_alone = self._sender.in_flight == 1  # Otherwise the read has skipped the partitions of the other batch.
            self._is_caught_up = self._settle(self._sender.take_published(_HAND_OFF_SECONDS)) and is_alone
        return True

    def _is_outbox_empty(self) -> bool:
        return not self._broker_outage.is_active and self._housekeeping.is_outbox_empty(self._monotonic())

    # Step 1: claim

    def _claim(self, now: float, *, idle: bool) -> bool:
        """Rebalance the partitions and run periodic tasks. Return False if the relay is idle and finds no work."""
        if idle and self._partitions and not self._broker_outage.is_active:
            pending = self._housekeeping.poll(now)
            self._rebalancer.rebalance_while_idle(now, pending)
            return self._housekeeping.prepare_pending_work(pending, now) or self._recovery.has_crash_loop()
        self._rebalancer.rebalance_if_due(now)
        self._housekeeping.run_due_tasks(now)
        return True

    def _on_relays_changed(self) -> None:
        self._rebalancer.request()
        self._end_pause()

    def _leases_are_valid(self) -> bool:
        """Return True if the latest renewal of the leases is recent and happened after the last database error."""
        if self._renewal_needed_since is not None:
            if not self._heartbeat.has_renewed_since(self._renewal_needed_since):
                return False
            self._renewal_needed_since = None
        if self._heartbeat.leases_are_fresh:
            return True
        self._heartbeat.renew_now()
        return False

    def _release_if_wrong_broker(self, now: float) -> bool:
        """Release all partitions and return True if the relay's broker is not the one recorded for the outbox."""
        refusal = self._guard.check(self._stats.acquired, now)
        if refusal is None:
            return False
        if self._run_state.until_empty:
            raise refusal
        self._rebalancer.release_all_gracefully()
        return True

    # Step 2: read

    def _read(self) -> Batch | None:
        """Read the next batch. Return None if there are no events, or if no batch may start now."""
        now, sender, outage = self._monotonic(), self._sender, self._broker_outage
        if self._run_state.stopping or not sender.has_room or not outage.allows_batch(now, sender.in_flight):
            return None
        batch_size, max_bytes = self._settings.batch_size, self._settings.max_bytes - sender.bytes_in_flight
        if max_bytes <= 0:
            return None
        limit, isolated = outage.limit_batch_size(batch_size), outage.is_isolating(now)
        batch = self._reader.next_batch(limit, max_bytes, now, isolated=isolated)
        if batch is not None:
            batch = self._reader.extend_if_all_held(batch, limit, batch_size, max_bytes)
            batch.is_isolated = isolated
        return batch

    # Step 3: publish

    def _publish(self, batch: Batch) -> None:
        """Record the batch as in flight and pass it to the sender thread."""
        batch.set_busy(True)
        try:
            lost_leases = self._recovery.record_in_flight(batch)
        except DatabaseError:
            batch.set_busy(False)
            raise
        self._rebalancer.drop_lost(lost_leases)
        if batch.deliveries:
            faultpoints.reach("relay.after-claim")
            self._stats.claimed += len(batch.deliveries)
            self._sender.submit(batch)
        else:  # There is nothing to publish, but the batch may have rows to park.
            self._settler.settle(batch, decide(batch, (), self._failure_rules))

    # Step 4: settle

    def _settle(self, published: Sequence[PublishedBatch]) -> bool:
        """Record the outcomes of these batches. Return True if there were any."""
        for index, (batch, reported) in enumerate(published):
            faultpoints.reach("relay.after-confirm")
            decision = self._decide(batch, reported)
            self._stats.unknown += decision.unknown
            self._stats.skipped += decision.skipped
            self._journal.add(batch, decision)
            try:
                self._settler.settle(batch, decision)
            except DatabaseError:
                for unsettled in published[index + 1 :]:
                    self._settler.abandon(unsettled.batch, len(unsettled.batch.deliveries))
                raise
            faultpoints.reach("relay.after-settle")
        return bool(published)

    def _decide(self, batch: Batch, outcomes: Sequence[Outcome]) -> Decision:
        """Decide what to record for a batch, and update the outages of the broker and the destinations."""
        now, failed_alone = self._monotonic(), False
        self._connection_history.record(batch, outcomes, now)
        match outcomes:
            case [Unknown() as outcome] if batch.is_isolated and is_interrupted(outcome):
                outcomes, failed_alone = [replace(outcome, scope="destination")], True
                self._broker_outage.record_interruption(now)
        may_count = not (failed_alone and self._connection_history.is_unreliable(now))
        outcomes = self._failure_history.attribute(batch.deliveries, outcomes, now, may_count=may_count)
        decision = decide(batch, outcomes, self._failure_rules)
        # Until the event is known to be the cause, its failure neither starts nor ends an outage of the broker.
        if not (failed_alone and decision.destination_outages):
            self._broker_outage.record_batch(decision, now)
        if decision.broker_outage and (interrupted := [*compress(batch.deliveries, map(is_interrupted, outcomes))]):
            self._broker_outage.record_interruption(now)
            self._reader.repeat(batch, interrupted)
        self._update_destination_outages(decision, batch, outcomes)
        return decision

    def _update_destination_outages(self, decision: Decision, batch: Batch, outcomes: Sequence[Outcome]) -> None:
        now = self._monotonic()
        self._outages.rejections.update(decision.rejections)
        if self._outages:
            results = zip(batch.deliveries, outcomes, strict=True)
            confirmed = (delivery.message for delivery, outcome in results if type(outcome) is Confirmed)
            ended = self._outages.record_confirmed(confirmed)
            for scope in ended:
                log.info("destination %r is available again", str(scope))
            for destination in {scope.destination for scope in ended}:
                seconds = recovery_seconds(self._partitions.count_held_keys(destination))
                self._partitions.retry_within(seconds, destination, now)
        for scope, reason in decision.destination_outages.items():
            if self._outages.record_failure(scope, now):
                self._stats.outages += 1
                log.warning("destination %r is unavailable, so its events wait in the outbox: %s", str(scope), reason)
        for destination in self._outages.take_recovered(now):
            self._partitions.retry_within(MAX_PROBE_DELAY, destination, now)
        if decision.destination_outages:
            self._outages.held_keys = self._partitions.count_holds()

    # Starting, stopping and waiting for a server

    def _wait_until_elected(self, election: Election) -> bool:
        """Keep an embedded relay on standby. Return False if it was stopped first."""
        while not self._run_state.stopping:
            try:
                delay = election.stand_by()
            except DatabaseError as error:
                delay = self._record_database_error(error)
            else:
                if delay is None:
                    self._is_standby = False
                    return True
                if not self._is_standby:
                    log.info("the relay is on standby, because another relay is active")
                self._is_standby = True
                self._liveness.record_iteration()
                self._database_outage.record_success()
            # Calls of `Relay.wake` must not speed up the checks, because crashes are detected by counting them.
            resume_at = time.monotonic() + delay
            while not self._run_state.stopping and (remaining := resume_at - time.monotonic()) > 0:
                self._run_state.sleep(remaining)
        return False

    def _on_tick(self, is_final: bool) -> None:
        self._journal.flush(is_final)
        has_published = self._stats.sent > self._sent_before
        if not is_final and self._election and self._election.should_step_down(has_published=has_published):
            self.is_stepping_down = True
            self._end_pause()

    def _open_publisher(self) -> None:
        try:
            self._publisher.open()
        except BrokerError as error:
            if self._run_state.until_empty and isinstance(error, AccessDeniedError):
                raise
            # Start anyway and let the circuit breaker probe the broker. Exiting would cause a restart loop.
            self._broker_outage.record_failure(error, self._monotonic())
        else:
            self._guard.connected = True

    def _register(self) -> bool:
        """Register the relay, retrying while the database is unavailable. Return False if it was stopped first."""
        while not self._run_state.stopping:
            try:
                self._store.register(self._settings.lease)
            except DatabaseError as error:
                self._run_state.sleep(self._record_database_error(error))
            else:
                self._liveness.record_iteration()
                return True
        return False

    def _shut_down(self) -> None:
        """Settle the batches in flight, then release the partitions so that other relays can take over immediately."""
        started_at, broker_timeout = time.monotonic(), self._settings.broker_timeout
        if self._watcher is not None:
            self._watcher.stop()
        try:
            while self._sender.in_flight:
                timeout = FAST_STOP_TIMEOUT / 2 if self._broker_outage.is_active else broker_timeout + 1.0
                if time.monotonic() >= started_at + timeout:
                    break
                self._settle(self._sender.take_published(min(FAST_STOP_TIMEOUT / 2, broker_timeout)))
                self._liveness.record_iteration(database_reachable=not self._database_outage.reason)
            self._sender.cancel_queued()
            self._heartbeat.stop()  # A later renewal would register the relay again and reserve partitions for it.
            self._rebalancer.release_all()
            self._store.deregister()
        except DatabaseError as error:
            if self._partitions:
                log.warning("could not release the partitions; other relays wait for the leases to expire: %s", error)
        except BrokerError as error:
            log.warning("the broker did not confirm the last events in flight: %s", error)
        finally:
            self._heartbeat.stop()
            if self._crash_detector is not None:
                self._crash_detector.stop()
            self._sender.stop(2.0)
            self._publisher.close()
            self._store.close()

    def _check_broker_timeout(self) -> None:
        duration = self._broker_outage.duration(self._monotonic())
        timeout = self._run_state.broker_timeout
        if timeout is not None and duration >= timeout:
            raise BrokerUnavailableError(
                f"The broker has been unreachable for {duration:.0f} s. The remaining events stay in the outbox, and"
                " the outage does not count towards their retry limit.",
                fix="Check that the broker is running and that its URL is correct, then run the command again.",
            )

    def _record_database_error(self, error: DatabaseError) -> float:
        """Log and count the error, and return the number of seconds to wait before the next attempt.

        With ``until_empty``, raise the error instead if only an operator can resolve it.
        """
        if self._run_state.until_empty and not isinstance(error, DatabaseUnavailableError):
            raise error
        self._stats.database_errors += 1
        self._liveness.record_iteration(database_reachable=False)
        return self._database_outage.record_failure(error, self._settings.probe_interval)

    def _wait_after_database_error(self, error: DatabaseError) -> None:
        delay = self._record_database_error(error)
        self._renewal_needed_since = self._monotonic()
        self._heartbeat.renew_now()
        self._run_state.sleep(delay)

    def _wait_before_settling_again(self, error: DatabaseError, delay: float) -> None:
        self._record_database_error(error)
        self._run_state.sleep(delay)

    # Waiting for events

    def _can_publish(self) -> bool:
        """Return True if the relay could publish a new event now."""
        return bool(self._partitions) and not self._broker_outage.is_active

    def _prepare_pause(self) -> float:
        """Ask the watcher to end the pause if an event arrives. Return the length of the pause in seconds."""
        relay_count = self._rebalancer.relay_count
        if self._watcher is not None:
            if self._can_publish() and not self._run_state.until_empty:
                self._watcher.request_wakeup(relay_count)
            else:
                self._watcher.cancel_wakeup()
        return self._pacing.pause(self._monotonic(), relay_count)

    def _on_new_event(self, before_commit: bool) -> None:
        self._pacing.record_wakeup(self._monotonic(), before_commit=before_commit)
        self._end_pause()

    def _end_pause(self) -> None:
        """Make the main thread look for work now. Safe to call from any thread."""
        self._run_state.wake()
        self._sender.wake()

    # Health. Any thread may call these methods.

    def health(self, restart_reason: str) -> Health:
        """Report the liveness and readiness. ``restart_reason`` is the error if the relay is waiting to restart."""
        reasons = (restart_reason, self._database_outage.reason, self._broker_outage.reason, self._guard.refusal)
        state = self.state()
        return self._liveness.health(
            broker_reachable=not self._broker_outage.is_active and state.name not in ("broker-outage", "wrong-broker"),
            owned=len(self._partitions),
            fair_share=self._rebalancer.fair_share,
            details={
                "held_keys": self._partitions.count_holds(),
                "waits_for": [str(reason) for reason in reasons if reason],
                "state": state.name,
            },
        )

    def state(self) -> RelayState:
        if reason := self._database_outage.reason:
            cause = self._database_outage.cause
            return RelayState("refused" if cause == "access-denied" else "database-outage", reason, cause)
        if refusal := self._guard.refusal:
            return RelayState("wrong-broker", refusal.message)
        if reason := self._broker_outage.reason:
            return RelayState("broker-outage", reason, self._broker_outage.cause)
        if self._sender.unanswered_seconds > NOT_READY_AFTER:
            reason = f"the broker has not confirmed a batch for more than {NOT_READY_AFTER:.0f} s"
            return RelayState("broker-outage", reason)
        if self._liveness.is_stalled(NOT_READY_AFTER):
            return RelayState("stalled", f"the relay has waited for the database for more than {NOT_READY_AFTER:.0f} s")
        return RelayState("standby" if self._is_standby else "working")

    def is_leader(self) -> bool:
        """Return True if this relay owns partition 0. Its owner runs the tasks that only one relay should run."""
        return 0 in self._partitions.by_number

    def is_server_unresponsive(self) -> bool:
        """Return True if the broker or the database is unavailable or slow, so that stopping would take long."""
        has_unsettled_batches = any(partition.busy for partition in list(self._partitions))
        is_stalled = self._liveness.is_stalled(NOT_READY_AFTER if has_unsettled_batches else FAST_STOP_TIMEOUT)
        return self._broker_outage.is_active or bool(self._database_outage.reason) or is_stalled
