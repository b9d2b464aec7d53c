"""Which rows a relay reads next, and what a read does to the low watermarks."""

import itertools

import pytest

from pillarbox.brokers.publishing import Rejected
from pillarbox.core.relay.batch import Batch
from pillarbox.core.relay.partitions import ALWAYS_READ_IDS
from pillarbox.core.relay.store import ISOLATION_THRESHOLD
from pillarbox.events.partitions import hash_of
from tests.support.relay.failures import key_in_partition
from tests.support.relay.parts import KEY, MAX_BYTES, NEIGHBOR, RETRY_DELAY, SECOND_PARTITION_KEY, RelayParts


def list_ids(batch: Batch) -> list[int]:
    return [delivery.key.id for delivery in batch.deliveries]


def add_dead_letters(relay: RelayParts, *keys: str) -> list[int]:
    """Add and reject events. The first event of each key becomes a dead letter, and holds the others."""
    row_ids = relay.add(*keys)
    relay.publisher.answer = lambda _: Rejected("invalid", certain=True)
    relay.work()
    relay.publisher.answer = None
    return row_ids


def replay(relay: RelayParts, *row_ids: int) -> None:
    for row_id in row_ids:
        relay.outbox.replay(row_id)

    relay.clock.advance(1)
    relay.housekeeping.run_due_tasks(relay.now)


def set_watermarks(relay: RelayParts, row_id: int) -> None:
    for partition in relay.partitions:
        partition.low_watermark = partition.next_watermark = partition.settled_max_id = row_id


# The low watermark


@pytest.mark.parametrize("watermark", [5, ALWAYS_READ_IDS, 5_000])
def test_read_starts_with_the_first_row_above_the_low_watermark(relay: RelayParts, watermark: int) -> None:
    set_watermarks(relay, watermark)
    relay.outbox.tables.ids = itertools.count(watermark + 1)
    row_ids = relay.add(KEY, KEY)

    assert list_ids(relay.read()) == row_ids


@pytest.mark.expects_event_below_watermark
@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(("watermark", "lowest_id"), [(5, 1), (5, 5), (5_000, 1), (5_000, ALWAYS_READ_IDS)])
def test_reused_row_id_in_one_partition_makes_the_same_read_start_again_in_all(
    relay: RelayParts, watermark: int, lowest_id: int, is_deleted: bool
) -> None:
    set_watermarks(relay, watermark)
    relay.outbox.tables.ids = itertools.count(lowest_id)
    reused_ids = relay.add(SECOND_PARTITION_KEY)
    if is_deleted:
        relay.outbox.delete_event_row(reused_ids.pop())

    relay.outbox.tables.ids = itertools.count(2_000, step=2_000)
    first, second, third, fourth = relay.add(KEY, SECOND_PARTITION_KEY, KEY, SECOND_PARTITION_KEY)

    assert list_ids(relay.read()) == [first, third, *reused_ids, second, fourth]
    assert {(owned.low_watermark, owned.next_watermark, owned.settled_max_id) for owned in relay.partitions} == {
        (0, 0, 0)
    }


@pytest.mark.expects_event_below_watermark
def test_batch_does_not_undo_a_reset_by_the_query_for_a_later_partition(relay: RelayParts) -> None:
    set_watermarks(relay, 5_000)
    relay.outbox.tables.ids = iter([5_001, 7, 2_000])
    old_id, lowest_id, reused_id = relay.add(KEY, SECOND_PARTITION_KEY, KEY)
    relay.reader.one_in_flight_per_key = relay.reader.has_backlog = True  # Each partition gets its own query.

    batch = relay.read()
    relay.publish(batch)

    assert list_ids(batch) == [old_id, lowest_id]
    assert relay.partition.low_watermark == 0
    assert list_ids(relay.read()) == [reused_id]


@pytest.mark.parametrize(("limit", "watermarks"), [(100, [0, 50, 0, 50]), (2, [0, 50, 0, 0]), (1, [0, 0, 0, 0])])
def test_read_advances_the_low_watermark_only_where_it_has_found_no_row(
    relay: RelayParts, limit: int, watermarks: list[int]
) -> None:
    partitions = list(relay.partitions)[:4]
    for partition in partitions:
        partition.next_watermark = 50
        partition.settled_max_id = 70
    relay.add(KEY, key_in_partition(2), key_in_partition(2))

    relay.read(limit)

    assert [partition.low_watermark for partition in partitions] == watermarks
    assert [partition.progress().low_watermark for partition in partitions] == watermarks


