"""The relay's periodic tasks: advancing the low watermarks, moving due events, loading released holds and sweeping."""

import itertools
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from pillarbox.brokers.publishing import Rejected
from pillarbox.core.relay.housekeeping import IDLE_WATERMARK_INTERVAL, SWEEP_INTERVAL, WATERMARK_INTERVAL
from pillarbox.errors import DatabaseUnavailableError
from tests.support.relay.failures import key_in_partition
from tests.support.relay.in_memory import message
from tests.support.relay.parts import KEY, NEIGHBOR, RETRY_DELAY, SECOND_PARTITION_KEY, RelayParts


@pytest.fixture(autouse=True)
def read_nothing_below_the_watermark(monkeypatch: pytest.MonkeyPatch) -> None:
    """A relay normally reads the lowest row IDs regardless of the watermark, which would hide a wrong one."""
    monkeypatch.setattr("pillarbox.core.relay.partitions.ALWAYS_READ_IDS", 0)


def run_busy(relay: RelayParts, rounds: int = 4) -> None:
    for _ in range(rounds):
        relay.work(WATERMARK_INTERVAL)


def run_idle(relay: RelayParts, rounds: int = 4) -> None:
    for _ in range(rounds):
        relay.clock.advance(IDLE_WATERMARK_INTERVAL)
        relay.housekeeping.poll(relay.now)
        relay.work()


def fail_event(relay: RelayParts, key: str, *, is_dead: bool) -> int:
    (row_id,) = relay.add(key)
    relay.publisher.answer = lambda _: Rejected("no", certain=is_dead)
    relay.work()
    relay.publisher.answer = None
    return row_id


# The low watermark


@pytest.mark.parametrize("run", [run_busy, run_idle])
def test_low_watermark_waits_for_an_open_transaction_and_for_one_more_read(
    relay: RelayParts, run: Callable[..., None]
) -> None:
    late = relay.outbox.begin()
    late.add([message(KEY, 0)])
    (row_id,) = relay.add(NEIGHBOR)
    relay.partition.in_flight_max_id = 100  # This bound includes row IDs that do not exist yet.
    run(relay, rounds=3)
    assert relay.partition.low_watermark == 0

    late.commit()
    run(relay, rounds=1)

    assert relay.list_states() == ["SENT", "SENT"]
    assert relay.partition.low_watermark == row_id


def propose_watermark_behind_a_transaction(relay: RelayParts) -> Callable[[], None]:
    """Return a function that ends the transaction, after which the proposed watermark is safe."""
    writer = relay.outbox.begin()
    writer.add([message(KEY, 0)])
    relay.add(KEY, SECOND_PARTITION_KEY)
    run_busy(relay)
    return writer.rollback


def test_safe_watermark_does_not_cover_the_events_that_were_sent_while_it_waited(relay: RelayParts) -> None:
    end_transaction = propose_watermark_behind_a_transaction(relay)
    relay.outbox.begin().add([message(KEY, 0)])
    relay.add(NEIGHBOR)
    run_busy(relay)

    end_transaction()
    run_busy(relay)

    assert relay.partition.low_watermark == 2


@pytest.mark.parametrize("is_acquired_again", [True, False])
def test_watermark_that_was_proposed_under_an_earlier_lease_is_not_used(
    relay: RelayParts, is_acquired_again: bool
) -> None:
    end_transaction = propose_watermark_behind_a_transaction(relay)
    relay.partition.releasing = True
    relay.rebalancer.release_surplus()
    if is_acquired_again:
        relay.rebalancer.rebalance_if_due(relay.now)
    run_busy(relay)

    end_transaction()
    run_busy(relay)

    assert {owned.number: owned.low_watermark for owned in relay.partitions if owned.low_watermark} == {1: 3}


def test_new_owner_after_a_crash_does_not_skip_an_open_transaction(relay: RelayParts) -> None:
    late = relay.outbox.begin()
    late.add([message(KEY, 0)])
    (row_id,) = relay.add(NEIGHBOR)
    relay.partition.crashes, relay.partition.recovery_max_id = 1, row_id
    relay.restart()
    assert relay.partition.recovery_max_id == row_id
    run_busy(relay)

    late.commit()
    run_busy(relay)

    assert relay.list_states() == ["SENT", "SENT"]


@pytest.mark.expects_event_below_watermark
def test_watermark_that_was_proposed_before_the_row_ids_were_reset_is_not_used(relay: RelayParts) -> None:
    end_transaction = propose_watermark_behind_a_transaction(relay)
    relay.housekeeping.reset_watermarks(0)

    end_transaction()
    run_busy(relay)

    assert {partition.low_watermark for partition in relay.partitions} == {0}


@pytest.mark.expects_event_below_watermark
@pytest.mark.parametrize("is_idle", [False, True])
def test_sweep_finds_an_event_below_the_watermark_of_any_partition(relay: RelayParts, is_idle: bool) -> None:
    relay.outbox.tables.ids = itertools.count(10)
    relay.add(SECOND_PARTITION_KEY)
    run_busy(relay)
    relay.outbox.tables.ids = itertools.count(1)
    relay.add(SECOND_PARTITION_KEY)
    assert relay.read() is None

    relay.clock.advance(SWEEP_INTERVAL)
    run_tasks = relay.housekeeping.poll if is_idle else relay.housekeeping.run_due_tasks
    run_tasks(relay.now)

    assert [delivery.key.id for delivery in relay.read().deliveries] == [1]


