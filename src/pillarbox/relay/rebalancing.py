"""This relay's share of the partitions: looking who lives, taking what is free, handing over what is too much."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from pillarbox.errors import DuplicateRelayIdError
from pillarbox.logs import get_logger
from pillarbox.relay import crash_recovery as crash_loop
from pillarbox.relay.assignment import assign, next_look, quota
from pillarbox.relay.duplicate_id import DuplicateId
from pillarbox.relay.leases import Heartbeat
from pillarbox.relay.partitions import OwnedPartitions
from pillarbox.relay.settings import RelaySettings
from pillarbox.relay.stats import RelayStats
from pillarbox.relay.store import Lease, Members, Store

log = get_logger("pillarbox.relay")

LOOK_SECONDS: Final = 1.0  # between looks at the members while at work
REST_SECONDS: Final = 60.0  # while idle, with its share complete


class Rebalancing:
    """Every method takes the monotonic time. All may raise DatabaseUnavailableError, and are then simply due again."""

    def __init__(
        self, store: Store, owned: OwnedPartitions, heartbeat: Heartbeat, settings: RelaySettings, stats: RelayStats
    ) -> None:
        self._store = store
        self._owned = owned
        self._heartbeat = heartbeat
        self._lease = settings.lease
        self._alive_since = 0.0
        self._stats = stats
        self._look_at = self._idle_look_at = 0.0
        self._relays_seen = 1
        self._duplicate_id = DuplicateId(store.relay_id, settings.lease)
        self._told_of_duplicate = False
        self.entitled = 0

    def at_work(self, now: float) -> None:
        """Look when its time has come."""
        if now >= self._look_at:
            self.look(now)

    def when_idle(self, now: float, relays: int) -> None:
        """Look when the number of living relays has changed, and now and then."""
        if relays != self._relays_seen or now >= self._idle_look_at:
            self.look(now)

    def look(self, now: float) -> None:
        """Compare what is owned with the fair share: give up what is too much, take what is free."""
        self._alive_since = self._alive_since or now
        members = self._store.members()
        me = self._store.relay_id
        self._relays_seen = max(1, len(members.relays))
        self.entitled = quota(members.relays, me, len(members.partitions))
        self._check_duplicate_id(members, now)
        if any(one.owner != me and one.partition_no in self._owned.by_number for one in members.partitions):
            self._heartbeat.renew_now()  # it finds out which are lost
        staying = [one for one in self._owned if not one.leaving]
        mine = {one.number for one in staying}
        todo = assign(members, me, mine)
        # A dead relay's leases do not all end at once: each partition has its own, renewed when it was settled last.
        owned_soon = mine.union(todo.take)
        self._look_at = now + next_look(members, owned_soon, LOOK_SECONDS)
        # An idle relay hears of new ones otherwise: with its share complete, it waits for the first lease that could
        # end.
        complete = len(owned_soon) == self.entitled and not todo.take
        self._idle_look_at = now + next_look(members, owned_soon, REST_SECONDS if complete else LOOK_SECONDS)
        for one in sorted(staying, key=lambda one: (one.busy, -one.number))[: todo.give]:
            one.leaving = True
        self.release_leaving()
        if todo.take:
            self._acquire(todo.take, now)

    def _check_duplicate_id(self, members: Members, now: float) -> None:
        """A predecessor that died is waited for, and said so once; DuplicateRelayIdError (PB-034) when it turns out to live."""
        finding = self._duplicate_id.look(members, self._owned.by_number.keys(), now)
        numbers = ", ".join(map(str, self._duplicate_id.partitions))
        if finding == "lives":
            raise DuplicateRelayIdError(
                f"Another relay named {self._store.relay_id!r} lives: it owns partitions {numbers}."
            )
        if finding == "waiting" and not self._told_of_duplicate:
            log.warning(
                "partitions %s are owned under this relay's own name %r: by one that died and is replaced when its"
                " lease ends, or by another that lives, which must not be; give each its own relay.id",
                numbers,
                self._store.relay_id,
            )
        self._told_of_duplicate = finding == "waiting"

    def _acquire(self, numbers: list[int], now: float) -> None:
        taken = self._store.acquire(numbers)
        if taken:
            log.info("takes partitions %s", ", ".join(str(one.lease.partition_no) for one in taken))
        crashes: dict[int, int] = {}
        for partition in taken:
            owned = self._owned.add(partition, now)
            owned.quiet_until = self._alive_since + crash_loop.quiet_for(owned.crashes, self._lease)
            self._stats.acquired += 1
            if owned.after_crash:
                crashes[owned.number] = owned.crashes
                log.debug("partition %d: rows up to %d may have been on their way", owned.number, owned.recovery_max_id)
        if crashes:
            self._stats.crashes_seen += len(crashes)
            text = "partitions %s: an owner died with events perhaps on their way, %d in a row at most"
            log.warning(text, ", ".join(map(str, crashes)), max(crashes.values()))
        self._owned_changed()

    def release_leaving(self) -> None:
        """Give up what is too much, once nothing of it is under way."""
        gone = [one for one in self._owned if one.leaving and not one.busy]
        if gone:
            self._store.release([one.progress(in_flight_max_id=0) for one in gone])
            log.info("hands over partitions %s", ", ".join(str(one.number) for one in gone))
            for one in gone:
                self._owned.lose(one.lease)
            self._stats.released += len(gone)
            self._owned_changed()

    def give_up_share(self) -> None:
        """Release every partition. A partition with a batch in flight is released when that batch has finished."""
        for partition in self._owned:
            partition.leaving = True
        self.entitled = 0
        self._look_at = self._idle_look_at = 0.0
        self.release_leaving()

    def release_all(self) -> None:
        """Before leaving: others take over at once. What is still under way may be sent twice."""
        rest = list(self._owned)
        self._store.release([one.progress(in_flight_max_id=None if one.busy else 0) for one in rest])
        self._stats.released += len(rest)

    def drop_revoked(self) -> None:
        """What the heartbeat found to be another relay's."""
        self.lose(self._heartbeat.take_lost())

    def lose(self, leases: Iterable[Lease]) -> None:
        """These partitions are another relay's."""
        self._drop(leases, "belong to another relay now")

    def forget(self, leases: Iterable[Lease]) -> None:
        """It is not known what was recorded of these partitions last: they are acquired anew, with their holds."""
        self._drop(leases, "are in an unknown state, and acquired anew when their leases have ended")

    def _drop(self, leases: Iterable[Lease], why: str) -> None:
        if gone := [lease.partition_no for lease in leases if self._owned.lose(lease) is not None]:
            self._stats.partitions_lost += len(gone)
            log.warning("partitions %s %s", ", ".join(map(str, sorted(gone))), why)
            self._owned_changed()
            self._look_at = self._idle_look_at = 0.0

    def _owned_changed(self) -> None:
        self._stats.partitions = len(self._owned)
        self._heartbeat.hold(self._owned.leases())
