"""Tells each consumer of a process when it has to query, so that an idle consumer sends no statements of its own.

On PostgreSQL, a publisher's notification names the partitions that have new messages. Without notifications, the
process polls, and its own publisher names the partitions directly. In addition, one periodic *check* renews the leases
of all the process's members, and compares their state with the tables. None of these is trusted: a member that is
woken reads its offsets and its group itself.

The check needs no thread. It is run by the first consumer that polls when it is due.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from math import inf
from typing import Any, Final

from pillarbox.brokers.database.connection import BrokerDatabase, Location, locate
from pillarbox.brokers.database.sql.group import GroupMember
from pillarbox.brokers.database.sql.topics import CHANNEL_SQL, NEW_MEMBER, PARTITIONS, lease_expired_sql
from pillarbox.db.connections import listener
from pillarbox.db.connections.credentials import Database
from pillarbox.db.connections.sharing import Registry, database_key
from pillarbox.db.dialects import POSTGRES
from pillarbox.db.naming import Naming
from pillarbox.db.raw_sql import placeholders

_CHECK_INTERVAL: Final = 1.0
_CHECK_INTERVAL_ALONE: Final = 2.5  # There is no process to take over from, and a new one sends a notification.


def poll_interval(idle_seconds: float) -> float:
    """Return the seconds between two polls of a process that gets no notifications. An idle process polls less.

    >>> [poll_interval(seconds) for seconds in (0.0, 3.0, 3600.0)]
    [0.005, 0.03, 0.1]
    """
    return min(max(0.005, idle_seconds / 100), 0.1)


class GroupMonitor:
    """Watches the tables of one broker for all members in this process. Any thread may call its methods."""

    def __init__(self, database: Database, table_prefix: str) -> None:
        self._members: set[GroupMember] = set()
        self._running = threading.Lock()
        self._checked_at = -inf
        self._renewed_at = -inf
        self._polled_at = -inf
        self._active_at = time.monotonic()
        self._is_alone = False
        self._sum_of_ends = -1  # The sum of the end offsets that the latest poll has fetched.

        self._stack = ExitStack()
        self._subscription = self._stack.enter_context(
            listener.subscribe(database, Naming(table_prefix)(CHANNEL_SQL), self._on_notify)
        )

    def close(self) -> None:
        self._stack.close()

    @contextmanager
    def watching(self, member: GroupMember) -> Iterator[None]:
        self._members.add(member)
        try:
            yield
        finally:
            self._members.discard(member)

    @property
    def due_at(self) -> float:
        """The monotonic time at which `query_if_due` has work."""
        if self._running.locked():
            return inf
        return min(self._check_due_at(), self._poll_due_at())

    def record_activity(self) -> None:
        self._active_at = time.monotonic()

    def record_published(self, places: Collection[tuple[str, int]]) -> None:
        """Wake the members that read these pairs of a topic and a partition number, unless a notification will."""
        if self._subscription.channel:
            return

        for member in self._members.copy():
            member.mark_published(places)

    def query_if_due(self, database: BrokerDatabase) -> None:
        """Run the check or a poll, unless another thread is doing so. Raise a BrokerError."""
        if time.monotonic() < self.due_at or not self._running.acquire(blocking=False):
            return

        members = [member for member in self._members.copy() if member.has_joined]
        try:
            now = time.monotonic()
            self._polled_at = now

            if now >= self._check_due_at():
                renews = now >= self._renewed_at + self._renewal_interval()
                self._checked_at = now
                if renews:
                    self._renewed_at = now

                if members:
                    self._check(database, members, renews=renews)
            elif members:
                self._poll(database, members)
        except BaseException:
            self._subscription.listener.reconnect()
            for member in members:  # Each member finds out for itself whether it is affected.
                member.request_heartbeat()
            raise
        finally:
            self._running.release()

    def _poll(self, database: BrokerDatabase, members: Sequence[GroupMember]) -> None:
        """Wake the members that have new messages.

        Parsing the rows is most of a poll's cost, so the query returns none while the sum of the offsets is unchanged.
        If a restore or a rebalance happens to keep that sum, the next check finds the change.
        """
        partition_ids = frozenset[int]().union(*(member.assignments.copy() for member in members))
        if not partition_ids:
            return

        in_ranges = _id_ranges_sql(partition_ids)
        sql = f"""
            SELECT 'end', '', '', id, next_offset
            FROM pillarbox_broker_partition
            WHERE ({in_ranges}) AND ? <> (SELECT SUM(next_offset) FROM pillarbox_broker_partition WHERE {in_ranges})
        """
        rows = database.query(sql, self._sum_of_ends, periodic=True)
        if rows:
            _compare_ends(members, rows)
            self._sum_of_ends = sum(end for *_, end in rows)

    def _renewal_interval(self) -> float:
        return min((member.lease for member in self._members.copy()), default=inf) / 4

    def _check_due_at(self) -> float:
        is_alone = self._is_alone and all(len(member.peers) == 1 for member in self._members.copy())
        interval = _CHECK_INTERVAL_ALONE if is_alone and self._subscription.channel else _CHECK_INTERVAL
        return min(self._checked_at + interval, self._renewed_at + self._renewal_interval())

    def _poll_due_at(self) -> float:
        if self._subscription.channel:
            return inf
        return self._polled_at + poll_interval(self._polled_at - self._active_at)

    def _on_notify(self, payloads: Collection[str]) -> None:
        if not payloads or NEW_MEMBER in payloads:
            self._checked_at = -inf

        partition_ids = {int(payload) for payload in payloads if payload.isdecimal() and len(payload) < 20}
        for member in self._members.copy():
            member.mark_changed(partition_ids)

    def _check(self, database: BrokerDatabase, members: Sequence[GroupMember], *, renews: bool) -> None:
        """Compare the members' state with the tables. If ``renews`` is True, also renew their leases."""
        by_id = {member.id: member for member in members}
        now = time.monotonic()
        consumers = sorted({member.consumer for member in members})
        topics = sorted({topic for member in members for topic in member.topics})

        is_overdue = lease_expired_sql(database.dialect, with_grace_period=False)
        sql = f"""
            SELECT 'end', '', '', id, next_offset
            FROM pillarbox_broker_partition
            WHERE topic IN ({placeholders(topics)})
            UNION ALL
            SELECT 'offsets', '', owner, COUNT(*), SUM(next_offset)
            FROM pillarbox_broker_offset
            WHERE owner IN ({placeholders(by_id)})
            GROUP BY owner
            UNION ALL
            SELECT 'member', consumer, member_id, CASE WHEN {is_overdue} THEN 1 ELSE 0 END, 0
            FROM pillarbox_broker_member
            WHERE consumer IN ({placeholders(consumers)})
        """
        parameters = [*topics, *by_id, *consumers]

        # A lease counts from the member's latest poll, so a consumer that hangs loses it although the others run.
        polls = {
            member_id: member.polled_at for member_id, member in by_id.items() if member.polled_at > member.renewed_at
        }
        renewed_kind = ""
        if polls and renews:
            ages = " ".join(
                f"WHEN '{member_id}' THEN {min(0.0, polled_at - now):.3f}" for member_id, polled_at in polls.items()
            )
            renewed_at = database.dialect.now_plus(f"CASE member_id {ages} END")
            if database.dialect is POSTGRES:
                sql = f"""
                    WITH renewed AS (
                        UPDATE pillarbox_broker_member
                        SET renewed_at = {renewed_at}
                        WHERE consumer IN ({placeholders(consumers)}) AND member_id IN ({placeholders(polls)})
                        RETURNING member_id
                    )
                    {sql}
                    UNION ALL
                    SELECT 'renewed', '', member_id, 0, 0
                    FROM renewed
                """
                parameters = [*consumers, *polls, *parameters]
                renewed_kind = "renewed"
            else:
                renew = f"""
                    UPDATE pillarbox_broker_member
                    SET renewed_at = {renewed_at}
                    WHERE consumer IN ({placeholders(consumers)}) AND member_id IN ({placeholders(polls)})
                """
                database.execute(renew, *consumers, *polls, periodic=True)
                renewed_kind = "member"  # A row that exists after the update was updated, because no ID is reused.

        rows = database.query(sql, *parameters, periodic=True)
        groups = defaultdict[str, dict[str, bool]](dict)
        offsets = dict[str, tuple[int, int]]()
        for kind, consumer, member_id, first, second in rows:
            if kind == renewed_kind and member_id in polls:
                by_id[member_id].record_renewal(member_id, min(now, polls[member_id]))

            if kind == "member":
                groups[consumer][member_id] = bool(first)  # whether the lease is overdue
            elif kind == "offsets":
                offsets[member_id] = (int(first), int(second))  # their number and their sum

        self._is_alone = all(len(group) == 1 for group in groups.values())
        _compare_ends(members, rows)
        for member_id, member in by_id.items():
            _compare_group(member, groups[member.consumer], offsets.get(member_id, (0, 0)))