@pytest.mark.parametrize(("next_watermark", "limit", "watermark"), [(50, 3, 1), (50, 5, 2), (1, 5, 1), (2, 100, 2)])
def test_low_watermark_passes_neither_an_unread_destination_nor_an_open_transaction(
    relay: RelayParts, next_watermark: int, limit: int, watermark: int
) -> None:
    relay.partition.next_watermark = next_watermark
    relay.add(KEY, KEY, KEY, also_to=["audit"])

    relay.publish(relay.read(limit))

    assert relay.partition.low_watermark == watermark
    assert relay.outbox.tables.partitions[0].low_watermark == watermark


def test_low_watermark_of_a_partly_read_partition_ignores_the_higher_ids_of_another(relay: RelayParts) -> None:
    first, second, *_ = relay.partitions
    first.next_watermark = second.next_watermark = 50
    relay.add(*[key_in_partition(1)] * 4, KEY)

    relay.publish(relay.read(limit=3))

    assert (first.low_watermark, second.low_watermark) == (50, 1)


# Partitions and holds


@pytest.mark.parametrize("state", ["busy", "releasing"])
@pytest.mark.parametrize("rows", ["ready", "parked", "interrupted", "in flight at a crash"])
def test_partition_is_not_read_while_it_has_a_batch_in_flight_or_is_being_released(
    relay: RelayParts, rows: str, state: str
) -> None:
    if rows == "parked":
        replay(relay, *add_dead_letters(relay, KEY))
    else:
        relay.add(KEY)
    if rows == "interrupted":
        relay.partition.interrupted_rows = 1
    if rows == "in flight at a crash":
        relay.partition.crashes = relay.partition.recovery_max_id = 1

    setattr(relay.partition, state, True)
    assert relay.read() is None

    setattr(relay.partition, state, False)
    assert list_ids(relay.read()) == [1]


@pytest.mark.parametrize("has_query_per_partition", [False, True])
@pytest.mark.parametrize(("held_key", "free_key"), [(KEY, SECOND_PARTITION_KEY), (SECOND_PARTITION_KEY, KEY)])
def test_hold_applies_in_a_batch_with_a_partition_that_has_no_holds(
    relay: RelayParts, held_key: str, free_key: str, has_query_per_partition: bool
) -> None:
    add_dead_letters(relay, held_key)
    relay.add(held_key, free_key, key_in_partition(7), held_key)  # Separate queries read the partitions 0 to 7.
    relay.reader.one_in_flight_per_key = relay.reader.has_backlog = has_query_per_partition

    batch = relay.read()
    assert relay.read() is None, "each partition of the batch is busy"
    relay.publish(batch)

    assert relay.list_states() == ["DEAD", "HELD", "SENT", "SENT", "HELD"]


@pytest.mark.parametrize("other_keys", [[], [NEIGHBOR], [SECOND_PARTITION_KEY]])
def test_ready_row_of_a_deleted_event_becomes_a_dead_letter(relay: RelayParts, other_keys: list[str]) -> None:
    deleted_id, *_ = relay.add(KEY, *other_keys)
    relay.outbox.delete_event_row(deleted_id)

    relay.work()

    assert relay.list_states() == ["DEAD"] + ["SENT"] * len(other_keys)


def test_retry_is_published_alone_and_the_rest_of_its_key_follows_in_one_batch(relay: RelayParts) -> None:
    relay.add(KEY, KEY, KEY)
    relay.publisher.answer = lambda _: Rejected("busy")
    relay.work()
    relay.publisher.answer = None
    assert relay.read() is None

    relay.clock.advance(RETRY_DELAY)
    retry = relay.read()
    relay.publish(retry)

    assert (list_ids(retry), list_ids(relay.read())) == ([1], [2, 3])


@pytest.mark.parametrize(("limit", "max_bytes", "has_more"), [(100, 1, [False]), (2, MAX_BYTES, [False, True])])
def test_drain_reports_only_the_holds_that_it_has_read_and_whether_each_has_more_rows(
    relay: RelayParts, limit: int, max_bytes: int, has_more: list[bool]
) -> None:
    first_key, second_key = sorted([KEY, NEIGHBOR], key=hash_of)
    add_dead_letters(relay, first_key, second_key, second_key)
    replay(relay, 1, 2)

    batch = relay.reader.next_batch(limit, max_bytes, relay.now, alone=False)

    assert list(batch.draining.values()) == has_more


