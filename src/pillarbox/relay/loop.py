"""The relay: read, publish, settle, batch after batch.

One thread reads and settles, a second one speaks to the broker, a third renews the leases. A partition has at most one
batch under way, so that a read, which starts at the partition's watermark, finds exactly what is not sent yet, in one
snapshot: an event that committed late is seen together with, or before, every later one of its key.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from typing import Final

from pillarbox import faultpoints
from pillarbox.brokers.publishing import BrokerRegistry, Confirmed, Outcome, Publisher
from pillarbox.clock import Clock
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, DatabaseUnavailableError
from pillarbox.logs import get_logger
from pillarbox.relay import crash_recovery as crash_loop
from pillarbox.relay.batch import Batch
from pillarbox.relay.broker_guard import BrokerGuard
from pillarbox.relay.health import SLOW, Health
from pillarbox.relay.housekeeping import Housekeeping
from pillarbox.relay.journal import Journal, RelayState
from pillarbox.relay.leases import Heartbeat
from pillarbox.relay.outages import LONGEST, Outages
from pillarbox.relay.partitions import OrderingKeys, OwnedPartition, OwnedPartitions
from pillarbox.relay.reader import Reader
from pillarbox.relay.rebalancing import Rebalancing
from pillarbox.relay.relay import HURRY, Relay
from pillarbox.relay.reporter import Reporter
from pillarbox.relay.retries import Decided, Rules, decide
from pillarbox.relay.sender import Finished, Sender
from pillarbox.relay.settings import RelaySettings
from pillarbox.relay.settling import HANDED_AHEAD, Patience, Settler
from pillarbox.relay.store import Settlement, Store, TransactionLog

log = get_logger("pillarbox.relay")

_BUSY_POLL: Final = 0.05  # seconds between looks for more while a batch is under way
_RAMP: Final = 8  # after an outage the batches grow by this factor: 1, 8, 64, …
_DELAYED: Final = 1.0  # seconds without an answer from the broker
_ONE_AT_A_TIME: Final = 0.25
"""Seconds that a trickle from the log waits for the batch before it. The log wakes the relay for single events; small
batches would queue at the broker, each keeping its partitions from the next, and all would take twice as long."""


class RelayLoop(Relay):
    """Brings committed events to the broker at least once, in order for each destination and key.

    Several relays on the same tables share the partitions.

    >>> from pillarbox.brokers.memory.publisher import MemoryPublisher
    >>> from pillarbox_lab.memory_store.store import MemoryOutbox, MemoryStore
    >>> store = MemoryStore(MemoryOutbox(), relay_id="relay-1", lease=60.0)
    >>> relay = Relay(store, MemoryPublisher())
    >>> relay.run(until_empty=True)
    >>> relay.stats.sent
    0
    """

    def __init__(
        self,
        store: Store,
        publisher: Publisher,
        settings: RelaySettings | None = None,
        *,
        transaction_log: TransactionLog | None = None,
        clock: Clock | None = None,
        chance: Callable[[], float] = random.random,
        journal: Journal | None = None,
        broker_registry: BrokerRegistry | None = None,
    ) -> None:
        super().__init__(publisher, settings or RelaySettings(), clock)
        self._log = transaction_log
        self._store = store
        self._broker_registry = broker_registry
        self._chance = chance
        self._reporter = Reporter(journal, self._state, lambda: 0 in self._owned.by_number)
        self._holds_on_failure = self.settings.on_failure == "hold"
        self._rules = Rules(
            self.settings.retry, self.settings.on_failure, chance, self._pause, lambda name: self._outages.refused[name]
        )
        self._assemble()
        if transaction_log is not None:
            transaction_log.set_wake_callback(self._hear)

    def _hear(self) -> None:
        self._wake.set()
        self._sender.wake()

    def _has_begun_something(self) -> bool:
        return any(one.busy for one in list(self._owned))

    def _assemble(self) -> None:
        store, publisher = self._store, self._publisher
        self._outages = Outages()
        self._ordering_keys = OrderingKeys()
        self._owned = OwnedPartitions()
        self._guard = BrokerGuard(self._broker_registry, publisher, self.settings.probe_interval)
        self._sender = Sender(publisher, self._guard.require_checked_broker)
        self._heartbeat = Heartbeat(
            store, self.settings.lease, self._clock.monotonic, self.stats, self._for_database, self._reporter.write
        )
        self._rebalancing = Rebalancing(store, self._owned, self._heartbeat, self.settings, self.stats)
        self._housekeeping = Housekeeping(store, self._owned, self.settings, self.stats, self._log)
        self._reader = Reader(
            store,
            self._owned,
            self._ordering_keys,
            self._housekeeping.begin_anew,
            one_in_flight_per_key=publisher.capabilities.one_in_flight_per_key,
        )
        patience = Patience(self.settings.lease, self._clock.monotonic, self._await_database, lambda: self._stopping)
        self._settling = Settler(store, self.stats, patience, self._rebalancing)
        self._allowed = self.settings.batch_size("log")  # grows again after an outage
        self._unsure_since: float | None = None  # the database was lost: the leases have to be confirmed
        self._active_until = 0.0
        self._looping: set[int] = set()  # partitions of which the database says that they crash relays

    def health(self) -> Health:
        """Whether it lives, and whether it delivers now. Costs nothing and asks nobody; safe from other threads."""
        self._check_process()
        reasons = [one.reason for one in (self._anew, self._for_database, self._for_broker) if one.reason]
        if refusal := self._guard.refusal:
            reasons.append(str(refusal))
        state = self._state()
        return self._pulse.health(
            broker_reachable=self.broker_reachable and state.name not in ("broker-outage", "wrong-broker"),
            owned=len(self._owned),
            entitled=self._rebalancing.entitled,
            details={
                "held_keys": sum(len(one.holds) for one in list(self._owned)),
                "waits_for": reasons,
                "state": state.name,
            },
        )

    def _state(self) -> RelayState:
        if reason := self._for_database.reason:
            return RelayState("refused" if AccessDeniedError.code in reason else "database-outage", reason)
        if refusal := self._guard.refusal:
            return RelayState("wrong-broker", refusal.message)
        if reason := self._for_broker.reason:
            return RelayState("broker-outage", reason)
        if self._sender.unanswered_for > SLOW:
            return RelayState("broker-outage", f"the broker has not confirmed a batch for more than {SLOW:.0f} s")
        if self._pulse.is_silent(SLOW):
            return RelayState("stalled", f"it has waited for the database for more than {SLOW:.0f} s")
        return RelayState("working")

    # The loop -----------------------------------------------------------------------------------------------------

    def _run(self, until_empty: bool) -> None:
        try:
            self._guard.connected |= self._publisher_opened
            if self._patiently(lambda: self._store.register(self.settings.lease)):
                self._heartbeat.start()
                self._sender.start()
                self._work(until_empty)
        finally:
            self._leave()

    def _work(self, until_empty: bool) -> None:
        pause = self.settings.poll_min
        while not self._stopping:
            try:
                if self.step():
                    pause = self.settings.poll_min
                    self._active_until = self._clock.monotonic() + self.settings.linger
                elif self._sender.under_way:
                    # Nothing else to begin: look for more ever less often. The broker's answer ends each wait.
                    self._settle(self._sender.take(pause if self._sender.has_room else 1.0))
                    pause = min(pause * 2, _BUSY_POLL)
                elif until_empty and self._is_done():
                    return
                else:
                    self._check_patience()
                    self._rest(max(pause, self._breaker.wait_for(self._clock.monotonic())))
                    if self._clock.monotonic() > self._active_until:
                        pause = min(pause * 2, self.settings.poll_max)
            except DatabaseUnavailableError as error:
                self._database_lost(error)
            else:
                # While it is not sure of its leases, it waits for the heartbeat to reach the database.
                is_there = self._unsure_since is None and not self._heartbeat.failing
                self._pulse.moved(database=is_there)
                if is_there:
                    self._for_database.record_success()

    def _database_lost(self, error: DatabaseUnavailableError) -> None:
        pause = self._note_outage(error)
        self._unsure_since = self._clock.monotonic()
        self._heartbeat.renew_now()
        self._rest(pause)

    def _await_database(self, error: DatabaseUnavailableError, seconds: float) -> None:
        """While there is something to record, at a pace of its own."""
        self._note_outage(error)
        self._rest(seconds)

    def step(self) -> bool:
        """Settle what has finished, then begin one more batch. Returns False when there was nothing to begin."""
        self._check_process()
        settled = self._settle(self._sender.take(0))
        self._rebalancing.drop_revoked()
        if not self._sure():
            return settled
        now = self._clock.monotonic()
        if self._refuses_broker(now):
            return settled
        self._clear_suspects(now)
        idle = not settled and not self._sender.under_way and now > self._active_until
        if idle and self._owned and not self._breaker.is_open:
            found = self._housekeeping.look_for_work(now)
            self._rebalancing.when_idle(now, found.relays)
            after_loop = self._looping or any(one.crashes > 1 for one in self._owned)
            if not self._housekeeping.follow(found, now) and not after_loop:
                return False
        else:
            self._rebalancing.at_work(now)
            self._housekeeping.at_work(now)
        if self._refuses_broker(now):  # again, because it may have just acquired partitions
            return settled
        self._end_crash_loops()
        begun = self._begin_batch()
        if idle and not begun:  # there is work, and none was read: the partitions may be ours no more
            self._rebalancing.at_work(now)
        return begun or settled

    def _refuses_broker(self, now: float) -> bool:
        """Return True, and release all partitions, if the relay's broker is not the outbox's broker."""
        refusal = self._guard.check(self.stats.acquired, now)
        if refusal is None:
            return False
        if self._is_drain:
            raise refusal
        self._rebalancing.give_up_share()
        return True

    def _sure(self) -> bool:
        """May anything be handed out: are the leases ours beyond doubt?"""
        if self._unsure_since is not None:
            if not self._heartbeat.is_sure_since(self._unsure_since):
                return False
            self._unsure_since = None
        if self._heartbeat.may_hand_out:
            return True
        self._heartbeat.renew_now()
        return False

    def _is_done(self) -> bool:
        return not self._breaker.is_open and self._housekeeping.is_done(self._clock.monotonic())

    # Beginning a batch --------------------------------------------------------------------------------------------

    def _begin_batch(self) -> bool:
        now = self._clock.monotonic()
        permit = self._breaker.permit(now)
        if permit == "wait" or self._stopping or not self._sender.has_room:
            return False
        if permit == "probe" and self._sender.under_way:
            return False
        by_log = self._log is not None and self._log.is_active()
        if by_log and not self._reader.backlog and 0 < self._sender.unanswered_for < _ONE_AT_A_TIME:
            return False
        large = by_log and self._sender.is_quick  # else it would look like an outage, and hold up a stop
        limit = 1 if permit == "probe" else min(self._allowed, self.settings.batch_size("log" if large else "polling"))
        budget = self.settings.max_bytes - self._sender.bytes_under_way
        batch = self._reader.next_batch(limit, budget, now, large=large) if budget > 0 else None
        return batch is not None and self._hand_over(batch)

    def _hand_over(self, batch: Batch) -> bool:
        """From here on its events may be on their way."""
        for owned in batch.owned.values():
            owned.busy = True
        try:
            self._make_known(batch)
        except DatabaseUnavailableError:
            for owned in batch.owned.values():
                owned.busy = False
            raise
        if batch.send:
            faultpoints.reach("relay.after-claim")
            self.stats.claimed += len(batch.send)
            self._sender.submit(batch)
        else:
            self._finish(batch, decide(batch, (), self._ordering_keys, self._rules))
        return True

    def _make_known(self, batch: Batch) -> None:
        """Before ids are handed out, the database has to know it; nearly always the settlement before said so."""
        before = {number: one.in_flight_max_id for number, one in batch.owned.items()}
        try:
            self._tell_bounds(batch)
        except DatabaseUnavailableError:
            for number, in_flight_max_id in before.items():
                batch.owned[number].in_flight_max_id = in_flight_max_id
            raise

    def _tell_bounds(self, batch: Batch) -> None:
        progress = []
        for number, highest in batch.highest().items():
            owned = batch.owned[number]
            if owned.after_crash:
                if crash_loop.is_alone(owned.crashes):
                    before = all(one.key in owned.charged for one in batch.send if one.key.partition_no == number)
                    self._charge(owned, batch)
                    if before:  # it was sent, and we live: it is not to blame any more
                        continue
                    owned.sent_alone_at = self._clock.monotonic()
                owned.in_flight_max_id = max(highest, owned.low_watermark, 1)
                progress.append(owned.progress())
            elif max(highest, 1) > owned.in_flight_max_id:
                owned.in_flight_max_id = highest + HANDED_AHEAD
                progress.append(owned.progress())
        if progress:
            lost = self._store.settle(Settlement(progress)).lost
            for lease in lost:
                batch.drop(lease.partition_no)
            self._rebalancing.lose(lost)

    def _charge(self, owned: OwnedPartition, batch: Batch) -> None:
        for delivery in batch.send:
            claims = owned.charged.get(delivery.key)
            if claims is None:
                claims = owned.charged[delivery.key] = self._store.increment_claims(
                    owned.lease, delivery.key, batch.is_drain
                )
            if crash_loop.is_given_up(claims, owned.crashes):
                batch.give_up(
                    delivery, self._ordering_keys.of(delivery), crash_loop.reason(), hold=self._holds_on_failure
                )

    def _clear_suspects(self, now: float) -> None:
        """The database is to know when an event that is under way would not be to blame for our death any more."""
        for one in self._owned:
            if one.sent_alone_at is None or not crash_loop.is_cleared(now - one.sent_alone_at, self.settings.lease):
                continue
            one.sent_alone_at = None
            if one.busy and one.in_flight_max_id:
                one.in_flight_max_id = 0
                self._store.settle(Settlement([one.progress()]))

    def _end_crash_loops(self) -> None:
        """Operators are to see that one is over, also when no later settlement of its partition says so."""
        for one in self._owned:
            if one.crashes > 1:
                self._looping.add(one.number)
            elif one.number in self._looping and not one.busy:
                self._store.settle(Settlement([one.progress()]))
                self._looping.remove(one.number)

    # Ending a batch -----------------------------------------------------------------------------------------------

    def _settle(self, finished: Sequence[Finished]) -> bool:
        self._note_delay()
        for at, (batch, outcomes) in enumerate(finished):
            faultpoints.reach("relay.after-confirm")
            decided = decide(batch, outcomes, self._ordering_keys, self._rules)
            self._heed(decided, batch, outcomes)
            self._note_delay()
            self._reporter.note(batch, decided)
            try:
                self._finish(batch, decided)
            except DatabaseUnavailableError:
                for later in finished[at + 1 :]:
                    self._settling.abandon(later.batch, len(later.batch.send))
                raise
            faultpoints.reach("relay.after-settle")
        return bool(finished)

    def _note_delay(self) -> None:
        """Events from the log wait in memory, and an operator may delete their rows in the meantime."""
        if self._log is not None and (self._breaker.is_open or self._sender.unanswered_for > _DELAYED):
            self._log.note_delay()

    def _finish(self, batch: Batch, decided: Decided) -> None:
        self._settling.settle(batch, decided)
        self._rebalancing.release_leaving()

    def _heed(self, decided: Decided, batch: Batch, outcomes: Sequence[Outcome]) -> None:
        """Open or close the breaker by what the broker said; remember which destinations are in trouble."""
        now = self._clock.monotonic()
        if decided.outage is not None:
            self._allowed = 1
            if self._breaker.trouble(now):
                self.stats.outages += 1
            self._for_broker.record_failure(decided.outage, 0.0)
        elif decided.answered or decided.outages:
            self._allowed = min(self.settings.batch_size("log"), self._allowed * _RAMP)
            self._breaker.success()
            self._for_broker.record_success()
        self.stats.unknown += decided.unknown
        self.stats.skipped += decided.skipped
        self._outages.refused.update(decided.refused)
        if self._outages:
            sent = (d.message for d, outcome in zip(batch.send, outcomes, strict=True) if type(outcome) is Confirmed)
            for place in self._outages.took(sent, now):
                log.info("destination %r is back", place)
                for owned in self._owned:
                    owned.holds.hurry(LONGEST, now)
        for place, reason in decided.outages.items():
            if self._outages.trouble(place, now):
                self.stats.outages += 1
                log.warning("destination %r is in trouble, its events wait: %s", place, reason)
        if decided.outages:
            self._outages.keys = sum(len(one.holds) for one in self._owned)

    def _pause(self, destination: str) -> float:
        return self._outages.pause(destination, self._clock.monotonic(), self._chance())

    # Leaving ------------------------------------------------------------------------------------------------------

    def _leave(self) -> None:
        """Finish what is under way, then let others have the partitions at once."""
        began, most = time.monotonic(), self.settings.broker_deadline + 1.0
        try:
            # A broker that is known to be away gives no answer worth waiting for.
            while self._sender.under_way and time.monotonic() < began + (most if self.broker_reachable else HURRY / 2):
                self._settle(self._sender.take(min(HURRY / 2, self.settings.broker_deadline)))
                self._pulse.moved(database=not self._for_database.reason)
            self._sender.begin_no_more()
            self._heartbeat.stop()  # a renewal after the end would register this relay again: a ghost that has a share
            self._rebalancing.release_all()
            self._store.deregister()
        except DatabaseUnavailableError as error:
            if self._owned:
                log.warning("the partitions could not be released, others wait for their leases: %s", error)
        except BrokerUnavailableError as error:
            log.warning("the last events under way are not known to have arrived: %s", error)
        finally:
            self._heartbeat.stop()
            self._sender.stop(2.0)
            self._publisher.close()
            self._store.close()
