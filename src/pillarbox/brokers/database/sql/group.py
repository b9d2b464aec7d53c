"""Shares a consumer's partitions among its processes, which are called *members*.

Each member has a row with a lease. When the lease expires by the database's clock, another member deletes the row and
acquires the partitions. A member's ID is never used again, so it also serves as the fencing token: every change to an
offset requires that the row still names this member.

A member uses only single statements once it has joined. If its process freezes, it therefore holds no locks.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.brokers.consuming import warn_about_deleted_history
from pillarbox.brokers.database.connection import BrokerDatabase, is_lock_conflict, query
from pillarbox.brokers.database.sql.topics import (
    GRACE_FRACTION,
    NEW_MEMBER,
    PARTITIONS,
    case_sql,
    lease_expired_sql,
    lock_partitions,
    notify_sql,
)
from pillarbox.db.dialects import POSTGRES
from pillarbox.db.expiry_watch import ExpiryWatch
from pillarbox.db.raw_sql import execute, fetch_directly, one_line
from pillarbox.errors import BrokerError
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.database")

_REBALANCE_INTERVAL: Final = 0.2  # The seconds between heartbeats while partitions are moving between members.
_JOIN_TRIES: Final = 3

# `GroupMember.read` repeats this for each partition. With parameters, PostgreSQL reuses its plan.
# Planning it would take longer than executing it.
_SELECT_MESSAGES: Final = one_line("""
    SELECT o.next_offset, p.next_offset, p.id, m.message_offset, m.message_key, m.headers, m.payload
    FROM pillarbox_broker_offset o
    JOIN pillarbox_broker_partition p ON p.id = o.partition_id
    LEFT JOIN pillarbox_broker_message m ON m.partition_id = p.id AND m.message_offset BETWEEN ? AND ?
    WHERE o.consumer = ? AND o.owner = ? AND o.partition_id = ?