def test_sweep_repairs_the_parked_rows_of_each_partition_without_a_batch_in_flight(relay: RelayParts) -> None:
    relay.store.repair_parked_rows = repair = Mock()
    relay.partition.busy = True

    relay.housekeeping.run_due_tasks(relay.now)

    repair.assert_called_once_with([*range(1, 16)])


# Due events


@pytest.mark.parametrize("loses_response", [False, True])
def test_scheduled_events_below_the_watermarks_are_published_in_each_partition(
    relay: RelayParts, loses_response: bool
) -> None:
    keys = [key_in_partition(number) for number in (0, 1, 15)]
    relay.add(*keys, *keys, available_in=10)
    relay.add(*keys)
    run_busy(relay)
    assert relay.partition.low_watermark == 7

    def lose_response(name: str, when: str) -> None:
        if (name, when) == ("move_due", "after"):
            raise DatabaseUnavailableError("The response was lost.")

    if loses_response:
        relay.store.fault = lose_response
        with pytest.raises(DatabaseUnavailableError):
            relay.work(10)
        relay.store.fault = None

    relay.work(10)
    assert set(relay.list_states()) == {"SENT"}


def test_due_event_does_not_raise_the_watermark_above_an_earlier_event(relay: RelayParts) -> None:
    relay.add(KEY)
    relay.add(KEY, available_in=1)

    relay.work(1)

    assert relay.list_published() == [1, 2]


def test_due_event_is_moved_only_after_the_batch_of_its_partition_is_settled(relay: RelayParts) -> None:
    """Otherwise that batch would raise the watermark above the event."""
    relay.add(KEY, available_in=10)
    relay.add(NEIGHBOR)
    run_busy(relay)
    relay.add(NEIGHBOR)
    batch = relay.read()

    relay.clock.advance(10)
    relay.housekeeping.run_due_tasks(relay.now)
    relay.publish(batch)
    relay.housekeeping.run_pending_tasks(relay.now)

    assert [delivery.key.id for delivery in relay.read().deliveries] == [1]


# Looking for work


@pytest.mark.parametrize("work", ["new", "scheduled", "retry", "replayed"])
def test_idle_relay_finds_each_kind_of_work(relay: RelayParts, work: str) -> None:
    fail_event(relay, KEY, is_dead=True)
    assert not relay.housekeeping.prepare_pending_work(relay.housekeeping.poll(relay.now), relay.now)

    if work in ("new", "scheduled"):
        relay.add(SECOND_PARTITION_KEY, available_in=RETRY_DELAY if work == "scheduled" else None)
    elif work == "retry":
        fail_event(relay, SECOND_PARTITION_KEY, is_dead=False)
    else:
        relay.outbox.replay(fail_event(relay, SECOND_PARTITION_KEY, is_dead=True))
    relay.clock.advance(RETRY_DELAY)

    assert relay.housekeeping.prepare_pending_work(relay.housekeeping.poll(relay.now), relay.now)
    assert not relay.housekeeping.is_outbox_empty(relay.now)

    relay.publish(relay.read())
    assert relay.list_states() == ["DEAD", "SENT"]
    assert relay.housekeeping.is_outbox_empty(relay.now)


def test_idle_relay_reads_an_empty_partition_until_its_crash_loop_has_ended(relay: RelayParts) -> None:
    relay.partition.crashes = relay.partition.recovery_max_id = 2
    assert relay.housekeeping.prepare_pending_work(relay.housekeeping.poll(relay.now), relay.now)

    relay.read()
    assert not relay.housekeeping.prepare_pending_work(relay.housekeeping.poll(relay.now), relay.now)


@pytest.mark.parametrize("work", [None, "new", "scheduled", "replayed"])
def test_relay_without_partitions_reports_an_empty_outbox_only_if_no_partition_has_work(
    relay: RelayParts, work: str | None
) -> None:
    dead_id = fail_event(relay, KEY, is_dead=True)
    relay.rebalancer.release_all_gracefully()

    if work == "replayed":
        relay.outbox.replay(dead_id)
    elif work:
        relay.add(key_in_partition(15), available_in=0 if work == "scheduled" else None)

    assert relay.housekeeping.is_outbox_empty(relay.now) == (work is None)


def test_relay_loads_a_released_hold_that_an_operator_has_created(relay: RelayParts) -> None:
    relay.outbox.replay(fail_event(relay, KEY, is_dead=True))
    (ordering_key,) = relay.outbox.tables.holds
    relay.partition.holds.remove(ordering_key)

    assert relay.housekeeping.prepare_pending_work(relay.housekeeping.poll(relay.now), relay.now)
    relay.work()

    assert relay.list_states() == ["SENT"]


def test_busy_relay_loads_all_released_holds_and_leaves_the_others(relay: RelayParts) -> None:
    dead_ids = [fail_event(relay, key, is_dead=True) for key in (KEY, SECOND_PARTITION_KEY, NEIGHBOR)]
    fail_event(relay, key_in_partition(0, index=2), is_dead=False)
    relay.add(NEIGHBOR)
    for row_id in dead_ids[:2]:
        relay.outbox.replay(row_id)

    relay.work(RETRY_DELAY / 2)

    assert relay.list_states() == ["SENT", "SENT", "DEAD", "RETRY", "HELD"]
