"""Each step of a member of the database broker: it changes only its own rows, and notices when it has lost a race.

The tests call one step at a time, on a clock that they advance. The consumer `audit` reads the same topic, and its
offsets must never change. SQLite is enough, because all databases run the same statements.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from typing import Any, TypeVar
from unittest.mock import patch

import pytest
from sqlalchemy import Connection

from pillarbox import install
from pillarbox.brokers.database.connection import BrokerDatabase
from pillarbox.brokers.database.sql import group
from pillarbox.brokers.database.sql.group import Assignment, GroupMember
from pillarbox.brokers.database.sql.topics import PARTITIONS, NewRecord, append, lock_partitions
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.partitions import hash_of
from tests.support.deadlines import FOREVER
from tests.support.fake_clock import FakeClock

T = TypeVar("T")

LEASE = FOREVER
KEYS = ("a", "b")


class Database(BrokerDatabase):
    """Runs a test's action once: before the next statement that contains a text, or around the next commit."""

    def __init__(self, url: str) -> None:
        super().__init__(url, timeout=60)
        self.before: dict[str, Callable[[], object]] = {}
        self.before_commit: list[Callable[[], object]] = []
        self.after_commit: list[Callable[[], object]] = []

    def query(self, sql: str, *parameters: object, periodic: bool = False) -> Sequence[tuple[Any, ...]]:
        self._run_actions(sql)
        return super().query(sql, *parameters, periodic=periodic)

    def execute(self, sql: str, *parameters: object, periodic: bool = False) -> int:
        self._run_actions(sql)
        return super().execute(sql, *parameters, periodic=periodic)

    def write(self, work: Callable[[Connection], T]) -> T:
        def work_and_act(connection: Connection) -> T:
            result = work(connection)
            if self.before_commit:
                self.before_commit.pop()()
            return result

        result = super().write(work_and_act)
        if self.after_commit:
            self.after_commit.pop()()
        return result

    def _run_actions(self, sql: str) -> None:
        for text in [text for text in self.before if text in sql]:
            self.before.pop(text)()

    def send(self, topic: str, keys: Sequence[str]) -> None:
        self.write(lambda connection: append(connection, [NewRecord(topic, key, {}, b"") for key in keys]))

    def join(self, consumer: str = "stock", topics: Sequence[str] = ("orders",)) -> GroupMember:
        member = GroupMember(self, consumer, topics, LEASE)
        member.heartbeat()
        return member

    def offsets(self, consumer: str = "stock") -> dict[int, tuple[int, str]]:
        """Return the stored offset and the owner by partition ID."""
        sql = "SELECT partition_id, next_offset, owner FROM pillarbox_broker_offset WHERE consumer = ?"
        return {partition_id: (offset, owner) for partition_id, offset, owner in self.query(sql, consumer)}

    def owners(self) -> set[str]:
        return {owner for _, owner in self.offsets().values()}

    def members(self) -> set[str]:
        return {member_id for (member_id,) in self.query("SELECT member_id FROM pillarbox_broker_member")}

    def change_offset(self, part: Assignment, change: str) -> None:
        sql = f"UPDATE pillarbox_broker_offset SET {change} WHERE consumer = 'stock' AND partition_id = ?"
        self.execute(sql, part.id)

    def expire(self, *members: GroupMember) -> None:
        for member in members:
            self.execute("UPDATE pillarbox_broker_member SET renewed_at = '2000-01-01' WHERE member_id = ?", member.id)

    def remove(self, member: GroupMember) -> None:
        self.execute("DELETE FROM pillarbox_broker_member WHERE member_id = ?", member.id)


def lose_connection() -> None:
    raise BrokerUnavailableError("The connection was lost.")


def used_partitions(member: GroupMember) -> list[Assignment]:
    """Return the partitions of `KEYS`."""
    by_number = {part.number: part for part in member.assignments.values()}
    return [by_number[hash_of(key) % PARTITIONS] for key in KEYS]


def moving_partition(member: GroupMember, peer: GroupMember) -> Assignment:
    """Return a partition that has to move to a peer that has just joined."""
    numbers = group.share_of(peer.id, [member.id, peer.id])
    return next(part for part in member.assignments.values() if part.number == numbers[3])


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    clock = FakeClock()
    monkeypatch.setattr(group, "time", clock)
    return clock


@pytest.fixture
def database(sqlite_url: str) -> Iterator[Database]:
    """A broker whose topic `orders` has five messages for each of the `KEYS`, and IDs unlike its partition numbers."""
    install(sqlite_url, ["outbox"])
    with closing(Database(f"database+{sqlite_url}")) as database:
        database.write(lambda connection: lock_partitions(connection, "earlier", [0]))
        database.send("orders", KEYS * 5)
        database.join("audit").leave()
        database.execute("UPDATE pillarbox_broker_offset SET owner = ''")
        bystanders = database.offsets("audit")

        yield database

        assert database.offsets("audit") == bystanders