@lru_cache(maxsize=32)
def _id_ranges_sql(partition_ids: frozenset[int]) -> str:
    """Return a condition that includes these partitions. MySQL reads a range of its primary key faster than a list.

    A range also spans the partitions of a topic that other members read.

    >>> _id_ranges_sql(frozenset({1, 3, 15, 17, 100}))
    'id BETWEEN 1 AND 17 OR id BETWEEN 100 AND 100'
    """
    ranges: list[list[int]] = []
    for partition_id in sorted(partition_ids):
        if not ranges or partition_id - ranges[-1][-1] > PARTITIONS:
            ranges.append([])
        ranges[-1].append(partition_id)

    return " OR ".join(f"id BETWEEN {ids[0]:d} AND {ids[-1]:d}" for ids in ranges)


def _compare_ends(members: Sequence[GroupMember], rows: Sequence[tuple[Any, ...]]) -> None:
    ends = {int(partition_id): end for kind, _consumer, _member, partition_id, end in rows if kind == "end"}
    for member in members:
        assignments = member.assignments.copy()
        changed = [
            partition_id for partition_id, part in assignments.items() if ends.get(partition_id) != part.end_offset
        ]
        member.mark_changed(changed)


def _compare_group(member: GroupMember, is_expired: Mapping[str, bool], offsets: tuple[int, int]) -> None:
    """Wake a member if its group or its offsets differ from the tables.

    ``offsets`` is the number and the sum of the stored offsets that name the member as their owner.
    """
    if is_expired.keys() != member.peers or any(is_expired.values()):
        member.request_heartbeat()

    assignments = member.assignments.copy()
    if offsets != (len(assignments), sum(part.committed for part in assignments.values())):
        member.mark_changed(assignments)


_monitors: Final = Registry[GroupMonitor]()


def monitor_key(location: Location) -> Hashable:
    """Return the value that identifies a broker's monitor in this process."""
    database, prefix = locate(location)
    return database_key(database), prefix


def wake_members(key: Hashable, places: Collection[tuple[str, int]]) -> None:
    """Tell this process's consumers about the messages that it has published. ``key`` is from `monitor_key`."""
    monitor = _monitors.find(key)
    if monitor is not None:
        monitor.record_published(places)


@contextmanager
def monitor_member(location: Location, member: GroupMember) -> Iterator[GroupMonitor]:
    """Add a member to this process's monitor for the broker's database, until the block ends."""
    database, prefix = locate(location)
    with (
        _monitors.use(monitor_key(location), lambda: GroupMonitor(database, prefix)) as monitor,
        monitor.watching(member),
    ):
        yield monitor