""")


@dataclass(eq=False, slots=True)
class Assignment:
    """A partition that this member has acquired.

    Attributes:
        committed: The offset that is stored in the database.
        next_offset: The first offset that was not read yet.
        end_offset: The offset after the partition's last known message.
        in_flight: The offsets that were read but not acknowledged.
        resumed: True until the first message is read.
        release_by: Set while the partition is moving to another member: the monotonic time until which this member may
            finish its messages.
    """

    id: int
    topic: str
    number: int
    committed: int
    next_offset: int
    end_offset: int = 0
    in_flight: set[int] = field(default_factory=set)
    resumed: bool = True
    release_by: float | None = None


def share_of(member: str, members: Collection[str]) -> range:
    """Return the numbers of the partitions that a member should read. All members compute the same distribution.

    >>> list(share_of("b", ["c", "a", "b"]))
    [1, 4, 7, 10, 13]
    """
    return range(sorted(members).index(member), PARTITIONS, len(members))


class GroupMember:
    """One process's membership in a consumer group. The methods raise a BrokerError.

    The monitor (``waking.py``) reads the attributes from other threads.

    Attributes:
        assignments: The acquired partitions, by ID.
        at_latest: The topics whose stored messages a new consumer skips.
        peers: The IDs of the group's members, including this one, at the latest heartbeat.
        polled_at: The monotonic time at which the consumer last polled.
        woken: Set when the monitor has found work for this member.
    """

    def __init__(self, database: BrokerDatabase, consumer: str, topics: Sequence[str], lease: float) -> None:
        self.id = ""
        self.assignments: dict[int, Assignment] = {}
        self.at_latest = set[str]()
        self.peers = set[str]()
        self.polled_at = 0.0
        self._heartbeat_due_at = 0.0
        self.woken = threading.Event()
        self._changed = set[int]()  # the IDs of the partitions whose offsets have to be read

        self._database = database
        self.consumer = consumer
        self.topics = sorted(topics)
        self.lease = lease

        self.has_joined = False
        self._previous_ids: list[str] = []  # The IDs of this process whose rows may still exist.
        self.renewed_at = 0.0
        self._peer_leases = ExpiryWatch()
        self._partition_ids: dict[tuple[str, int], int] = {}

    # Called by the monitor, from any thread

    def mark_changed(self, partition_ids: Collection[int]) -> None:
        own = [partition_id for partition_id in partition_ids if partition_id in self.assignments]
        if own:
            self._changed.update(own)
            self.woken.set()

    def mark_published(self, places: Collection[tuple[str, int]]) -> None:
        """Like `mark_changed`, for pairs of a topic and a partition number."""
        assignments = self.assignments.copy().values()
        self.mark_changed([part.id for part in assignments if (part.topic, part.number) in places])

    def request_heartbeat(self) -> None:
        self._heartbeat_due_at = 0.0
        self.woken.set()

    def record_renewal(self, member_id: str, renewed_at: float) -> None:
        if member_id == self.id:
            self.renewed_at = max(self.renewed_at, renewed_at)

    # Called by the consumer's polling thread

    @property
    def heartbeat_due_at(self) -> float:
        """The monotonic time of the next heartbeat.

        A heartbeat is needed only if the group changes, or if the monitor has not renewed the lease.
        """
        return min(self._heartbeat_due_at, self.renewed_at + self.lease / 2)

    def readable(self) -> list[Assignment]:
        return [assignment for assignment in self.assignments.values() if assignment.release_by is None]

    def unread(self) -> list[Assignment]:
        """Return the partitions that may have messages to read."""
        return [part for part in self.readable() if part.id in self._changed or part.next_offset < part.end_offset]

    def has_valid_lease(self, margin: float = 0.0) -> bool:
        """Return False if another member may have taken over. This process measures from before its last renewal."""
        return time.monotonic() + margin < self.renewed_at + self.lease

    def reset(self) -> None:
        """Give up all partitions. The next heartbeat joins again, and continues at the committed offsets."""
        self.has_joined = False
        self._heartbeat_due_at = 0.0
        self.assignments = {}
        self._database.report_failovers()

    def heartbeat(self) -> None:
        """Join or renew the lease, remove the expired members, and release or acquire partitions."""
        self._heartbeat_due_at = time.monotonic() + _REBALANCE_INTERVAL
        if self.has_joined and time.monotonic() - self.renewed_at >= self.lease / 4:
            self.renew()
        if not self.has_joined:
            self._join()

        members = self._expire_and_list_members()
        if self.id not in members:
            self._report_lost_partitions()
            return

        self.peers = set(members)
        wanted = self._choose_partitions(members)
        self._release_unwanted(wanted)

        missing = {partition_id: wanted[partition_id] for partition_id in wanted.keys() - self.assignments.keys()}
        if self.has_joined and missing:
            try:
                self._acquire(missing)
            except BrokerError:
                self.reset()  # Otherwise this member could own a partition that it neither reads nor releases.
                raise

        if self.has_joined and wanted.keys() == self.assignments.keys():
            self._heartbeat_due_at = inf

    def renew(self) -> None:
        now = time.monotonic()
        sql = f"""
            UPDATE pillarbox_broker_member
            SET renewed_at = {self._database.dialect.now}
            WHERE consumer = ? AND member_id = ?
        """
        if self._database.execute(sql, self.consumer, self.id, periodic=True):
            self.renewed_at = now
        else:
            self._report_lost_partitions()

    def read(self, parts: Sequence[Assignment], count: int) -> list[tuple[Any, ...]]:
        """Return up to ``count`` messages of each of ``parts``, and find out where all changed partitions end.

        Give up all partitions if the database contradicts this member's offsets. After a restore or a failover that has
        lost messages, their offsets are used again. A member that trusted its memory would skip the new messages.
        """
        # Remove the IDs one by one, because the monitor may add more from another thread.
        changed = {self._changed.pop() for _ in range(len(self._changed))} & self.assignments.keys()

        selects = [_SELECT_MESSAGES] * len(parts)
        parameters: list[object] = []
        for part in parts:
            parameters += (part.next_offset, part.next_offset + count - 1, self.consumer, self.id, part.id)

        others = changed - {part.id for part in parts}
        if others:
            # This SELECT does not join the messages. For an empty range of offsets, MySQL would read all of them.
            selects.append(f"""
                SELECT o.next_offset, p.next_offset, p.id, NULL, NULL, NULL, NULL
                FROM pillarbox_broker_offset o
                JOIN pillarbox_broker_partition p ON p.id = o.partition_id
                WHERE o.consumer = ? AND o.owner = ? AND {self._database.dialect.id_in(others, "o.partition_id")}
            """)
            parameters += self.consumer, self.id

        sql = " UNION ALL ".join(selects).replace("?", self._database.dialect.placeholder)
        rows = self._database.read(lambda connection: fetch_directly(connection, sql, tuple(parameters)))
        offsets = {(partition_id, committed, end) for committed, end, partition_id, *_ in rows}
        is_consistent = len(offsets) == len(parts) + len(others)
        for partition_id, committed, end in offsets:
            assignment = self.assignments[partition_id]
            assignment.end_offset = end
            if committed != assignment.committed or assignment.next_offset > end:
                is_consistent = False

        if not is_consistent:
            # A stored offset can be beyond the end if the tables were not backed up at the same instant.
            beyond_end = [partition_id for partition_id, committed, end in offsets if committed > end]
            if beyond_end:
                first_offset = "SELECT first_offset FROM pillarbox_broker_partition p WHERE p.id = partition_id"
                self._update_own(f"next_offset = ({first_offset})", beyond_end)
            self._report_lost_partitions()

        return [
            (partition_id, offset, key, headers, payload)
            for _committed, end, partition_id, offset, key, headers, payload in rows
            if offset is not None and offset < end
        ]

    def commit(self) -> None:
        """Store the offset of each partition's first unacknowledged message."""
        offsets = {}
        for assignment in self.assignments.values():
            offset = min(assignment.in_flight, default=assignment.next_offset)
            if offset != assignment.committed:
                offsets[assignment.id] = offset

        if offsets and self._update_own(f"next_offset = {case_sql('partition_id', offsets)}", offsets):
            for partition_id, offset in offsets.items():
                self.assignments[partition_id].committed = offset

    def leave(self) -> None:
        """Delete this member's row, so that the other members do not have to wait for its lease to expire."""
        if self.has_joined:
            self.reset()
            sql = "DELETE FROM pillarbox_broker_member WHERE consumer = ? AND member_id = ?"
            self._database.execute(sql, self.consumer, self.id)

    # Joining

    def _join(self) -> None:
        self._database.report_failovers()
        for tries_left in reversed(range(_JOIN_TRIES)):
            self.id = secrets.token_hex(12)
            now = time.monotonic()
            try:
                self._database.write(self._register)
                break
            except BrokerError as error:
                if not (tries_left and is_lock_conflict(error)):
                    raise

        # One statement, because the monitor reads `renewed_at` from another thread as soon as `has_joined` is set.
        self.has_joined, self.renewed_at = True, now
        self._previous_ids = [self.id]

    def _register(self, connection: Connection) -> None:
        partition_ids = {}
        for topic in self.topics:
            for number, partition_id in self._subscribe(connection, topic):
                partition_ids[topic, number] = partition_id
        self._partition_ids = partition_ids

        for member_id in self._previous_ids:
            sql = "DELETE FROM pillarbox_broker_member WHERE consumer = ? AND member_id = ?"
            execute(connection, sql, self.consumer, member_id)

        sql = f"""
            INSERT INTO pillarbox_broker_member (consumer, member_id, topics, lease_ms, renewed_at)
            VALUES (?, ?, ?, ?, {self._database.dialect.now})
        """
        execute(connection, sql, self.consumer, self.id, json.dumps(self.topics), round(self.lease * 1000))
        if self._database.dialect is POSTGRES:
            query(connection, f"SELECT {notify_sql('ARRAY[CAST(? AS text)]')}", NEW_MEMBER)

        self._previous_ids = [*self._previous_ids[-1:], self.id]  # This commit may succeed without a response.

    def _subscribe(self, connection: Connection, topic: str) -> Sequence[tuple[int, int]]:
        """Return the topic's partition numbers and IDs. Store the offsets of a new consumer."""
        dialect = self._database.dialect
        sql = """
            SELECT p.partition_no, p.id
            FROM pillarbox_broker_partition p
            JOIN pillarbox_broker_offset o ON o.partition_id = p.id
            WHERE o.consumer = ? AND p.topic = ?
        """
        rows = query(connection, sql, self.consumer, topic)
        if len(rows) == PARTITIONS:
            return rows

        # The locks keep a pruner from deleting messages until it can see this consumer's offsets.
        locked = lock_partitions(connection, topic, range(PARTITIONS))
        rows = [(number, partition_id) for number, partition_id, _ in locked]
        in_topic = dialect.id_in(partition_id for _, partition_id in rows)
        execute(connection, f"UPDATE pillarbox_broker_partition SET awaits_consumer = false WHERE {in_topic}")

        start = "next_offset" if topic in self.at_latest else "first_offset"
        sql = f"""
            INSERT INTO pillarbox_broker_offset (consumer, partition_id, next_offset, owner)
            SELECT ?, id, {start}, ''
            FROM pillarbox_broker_partition
            WHERE {in_topic}
            {dialect.on_conflict_ignore("owner")}
        """
        execute(connection, sql, self.consumer)

        if topic not in self.at_latest:
            sql = f"SELECT SUM(first_offset) FROM pillarbox_broker_partition WHERE {in_topic}"
            [(pruned,)] = query(connection, sql)
            warn_about_deleted_history(self.consumer, topic, int(pruned))

        return rows

    # Rebalancing

    def _expire_and_list_members(self) -> dict[str, list[str]]:
        """Delete the members whose lease has expired, and return the topics of each other member."""
        is_expired = lease_expired_sql(self._database.dialect)
        sql = f"""
            SELECT member_id, topics, renewed_at, lease_ms, {is_expired}
            FROM pillarbox_broker_member
            WHERE consumer = ?
        """
        rows = self._database.query(sql, self.consumer)

        members = {}
        for member_id, topics, renewed_at, lease_ms, expired in rows:
            seconds_unchanged = self._peer_leases.seconds_unchanged(member_id, renewed_at, time.monotonic())
            grace_period = lease_ms / 1000 * GRACE_FRACTION
            if expired and member_id != self.id and seconds_unchanged >= grace_period:
                sql = f"DELETE FROM pillarbox_broker_member WHERE consumer = ? AND member_id = ? AND {is_expired}"
                self._database.execute(sql, self.consumer, member_id)
            else:
                members[member_id] = json.loads(topics)

        return members

    def _choose_partitions(self, members: dict[str, list[str]]) -> dict[int, tuple[str, int]]:
        """Return the topic and number of each partition that this member should read, by partition ID."""
        wanted = {}
        for topic in self.topics:
            readers = [member for member, topics in members.items() if topic in topics]
            for number in share_of(self.id, readers):
                partition_id = self._partition_ids[topic, number]
                wanted[partition_id] = (topic, number)
        return wanted

    def _release_unwanted(self, wanted: Collection[int]) -> None:
        """Stop reading the other members' partitions. Release each when its messages are finished, or after a lease."""
        now = time.monotonic()
        released = []
        for assignment in self.assignments.values():
            if assignment.id in wanted:
                assignment.release_by = None
                continue

            assignment.release_by = assignment.release_by or now + self.lease
            if not assignment.in_flight or now >= assignment.release_by:
                released.append(assignment.id)

        if released and self._update_own("owner = ''", released):
            for partition_id in released:
                del self.assignments[partition_id]

    def _acquire(self, partitions: dict[int, tuple[str, int]]) -> None:
        """Acquire those of the partitions whose owner is not a member."""
        in_partitions = self._database.dialect.id_in(partitions, "partition_id")
        sql = f"""
            SELECT DISTINCT owner
            FROM pillarbox_broker_offset o
            WHERE consumer = ? AND {in_partitions} AND NOT EXISTS (
                SELECT 1
                FROM pillarbox_broker_member m
                WHERE m.consumer = o.consumer AND m.member_id = o.owner
            )
        """
        for (owner,) in self._database.query(sql, self.consumer):
            sql = f"""
                UPDATE pillarbox_broker_offset
                SET owner = ?
                WHERE consumer = ? AND {in_partitions} AND owner = ?
            """
            self._database.execute(sql, self.id, self.consumer, owner)

        sql = f"""
            SELECT partition_id, next_offset, owner
            FROM pillarbox_broker_offset
            WHERE consumer = ? AND {in_partitions}
        """
        rows = self._database.query(sql, self.consumer)
        for partition_id, offset, owner in rows:
            if owner == self.id:
                topic, number = partitions[partition_id]
                self.assignments[partition_id] = Assignment(
                    partition_id, topic, number, committed=offset, next_offset=offset
                )
                self._changed.add(partition_id)

        if len(rows) < len(partitions):  # The consumer was retired just as this member joined.
            self._report_lost_partitions()

    def _update_own(self, change: str, partition_ids: Collection[int]) -> bool:
        """Update this member's offset rows. If one has changed unexpectedly, give up all and return False."""
        committed = {partition_id: self.assignments[partition_id].committed for partition_id in partition_ids}
        sql = f"""
            UPDATE pillarbox_broker_offset
            SET {change}
            WHERE consumer = ? AND owner = ? AND {self._database.dialect.id_in(committed, "partition_id")}
                AND next_offset = {case_sql("partition_id", committed)}
        """
        if self._database.execute(sql, self.consumer, self.id) == len(committed):
            return True

        self._report_lost_partitions()
        return False

    def _report_lost_partitions(self) -> None:
        _log.warning(
            "consumer %s: this process has lost its lease, or the broker's database has lost data; it will join its"
            " group again and continue at the stored offsets",
            self.consumer,
        )
        self.reset()
