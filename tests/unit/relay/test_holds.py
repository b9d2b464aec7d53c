"""The relay stores the holds of dead letters compactly, and they behave like any other hold."""

from __future__ import annotations

import random
import tracemalloc

from pillarbox.relay.partitions import Holds
from pillarbox.relay.store import EVERY_KEY, Hold, OrderingKey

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
    assert sorted(entry.hold.head_id for entry in holds) == [11, 12]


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
