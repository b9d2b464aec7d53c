"""The end of a batch: one settlement, written as soon as the database lets us, and what follows for its partitions."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from pillarbox.errors import DatabaseUnavailableError
from pillarbox.events.message import Message
from pillarbox.logs import get_logger
from pillarbox.relay.batch import Batch, ids_of
from pillarbox.relay.log_limit import LogLimit
from pillarbox.relay.rebalancing import Rebalancing
from pillarbox.relay.retries import Decided
from pillarbox.relay.stats import RelayStats
from pillarbox.relay.store import Lease, Parked, Progress, Sent, SentParked, Settlement, SettleResult, Store

log = get_logger("pillarbox.relay")

HANDED_AHEAD = 50_000
"""Row ids by which ``in_flight_max_id`` runs ahead, so that it can ride on the settlement before."""

_LEVELS: Final = {"HELD": logging.DEBUG, "RETRY": logging.INFO, "DEAD": logging.ERROR}
_PAUSE = 0.2  # seconds between attempts to record outcomes while the database is away


class Patience(NamedTuple):
    """How long a settlement is tried: seconds of the lease, the clock, how to wait out an error, and whether the end is
    near."""

    lease: float
    monotonic: Callable[[], float]
    rest: Callable[[DatabaseUnavailableError, float], None]
    stopping: Callable[[], bool]


class Settler:
    """Writes outcomes; ``rebalancing`` hears of partitions that another relay has, or that must be forgotten."""

    def __init__(self, store: Store, stats: RelayStats, patience: Patience, rebalancing: Rebalancing) -> None:
        self._store = store
        self._stats = stats
        self._patience = patience
        self._rebalancing = rebalancing
        self._repeats = LogLimit()

    def settle(self, batch: Batch, decided: Decided) -> None:
        """Record the batch. DatabaseUnavailableError when it could not be: its events will go out again."""
        parked = [*batch.parked, *decided.parked]
        holds = {**{hold.ordering_key: hold for hold in batch.holds}, **decided.holds}
        settlement = Settlement(
            self._progress(batch, decided),
            sent=decided.sent,
            parked=() if batch.is_drain else parked,
            sent_parked=decided.sent_parked,
            parked_again=parked if batch.is_drain else (),
            holds=list(holds.values()),
            freed=decided.freed,
        )
        try:
            settled = self._record(settlement)
        except DatabaseUnavailableError:
            self.abandon(batch, len(decided.sent) + len(decided.sent_parked) + len(parked))
            raise
        self._apply(batch, decided, settlement, settled)

    def abandon(self, batch: Batch, outcomes: int) -> None:
        """Its outcomes may be recorded or not: holds that we do not know of may be. So its partitions have to be
        acquired anew, once their leases end."""
        self._stats.unrecorded += outcomes
        for one in batch.owned.values():
            one.busy = False
        self._rebalancing.forget([one.lease for one in batch.owned.values()])

    def _record(self, settlement: Settlement) -> SettleResult:
        lease, monotonic, rest, stopping = self._patience
        until = monotonic() + lease
        while True:
            try:
                return self._store.settle(settlement)
            except DatabaseUnavailableError as error:
                if monotonic() >= until or stopping():
                    self._stats.database_errors += 1
                    log.error("outcomes are not recorded, their events will be sent again: %s", error)
                    raise
                rest(error, _PAUSE)

    def _progress(self, batch: Batch, decided: Decided) -> list[Progress]:
        """The new state of each partition: where to read from, and up to where ids may be handed out next."""
        parked = [*batch.parked, *decided.parked]
        leaving = ids_of([*decided.sent, *parked] if parked else decided.sent)
        gone = {number: max(rows) for number, rows in leaving.items()}
        for number, owned in batch.owned.items():
            if owned.outdated:
                owned.outdated = False
                continue
            staying, to = decided.staying.get(number), batch.read_to.get(number)
            if to is not None:
                owned.low_watermark = max(owned.low_watermark, to if staying is None else min(to, staying - 1))
            if number in gone and not batch.is_drain:
                highest = gone[number] if staying is None else min(gone[number], staying - 1)
                owned.settled_to = max(owned.settled_to, highest)
            if owned.after_crash:
                owned.in_flight_max_id = 0
            elif owned.in_flight_max_id and number in gone:
                owned.in_flight_max_id = max(owned.in_flight_max_id, gone[number] + HANDED_AHEAD)
        return [owned.progress() for owned in batch.owned.values()]

    def _apply(self, batch: Batch, decided: Decided, settlement: Settlement, settled: SettleResult) -> None:
        now = self._patience.monotonic()
        for lease in settled.lost:
            self._count_lost(lease, settlement)
        self._rebalancing.lose(settled.lost)
        lost = {lease.partition_no for lease in settled.lost}
        for one in batch.owned.values():
            one.busy = False
        for hold in settlement.holds:
            if (owned := batch.owned.get(hold.ordering_key.partition_no)) is not None:
                owned.holds.put(hold, now)
        self._apply_drain(batch, decided, settled, now)
        parked = [one for one in (*settlement.parked, *settlement.parked_again) if one.key.partition_no not in lost]
        self._count(settled, parked, batch)

    def _apply_drain(self, batch: Batch, decided: Decided, settled: SettleResult, now: float) -> None:
        freed = set(decided.freed) - set(settled.kept)
        for ordering_key in batch.draining or {}:
            owned = batch.owned[ordering_key.partition_no]
            waiting = owned.holds.get(ordering_key)
            if ordering_key in freed:
                owned.holds.drop(ordering_key)
            elif ordering_key in decided.holds or ordering_key in batch.given_up:
                continue
            elif waiting is not None and decided.outage is None:
                # Its head is through: the rest follows in batches.
                owned.holds.put(waiting.hold._replace(mode="drain", due_in=0.0), now)

    def _count(self, settled: SettleResult, parked: Sequence[Parked], batch: Batch) -> None:
        stats = self._stats
        stats.sent += settled.sent
        stats.vanished += len(settled.vanished)
        if not parked:
            return
        messages = {delivery.key: delivery.message for delivery in batch.send}
        for one in parked:
            stats.held += one.state == "HELD"
            stats.dead += one.state == "DEAD"
            stats.retried += one.state == "RETRY"
            self._tell(one, messages.get(one.key))

    def _tell(self, one: Parked, message: Message | None) -> None:
        """An exchange that is missing refuses every event for it, at every attempt: that is one thing to be said."""
        level, more = _LEVELS[one.state], ""
        if one.state == "RETRY":
            destination = one.key.destination_no if message is None else message.destination
            before = self._repeats.due((destination, one.error), self._patience.monotonic())
            level = logging.DEBUG if before is None else level
            more = f" ({before} more in the minute before)" if before else ""
        log.log(level, "%s: %s, %s%s", _named(one, message), one.state, one.error, more)

    def _count_lost(self, lease: Lease, settlement: Settlement) -> None:
        rows: list[Sent | SentParked | Parked] = [*settlement.sent, *settlement.parked]
        rows += [*settlement.sent_parked, *settlement.parked_again]
        self._stats.lost += sum(row.key.partition_no == lease.partition_no for row in rows)


def _named(one: Parked, message: Message | None) -> str:
    """What people look for: what was parked as it was read, or has no event, is known by its row alone."""
    if message is None:
        return f"event row {one.key.id}, destination {one.key.destination_no}"
    return f"event {message.event_id} (row {one.key.id}, key {message.key!r}) for {message.destination!r}"