# Committing


def test_each_partition_is_committed_up_to_its_first_unacknowledged_message(database: Database) -> None:
    member = database.join()
    first, second = used_partitions(member)
    first.next_offset, first.in_flight = 10, {7, 8, 9}  # This set does not iterate in ascending order.
    second.next_offset, second.in_flight = 4, {2}
    second.end_offset = 5  # The last message has not been read yet.

    def commit() -> list[int]:
        member.commit()
        return [database.offsets()[part.id][0] for part in (first, second)]

    assert commit() == [7, 2]

    first.in_flight.remove(7)
    second.in_flight.remove(2)
    assert commit() == [8, 4]
    assert sum(offset for offset, _ in database.offsets().values()) == 12
    assert member.has_joined


@pytest.mark.parametrize("changed", [0, 1], ids=["first", "last"])
@pytest.mark.parametrize("change", ["owner = 'successor'", "owner = ''", "next_offset = 1", "next_offset = 3"])
def test_a_commit_leaves_a_partition_that_has_changed_and_gives_up_all_partitions(
    database: Database, change: str, changed: int
) -> None:
    member = database.join()
    parts = used_partitions(member)
    for part in parts:
        part.next_offset = 2
    member.commit()
    for part in parts:
        part.next_offset = 5
    database.change_offset(parts[changed], change)
    before = database.offsets()

    member.commit()

    assert database.offsets()[parts[changed].id] == before[parts[changed].id]
    assert (member.has_joined, member.assignments) == (False, {})


def test_a_commit_that_has_failed_is_repeated(database: Database) -> None:
    member = database.join()
    part, _ = used_partitions(member)
    part.next_offset = 5
    database.before["UPDATE pillarbox_broker_offset"] = lose_connection
    with pytest.raises(BrokerUnavailableError):
        member.commit()

    member.commit()

    assert database.offsets()[part.id] == (5, member.id)


# Reading


def test_a_read_returns_the_next_messages_of_each_partition_and_finds_the_other_ends(database: Database) -> None:
    database.send("refunds", KEYS)
    member = database.join()
    first, second = used_partitions(member)
    first.next_offset = 1

    assert sorted(row[:2] for row in member.read([first], 2)) == [(first.id, 1), (first.id, 2)]
    assert set(member.unread()) == {first, second}

    first.next_offset = 4
    expected = {(first.id, 4), (second.id, 0), (second.id, 1)}
    assert {row[:2] for row in member.read([first, second], 2)} == expected


def test_a_message_beyond_the_end_of_its_partition_is_not_read(database: Database) -> None:
    """Such a row exists if the tables were not backed up at the same instant."""
    member = database.join()
    part, _ = used_partitions(member)
    database.execute("UPDATE pillarbox_broker_partition SET next_offset = 2 WHERE id = ?", part.id)

    assert sorted(offset for _, offset, *_ in member.read([part], 5)) == [0, 1]


@pytest.mark.parametrize("is_read", [True, False], ids=["read", "only-checked"])
@pytest.mark.parametrize("change", ["owner", "lower offset", "higher offset", "end"])
def test_a_read_gives_up_all_partitions_if_one_contradicts_the_database(
    database: Database, change: str, is_read: bool
) -> None:
    member = database.join()
    changed, other = used_partitions(member)
    changed.next_offset = 2
    member.commit()
    changed.next_offset = 4
    if change == "end":
        database.execute("UPDATE pillarbox_broker_partition SET next_offset = 3 WHERE id = ?", changed.id)
    else:
        changes = {"owner": "owner = 'other'", "lower offset": "next_offset = 1", "higher offset": "next_offset = 3"}
        database.change_offset(changed, changes[change])
    before = database.offsets()

    member.read([changed, other] if is_read else [other], 5)

    assert (member.has_joined, member.assignments) == (False, {})
    assert database.offsets() == before


def test_only_the_offsets_beyond_the_end_return_to_the_oldest_message_of_their_partition(database: Database) -> None:
    database.send("orders", ["c"])
    member = database.join()
    first, second = used_partitions(member)
    (finished,) = (part for part in member.assignments.values() if part.number == hash_of("c") % PARTITIONS)
    first.next_offset, second.next_offset, finished.next_offset = 5, 5, 1
    member.commit()
    for part, oldest in ((first, 1), (second, 2)):
        sql = "UPDATE pillarbox_broker_partition SET first_offset = ?, next_offset = 4 WHERE id = ?"
        database.execute(sql, oldest, part.id)

    member.read([first], 5)

    assert [database.offsets()[part.id][0] for part in (first, second, finished)] == [1, 2, 1]