def test_deleted_events_of_several_holds_become_dead_letters_in_one_drain(relay: RelayParts) -> None:
    row_ids = add_dead_letters(relay, KEY, NEIGHBOR)
    replay(relay, *row_ids)
    for row_id in row_ids:
        relay.outbox.delete_event_row(row_id)

    relay.publish(relay.read())

    assert relay.list_states() == ["DEAD", "DEAD"]


@pytest.mark.parametrize("rows", ["ready", "parked", "interrupted"])
def test_partition_that_crashes_relays_is_read_only_after_the_warmup_and_one_event_at_a_time(
    relay: RelayParts, rows: str
) -> None:
    if rows == "parked":
        add_dead_letters(relay, KEY, KEY)
        replay(relay, 1)
    else:
        relay.add(KEY, KEY)
    relay.partition.interrupted_rows = 2 if rows == "interrupted" else 0
    relay.partition.crashes = ISOLATION_THRESHOLD
    relay.partition.recovery_max_id = 2
    relay.partition.warmup_until = relay.now + 10
    assert relay.read() is None

    relay.clock.advance(10)
    assert list_ids(relay.read()) == [1]


def test_parked_events_wait_while_another_partition_recovers_from_a_crash(relay: RelayParts) -> None:
    """Otherwise a crash would count against both events, and the harmless one could become a dead letter."""
    replay(relay, *add_dead_letters(relay, KEY, SECOND_PARTITION_KEY))
    for partition in list(relay.partitions)[:2]:
        partition.crashes = ISOLATION_THRESHOLD
        partition.recovery_max_id = 2

    first = relay.read()
    assert (list_ids(first), relay.read()) == ([1], None)

    relay.publish(first)
    assert list_ids(relay.read()) == [2]


def test_recovery_that_waits_for_a_retry_does_not_block_the_recovery_of_another_partition(relay: RelayParts) -> None:
    relay.add(KEY)
    relay.publisher.answer = lambda _: Rejected("busy")
    relay.work()
    relay.add(SECOND_PARTITION_KEY)
    for partition in list(relay.partitions)[:2]:
        partition.crashes = 1
        partition.recovery_max_id = 2

    assert list_ids(relay.read()) == [2]


# Parking a backlog during an outage


def read_extended(relay: RelayParts) -> Batch:
    batch = relay.reader.next_batch(1, MAX_BYTES, relay.now, alone=True)
    return relay.reader.extend_if_all_held(batch, limit=1, max_limit=100, max_bytes=MAX_BYTES)


@pytest.mark.parametrize(("keys", "parked"), [([KEY] * 20, 20), ([KEY] * 10 + [NEIGHBOR], 8), ([NEIGHBOR, KEY], 0)])
def test_batch_of_one_event_grows_only_while_all_its_rows_are_held(
    relay: RelayParts, keys: list[str], parked: int
) -> None:
    add_dead_letters(relay, KEY)
    relay.add(*keys)

    batch = read_extended(relay)

    assert (len(batch.parked), len(batch.deliveries)) == (parked, 0 if parked else 1)


def test_drain_without_deliveries_is_not_replaced_by_a_batch_of_ready_rows(relay: RelayParts) -> None:
    replay(relay, *add_dead_letters(relay, KEY))
    relay.outbox.delete_event_row(1)
    relay.add(KEY, KEY)

    assert read_extended(relay).is_drain


@pytest.mark.expects_event_below_watermark
def test_batch_does_not_undo_a_reset_by_its_larger_read(relay: RelayParts) -> None:
    add_dead_letters(relay, KEY)
    set_watermarks(relay, 5_000)
    relay.outbox.tables.ids = iter([5_001, 5_002, 7])
    relay.add(KEY, KEY)
    batch = relay.reader.next_batch(1, MAX_BYTES, relay.now, alone=True)
    relay.add(NEIGHBOR)

    relay.publish(relay.reader.extend_if_all_held(batch, limit=1, max_limit=100, max_bytes=MAX_BYTES))

    assert relay.partition.low_watermark == 0
