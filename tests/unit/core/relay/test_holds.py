"""The relay's index of holds: which keys are blocked, when they are due, and how much memory they need."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from pillarbox.core.relay.partitions import Holds
from pillarbox.core.relay.store import EVERY_KEY, Hold, OrderingKey

DESTINATION_HASH = 1234567890123456789


def dead_hold(key_hash: int, head: int = 7) -> Hold:
    return Hold(
        OrderingKey(3, key_hash, DESTINATION_HASH),
        "dead",
        head,
        None,
        f"orders-{key_hash}",
        f"unroutable: no such exchange {key_hash}",
    )


def test_dead_letter_hold_takes_little_memory() -> None:
    key_hashes = random.Random(1)
    tracemalloc.start()
    holds = Holds((dead_hold(key_hashes.getrandbits(60), 10**7 + n) for n in range(20_000)), 0.0)
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(holds) == 20_000
    assert size / len(holds) < 160


def test_a_dead_hold_is_found_with_its_head_and_never_due() -> None:
    holds = Holds([dead_hold(1, head=11), dead_hold(2, head=12)], 0.0)
    hold = holds.blocking(OrderingKey(3, 1, DESTINATION_HASH))
    assert hold is not None
    assert (hold.mode, hold.head_id) == ("dead", 11)
    assert holds.blocking(OrderingKey(3, 1, DESTINATION_HASH + 1)) is None
    assert holds.get(OrderingKey(4, 1, DESTINATION_HASH)) is None
    assert holds.due(1e9, 10) == []
    assert sorted(holds.key_hashes(10)) == [1, 2]
    assert [entry.hold.head_id for n in (1, 2) if (entry := holds.get(OrderingKey(3, n, DESTINATION_HASH)))] == [11, 12]


def test_hold_changes_between_dead_and_drain_without_being_stored_twice() -> None:
    ordering_key = OrderingKey(3, 1, DESTINATION_HASH)
    holds = Holds([dead_hold(1)], 0.0)
    holds.put(dead_hold(1)._replace(mode="drain", due_in=0.0), 5.0)
    assert [entry.ordering_key for entry in holds.due(5.0, 10)] == [ordering_key]
    assert (len(holds), bool(holds)) == (1, True)
    holds.put(dead_hold(1), 6.0)
    assert holds.due(9.0, 10) == []
    assert len(holds) == 1
    holds.remove(ordering_key)
    assert (len(holds), bool(holds), holds.get(ordering_key)) == (0, False, None)


def test_dead_letter_hold_on_a_destination_blocks_all_of_its_keys() -> None:
    holds = Holds([dead_hold(EVERY_KEY), dead_hold(5)._replace(mode="backoff", due_in=1.0)], 0.0)
    assert holds.blocking(OrderingKey(3, 99, DESTINATION_HASH)) is not None
    assert holds.due(2.0, 10) == []
    assert holds.key_hashes(10) == [5]


def backoff_hold(key_hash: int, due_in: float, destination_hash: int = DESTINATION_HASH) -> Hold:
    return Hold(OrderingKey(3, key_hash, destination_hash), "backoff", 7, due_in, "", "")


def test_key_that_waits_for_a_retry_is_blocked_while_another_key_has_a_dead_letter() -> None:
    hold = backoff_hold(2, 1.0)
    assert Holds([dead_hold(1), hold], 0.0).blocking(hold.ordering_key) == hold


def test_hold_that_was_replaced_many_times_is_due_only_at_its_latest_time() -> None:
    holds = Holds([other := backoff_hold(1, 500.0)], 0.0)
    for due_in in range(101):
        holds.put(latest := backoff_hold(2, due_in), 0.0)
    assert holds.due(99.0, 10) == []
    assert holds.due(500.0, 10) == [latest, other]


def test_blocked_destination_does_not_delay_the_retries_of_another_one() -> None:
    other = backoff_hold(1, 2.0, DESTINATION_HASH + 1)
    assert Holds([dead_hold(EVERY_KEY), backoff_hold(1, 1.0), other], 0.0).due(2.0, 10) == [other]


def test_end_of_an_outage_does_not_shorten_the_backoff_of_an_event_that_failed_alone() -> None:
    holds = Holds([backoff_hold(1, 20.0), backoff_hold(2, 20.0)._replace(mode="outage")], 0.0)
    holds.reschedule_outage_holds(1.0, now=0.0)
    assert [hold.mode for hold in holds.due(1.0, 10)] == ["outage"]


def test_reconnect_retries_only_the_holds_that_wait_for_the_broker() -> None:
    outage = backoff_hold(1, 9.0)._replace(mode="outage", cause="broker-unavailable")
    holds = Holds([backoff_hold(2, 9.0), backoff_hold(3, 9.0)._replace(mode="outage", cause="unroutable")], 0.0)
    holds.put(outage, 0.0)

    holds.make_due({"broker-unavailable"}, now=0.0)

    assert [hold.ordering_key for hold in holds.due(1.0, 10)] == [outage.ordering_key]


def test_each_key_that_will_be_retried_counts_once_for_its_destination() -> None:
    holds = Holds([backoff_hold(key_hash, 1.0) for key_hash in (1, 2, 3, 3)], 0.0)
    assert holds.counts == {DESTINATION_HASH: 3}
    holds.put(dead_hold(3), 0.0)
    assert holds.counts == {DESTINATION_HASH: 2}


@pytest.mark.parametrize("mode", ["dead", "backoff", "outage", "drain"])
def test_removing_a_hold_leaves_those_of_other_keys_and_destinations(mode: str) -> None:
    removed, *others = (
        backoff_hold(key_hash, 1.0, destination_hash)._replace(mode=mode)
        for key_hash, destination_hash in [(1, 10), (2, 10), (1, 20), (EVERY_KEY, 30)]
    )
    holds = Holds([removed, *others], 0.0)

    while others:
        holds.remove(removed.ordering_key)
        assert holds
        assert holds.blocking(removed.ordering_key) is None
        assert all(holds.blocking(hold.ordering_key) for hold in others)
        removed = others.pop(0)


def test_hold_that_becomes_dead_is_no_longer_due() -> None:
    """Otherwise the events behind the dead letter would be published."""
    holds = Holds([backoff_hold(1, 1.0)], 0.0)
    holds.put(dead_hold(1), 1.0)
    assert holds.due(9.0, 10) == []


def test_hold_that_was_stored_twice_is_due_once() -> None:
    """Otherwise one batch would contain its events twice."""
    hold = backoff_hold(1, 0.0)._replace(mode="drain")
    assert Holds([hold, hold], 0.0).due(1.0, 10) == [hold]