def test_a_change_that_is_reported_during_a_read_causes_another_read(database: Database) -> None:
    member = database.join()
    parts = used_partitions(member)
    for part in parts:
        part.next_offset = 5

    def report_and_read(*arguments: Any, **options: Any) -> Any:
        member.mark_changed([part.id for part in parts])
        return BrokerDatabase.read(database, *arguments, **options)

    with patch.object(database, "read", report_and_read):
        member.read(parts, 5)

    assert set(member.unread()) == set(parts)


# Joining


def test_a_member_continues_at_the_offsets_of_its_own_consumer(database: Database) -> None:
    previous = database.join()
    for offset, part in enumerate(used_partitions(previous), start=2):
        part.next_offset = offset
    previous.commit()
    previous.leave()

    database.execute("UPDATE pillarbox_broker_partition SET first_offset = 1 WHERE next_offset > 0")

    for consumer, expected in (("stock", [2, 3]), ("mail", [1, 1])):
        parts = used_partitions(database.join(consumer))
        assert [part.next_offset for part in parts] == [part.committed for part in parts] == expected


def test_a_new_consumer_skips_only_the_topics_that_it_starts_at_the_end(database: Database) -> None:
    database.send("refunds", KEYS)
    database.send("unread", KEYS)
    member = GroupMember(database, "stock", ["orders", "refunds"], LEASE)
    member.at_latest = {"orders"}

    member.heartbeat()

    skipped = {(part.topic, part.next_offset) for part in member.assignments.values() if part.next_offset}
    assert skipped == {("orders", 5)}
    assert len(member.assignments) == 2 * PARTITIONS

    awaiting = database.query("SELECT DISTINCT topic FROM pillarbox_broker_partition WHERE awaits_consumer")
    assert sorted(awaiting) == [("earlier",), ("unread",)]


def test_a_missing_offset_is_added_without_changing_the_others(database: Database) -> None:
    previous = database.join()
    kept, missing = used_partitions(previous)
    kept.next_offset = 2
    previous.commit()
    previous.leave()
    database.execute("DELETE FROM pillarbox_broker_offset WHERE consumer = 'stock' AND partition_id = ?", missing.id)

    assert [part.next_offset for part in used_partitions(database.join())] == [2, 0]


@pytest.mark.parametrize("has_committed", [True, False], ids=["response-lost", "commit-lost"])
def test_a_member_that_joins_again_has_a_new_id_and_removes_only_its_earlier_rows(
    database: Database, has_committed: bool
) -> None:
    peer = database.join(topics=["refunds"])
    member = database.join()
    first_id = member.id
    member.reset()
    actions = database.after_commit if has_committed else database.before_commit
    actions.append(lose_connection)
    with pytest.raises(BrokerUnavailableError):
        member.heartbeat()

    member.heartbeat()
    member.record_renewal(first_id, renewed_at=1.0)

    assert member.id != first_id
    assert database.members() == database.owners() == {peer.id, member.id}
    assert len(member.assignments) == PARTITIONS
    assert member.renewed_at == 0.0


def test_a_member_that_leaves_removes_only_its_own_row(database: Database) -> None:
    peer = database.join()

    database.join().leave()

    assert database.members() == {peer.id}


# Leases


@pytest.mark.parametrize("step", ["join", "renew"])
def test_a_lease_is_measured_from_before_its_statement(database: Database, clock: FakeClock, step: str) -> None:
    member = GroupMember(database, "stock", ["orders"], LEASE)
    if step == "join":
        database.after_commit.append(lambda: clock.advance(LEASE - 1))
        member.heartbeat()
    else:
        member.heartbeat()
        database.before["SET renewed_at"] = lambda: clock.advance(LEASE - 1)
        member.renew()

    assert member.has_valid_lease()
    assert not member.has_valid_lease(margin=2)
    assert member.heartbeat_due_at < clock.monotonic()

    clock.advance(2)
    assert not member.has_valid_lease()


@pytest.mark.parametrize("step", [GroupMember.renew, GroupMember.heartbeat])
def test_a_removed_member_gives_up_its_partitions_and_renews_no_other_lease(
    database: Database, clock: FakeClock, step: Callable[[GroupMember], None]
) -> None:
    member = database.join()
    database.join()
    database.remove(member)
    clock.advance(1)

    step(member)

    assert (member.has_joined, member.assignments, member.renewed_at) == (False, {}, 0.0)


def test_a_heartbeat_renews_an_old_lease_instead_of_removing_it(database: Database, clock: FakeClock) -> None:
    member = database.join()
    database.expire(member)
    member.heartbeat()
    clock.advance(LEASE + 1)

    member.heartbeat()

    assert member.has_valid_lease()
    assert database.members() == database.owners() == {member.id}


