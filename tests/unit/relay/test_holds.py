"""Holds in a relay's memory: what is kept of a million dead keys, and that nothing else changes with it."""

from __future__ import annotations

import random
import tracemalloc

from pillarbox.relay.partitions import Holds
from pillarbox.relay.store import EVERY_KEY, Hold, OrderingKey

TARGET = 1234567890123456789


def dead(key_hash: int, head: int = 7) -> Hold:
    return Hold(
        OrderingKey(3, key_hash, TARGET),
        "dead",
        head,
        None,
        f"orders-{key_hash}",
        f"unroutable: no such exchange {key_hash}",
    )


def test_a_dead_key_takes_little_memory() -> None:
    key_hashes = random.Random(1)
    tracemalloc.start()
    holds = Holds((dead(key_hashes.getrandbits(60), 10**7 + n) for n in range(20_000)), 0.0)
    size, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(holds) == 20_000
    assert size / len(holds) < 160


def test_a_dead_hold_is_found_with_its_head_and_never_due() -> None:
    holds = Holds([dead(1, head=11), dead(2, head=12)], 0.0)
    found = holds.blocking(OrderingKey(3, 1, TARGET))
    assert found is not None
    assert (found.mode, found.head_id) == ("dead", 11)
    assert holds.blocking(OrderingKey(3, 1, TARGET + 1)) is None
    assert holds.get(OrderingKey(4, 1, TARGET)) is None
    assert holds.due(1e9, 10) == []
    assert sorted(holds.key_hashes(10)) == [1, 2]
    assert sorted(one.hold.head_id for one in holds) == [11, 12]


def test_a_hold_changes_between_dead_and_going_without_being_there_twice() -> None:
    ordering_key = OrderingKey(3, 1, TARGET)
    holds = Holds([dead(1)], 0.0)
    holds.put(dead(1)._replace(mode="drain", due_in=0.0), 5.0)
    assert [one.ordering_key for one in holds.due(5.0, 10)] == [ordering_key]
    assert (len(holds), bool(holds)) == (1, True)
    holds.put(dead(1), 6.0)
    assert holds.due(9.0, 10) == []
    assert len(holds) == 1
    holds.remove(ordering_key)
    assert (len(holds), bool(holds), holds.get(ordering_key)) == (0, False, None)


def test_a_dead_hold_on_a_whole_destination_makes_every_key_of_it_wait() -> None:
    holds = Holds([dead(EVERY_KEY), dead(5)._replace(mode="backoff", due_in=1.0)], 0.0)
    assert holds.blocking(OrderingKey(3, 99, TARGET)) is not None
    assert holds.due(2.0, 10) == []
    assert holds.key_hashes(10) == [5]