def test_only_an_expired_lease_that_was_watched_for_the_grace_period_is_removed(
    database: Database, clock: FakeClock
) -> None:
    abandoned = database.join()
    running = database.join()
    just_expired = database.join()
    member = database.join()
    almost_expired = database.dialect.now_plus(str(-0.7 * LEASE))
    database.execute(f"UPDATE pillarbox_broker_member SET renewed_at = {almost_expired}")
    database.expire(abandoned)

    member.heartbeat()
    assert abandoned.id in database.members()

    clock.advance(LEASE / 2)
    database.expire(just_expired)
    member.heartbeat()
    assert database.members() == {running.id, just_expired.id, member.id}
    assert len(member.assignments) >= PARTITIONS // 3


def test_a_lease_that_is_renewed_just_before_its_removal_keeps_its_partitions(
    database: Database, clock: FakeClock
) -> None:
    owner = database.join()
    database.expire(owner)
    member = database.join()
    clock.advance(LEASE / 2)
    database.before["DELETE FROM pillarbox_broker_member"] = owner.renew

    member.heartbeat()

    assert not database.before
    assert database.owners() == {owner.id}
    assert member.assignments == {}


# Rebalancing


def test_members_share_each_topic_only_with_its_other_readers(database: Database) -> None:
    members = [database.join(topics=["orders", "refunds"]), database.join(), database.join("mail")]

    for member in members * 2:
        member.heartbeat()

    counts = [
        [sum(part.topic == topic for part in member.assignments.values()) for topic in ("orders", "refunds")]
        for member in members
    ]
    assert counts == [[8, 16], [8, 0], [16, 0]]
    owners = {partition_id: member.id for member in members[:2] for partition_id in member.assignments}
    assert {partition_id: owner for partition_id, (_, owner) in database.offsets().items()} == owners


def test_a_member_acquires_only_its_share_from_each_owner_that_is_gone(database: Database) -> None:
    peer = database.join()
    database.execute("UPDATE pillarbox_broker_offset SET owner = partition_id % 3 WHERE consumer = 'stock'")

    member = database.join()

    owned = {partition_id for partition_id, (_, owner) in database.offsets().items() if owner == member.id}
    assert owned == member.assignments.keys()
    assert {part.number for part in member.assignments.values()} == set(group.share_of(member.id, [peer.id, member.id]))


def test_a_member_does_not_take_a_partition_that_another_has_just_acquired(database: Database) -> None:
    previous = database.join()
    contested, _ = used_partitions(previous)
    previous.leave()
    database.before["SET owner = ?"] = lambda: database.change_offset(contested, "owner = 'quicker'")

    member = database.join()

    assert database.offsets()[contested.id] == (0, "quicker")
    assert member.assignments.keys() == database.offsets().keys() - {contested.id}


def test_a_member_joins_again_if_it_cannot_read_what_it_has_acquired(database: Database) -> None:
    member = GroupMember(database, "stock", ["orders"], LEASE)
    database.before["SELECT partition_id, next_offset, owner"] = lose_connection

    with pytest.raises(BrokerUnavailableError):
        member.heartbeat()

    assert not member.has_joined


def test_a_busy_partition_is_not_read_but_is_released_only_after_a_lease(database: Database, clock: FakeClock) -> None:
    member = database.join()
    peer = database.join()
    busy = moving_partition(member, peer)
    busy.next_offset, busy.in_flight = 1, {0}

    for seconds in (0, LEASE - 1):
        clock.advance(seconds)
        member.heartbeat()
        peer.heartbeat()
        assert len(peer.assignments) == PARTITIONS // 2 - 1
        assert busy not in member.unread()
        assert member.heartbeat_due_at < clock.monotonic() + 1

    clock.advance(1)
    member.heartbeat()
    peer.heartbeat()
    member.read(member.unread(), 1)
    assert member.has_joined
    assert busy.id not in member.assignments
    assert peer.assignments[busy.id].next_offset == 0


def test_a_partition_is_read_again_if_its_new_owner_leaves_before_the_release(database: Database) -> None:
    member = database.join()
    for part in member.assignments.values():
        part.in_flight = {0}
    peer = database.join()
    member.heartbeat()

    peer.leave()
    member.heartbeat()

    assert len(member.readable()) == PARTITIONS


def test_a_release_does_not_take_a_partition_from_its_new_owner(database: Database) -> None:
    member = database.join()
    peer = database.join()
    taken = moving_partition(member, peer)
    database.change_offset(taken, f"owner = '{peer.id}'")

    member.heartbeat()

    assert database.offsets()[taken.id] == (0, peer.id)
    assert (member.has_joined, member.assignments) == (False, {})
