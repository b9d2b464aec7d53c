"""The in-memory store, which is the reference for the SQL stores."""

from datetime import UTC, datetime
from typing import Literal

import pytest

from pillarbox.core.relay.store import (
    EVERY_KEY,
    Delivery,
    Hold,
    Lease,
    OrderingKey,
    Parked,
    Partition,
    Progress,
    Sent,
    SentParked,
    Settlement,
    Span,
    Store,
)
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of
from tests.support.fake_clock import FakeClock
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore

OCCURRED_AT = datetime(2026, 1, 1, tzinfo=UTC)


def message(number: int, key: str = "k", destination: str = "orders", payload: bytes = b"x") -> Message:
    return Message(f"e-{number}", "t", 1, None, None, key, OCCURRED_AT, None, "text/plain", payload, destination, None)


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def outbox(clock: FakeClock) -> MemoryOutbox:
    return MemoryOutbox(clock, partitions=1)


def registered_store(outbox: MemoryOutbox, relay_id: str = "a", lease: float = 10.0) -> MemoryStore:
    store = MemoryStore(outbox, relay_id=relay_id, lease=lease)
    store.register(lease)
    return store


def acquire_partition(store: MemoryStore) -> Partition:
    (partition,) = store.acquire([0])
    return partition


def progress(lease: Lease, low_watermark: int = 0, in_flight_max_id: int = 0) -> Progress:
    return Progress(lease, low_watermark, in_flight_max_id, 0, 0)


def parked(delivery: Delivery, state: Literal["RETRY", "HELD", "DEAD"], due_in: float | None = None) -> Parked:
    return Parked(delivery.key, ordering_key_of(delivery), state, due_in, 1, "no")


def ordering_key_of(delivery: Delivery) -> OrderingKey:
    return OrderingKey(delivery.key.partition_no, delivery.key_hash, hash_of(delivery.message.destination))


def read(store: MemoryStore, after: int = 0, limit: int = 100) -> list[Delivery]:
    return list(store.read([Span(0, after)], limit, 10**9, ()).deliveries)


def test_memory_store_implements_the_store_protocol(outbox: MemoryOutbox) -> None:
    store: Store = registered_store(outbox)
    assert store.refresh_members().relays == ["a"]


def test_partition_changes_owner_only_after_the_lease_expires_and_the_old_owner_cannot_settle(
    outbox: MemoryOutbox, clock: FakeClock
) -> None:
    outbox.add([message(1)])
    first, second = registered_store(outbox), registered_store(outbox, "b")
    old = acquire_partition(first).lease
    (delivery,) = read(first)
    assert second.acquire([0]) == []
    clock.advance(10)
    acquire_partition(second)

    settled = first.settle(Settlement([progress(old)], sent=[Sent(delivery.key, 0, 0)]))

    assert (settled.sent, settled.lost) == (0, (old,))
    assert outbox.states() == {(1, 0): "PENDING"}
    assert first.renew(10, [old]) == [old]


def test_renewing_and_settling_both_extend_the_lease(outbox: MemoryOutbox, clock: FakeClock) -> None:
    first, second = registered_store(outbox), registered_store(outbox, "b")
    lease = acquire_partition(first).lease
    clock.advance(9)
    assert first.renew(10, [lease]) == []
    clock.advance(9)
    assert first.settle(Settlement([progress(lease)])).lost == ()
    clock.advance(9)
    assert second.acquire([0]) == []
    (state,) = second.refresh_members().partitions
    assert (state.owner, state.free, state.free_in) == ("a", False, 1.0)


def test_released_partition_is_free_immediately_and_does_not_count_as_a_crash(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    first, second = registered_store(outbox), registered_store(outbox, "b")
    first.release([progress(acquire_partition(first).lease, in_flight_max_id=1)])
    partition = acquire_partition(second)
    assert (partition.recovery_max_id, partition.crashes) == (0, 0)


def test_crash_is_counted_only_if_events_were_in_flight(outbox: MemoryOutbox, clock: FakeClock) -> None:
    outbox.add([message(1), message(2)])
    first, second = registered_store(outbox), registered_store(outbox, "b")
    first.settle(Settlement([progress(acquire_partition(first).lease, in_flight_max_id=1_000)]))
    clock.advance(10)
    partition = acquire_partition(second)
    assert (partition.recovery_max_id, partition.crashes) == (2, 1), "limited to the highest existing ID"
    clock.advance(10)
    assert acquire_partition(registered_store(outbox, "c")).crashes == 1, "no events were in flight this time"


def test_lease_that_ends_too_far_in_the_future_counts_as_free(outbox: MemoryOutbox) -> None:
    acquire_partition(registered_store(outbox))
    outbox.tables.partitions[0].leased_until = datetime(2100, 1, 1, tzinfo=UTC)
    acquire_partition(registered_store(outbox, "b"))


def test_read_returns_only_committed_rows_in_id_order(outbox: MemoryOutbox) -> None:
    store = registered_store(outbox)
    acquire_partition(store)
    late, other = outbox.begin(), outbox.begin()
    assert late.add([message(1)]) == [1]
    outbox.add([message(2)])
    other.add([message(3)])
    assert len(store.open_transactions() or ()) == 2
    assert [delivery.key.id for delivery in read(store)] == [2]
    late.commit()
    other.rollback()
    assert [delivery.key.id for delivery in read(store)] == [1, 2]
    assert store.find_stragglers([Span(0, 1)]) == [0]
    assert store.open_transactions() == frozenset()


def test_read_respects_the_byte_limit_but_returns_at_least_one_row(outbox: MemoryOutbox) -> None:
    outbox.add([message(1, payload=b"x" * 10), message(2, payload=b"x" * 10), message(3, payload=b"x" * 10)])
    store = registered_store(outbox)
    acquire_partition(store)
    result = store.read([Span(0, 0)], 10, 25, ())
    assert ([delivery.key.id for delivery in result.deliveries], result.more) == ([1, 2], True)
    assert len(store.read([Span(0, 0)], 10, 1, ()).deliveries) == 1
    held = store.read([Span(0, 1)], 10, 1, [hash_of("k")])
    assert ([delivery.message.payload for delivery in held.deliveries], held.more) == ([b"", b""], False)


def test_former_owner_reads_nothing_because_its_holds_are_stale(outbox: MemoryOutbox, clock: FakeClock) -> None:
    outbox.add([message(1), message(2)])
    first, second = registered_store(outbox), registered_store(outbox, "b")
    acquire_partition(first)
    clock.advance(10)
    lease = acquire_partition(second).lease
    head, later = read(second)
    held = Settlement(
        [progress(lease)],
        parked=[parked(head, "DEAD"), parked(later, "HELD")],
        holds=[Hold(ordering_key_of(head), "dead", 1, None, "orders", "no")],
    )
    second.settle(held)
    outbox.add([message(3)])

    assert read(first) == []
    assert first.read_parked(ordering_key_of(head), 10, 1_000).deliveries == []
    assert [delivery.key.id for delivery in read(second)] == [3]


def test_delivery_without_an_event_is_read_as_dangling(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    outbox.delete_event_row(1)
    store = registered_store(outbox)
    acquire_partition(store)
    result = store.read([Span(0, 0)], 10, 1_000, ())
    assert (result.deliveries, [delivery.key.id for delivery in result.dangling]) == ([], [1])


def test_settlement_can_be_repeated_after_its_response_was_lost(outbox: MemoryOutbox) -> None:
    outbox.add([message(1), message(2)])
    store = registered_store(outbox)
    lease = acquire_partition(store).lease
    first, second = read(store)
    settlement = Settlement([progress(lease)], sent=[Sent(first.key, 0, 7)], parked=[parked(second, "RETRY", due_in=1)])

    def lose_response(name: str, when: str) -> None:
        if when == "after":
            raise DatabaseUnavailableError(name)

    store.fault = lose_response
    with pytest.raises(DatabaseUnavailableError):
        store.settle(settlement)
    store.fault = None
    again = store.settle(settlement)

    assert (again.sent, again.parked, again.vanished) == (1, 1, ())
    assert outbox.states() == {(1, 0): "SENT", (2, 0): "RETRY"}


def test_externally_deleted_row_gets_a_receipt_and_is_reported_as_vanished(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    store = registered_store(outbox)
    lease = acquire_partition(store).lease
    (delivery,) = read(store)
    outbox.tables.ready.clear()
    settled = store.settle(Settlement([progress(lease)], sent=[Sent(delivery.key, 0, 0)]))
    assert (settled.sent, settled.vanished) == (0, (delivery.key,))
    assert outbox.states() == {(1, 0): "SENT"}


def test_held_deliveries_are_read_in_order_and_the_hold_remains_until_all_are_sent(outbox: MemoryOutbox) -> None:
    outbox.add([message(n) for n in (1, 2, 3)])
    store = registered_store(outbox)
    lease = acquire_partition(store).lease
    head, second, third = read(store)
    ordering_key = ordering_key_of(head)
    hold = Hold(ordering_key, "backoff", 1, 5.0, "orders", "no")
    store.settle(
        Settlement(
            [progress(lease)],
            parked=[parked(head, "RETRY", due_in=5), parked(second, "HELD"), parked(third, "HELD")],
            holds=[hold],
        )
    )
    assert (read(store), store.holds([0], drain_only=False)) == ([], [hold])

    result = store.read_parked(ordering_key, 2, 1_000)
    assert ([delivery.key.id for delivery in result.deliveries], result.more) == ([1, 2], True)
    sent = [SentParked(delivery.key, delivery.key_hash, 0, 0) for delivery in result.deliveries]
    settled = store.settle(Settlement([progress(lease)], sent_parked=sent, freed=[ordering_key]))
    assert (settled.sent, settled.kept) == (2, (ordering_key,))

    remaining = store.read_parked(ordering_key, 2, 1_000).deliveries
    assert [delivery.key.id for delivery in remaining] == [3]
    sent = [SentParked(remaining[0].key, remaining[0].key_hash, 0, 0)]
    assert store.settle(Settlement([progress(lease)], sent_parked=sent, freed=[ordering_key])).kept == ()
    assert store.holds([0], drain_only=False) == []


def test_destination_hold_covers_all_keys_without_their_own_hold(outbox: MemoryOutbox) -> None:
    outbox.add([message(1, "a"), message(2, "b"), message(3, "c"), message(4, "a")])
    store = registered_store(outbox)
    lease = acquire_partition(store).lease
    rows = read(store)
    destination_key = OrderingKey(0, EVERY_KEY, hash_of("orders"))
    held_key = ordering_key_of(rows[1])
    holds = [Hold(destination_key, "outage", 1, 1.0, "orders", "down"), Hold(held_key, "dead", 2, None, "orders", "no")]
    store.settle(Settlement([progress(lease)], parked=[parked(delivery, "HELD") for delivery in rows], holds=holds))

    first_page = store.read_parked(destination_key, 2, 1_000).deliveries
    sent = [SentParked(delivery.key, delivery.key_hash, 0, 0) for delivery in first_page]
    store.settle(Settlement([progress(lease)], sent_parked=sent))
    remaining = store.read_parked(destination_key, 2, 1_000).deliveries

    actual = [(delivery.key_hash, delivery.key.id) for delivery in [*first_page, *remaining]]
    assert actual == sorted((delivery.key_hash, delivery.key.id) for delivery in rows if delivery is not rows[1])


def test_due_rows_become_ready_and_lower_the_watermark_unless_they_are_held(
    outbox: MemoryOutbox, clock: FakeClock
) -> None:
    outbox.add([message(1, "a"), message(2, "b"), message(3, "c")])
    outbox.add([message(4, "d")], available_in=5)
    store = registered_store(outbox)
    lease = acquire_partition(store).lease
    first, second, third = read(store)
    store.settle(
        Settlement(
            [progress(lease, low_watermark=3)],
            parked=[parked(first, "RETRY", due_in=5), parked(second, "RETRY", due_in=5), parked(third, "DEAD")],
            holds=[Hold(ordering_key_of(first), "backoff", 1, 5.0, "orders", "no")],
        )
    )
    assert store.move_due([lease], 10) == {}
    clock.advance(5)
    assert store.has_work([Span(0, 3)])[:3] == (False, True, False)
    assert store.move_due([lease._replace(nonce=-1)], 10) == {}
    assert store.move_due([lease], 10) == {0: 2}
    assert outbox.states() == {(1, 0): "RETRY", (2, 0): "PENDING", (3, 0): "DEAD", (4, 0): "PENDING"}
    assert outbox.tables.partitions[0].low_watermark == 1


def test_claim_count_increases_until_an_outcome_is_settled(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    store = registered_store(outbox)
    lease = acquire_partition(store).lease
    (delivery,) = read(store)
    assert [store.count_isolated_attempt(lease, delivery.key, parked=False) for _ in range(2)] == [1, 2]
    assert store.count_isolated_attempt(lease._replace(nonce=-1), delivery.key, parked=False) == 0
    store.settle(Settlement([progress(lease)], parked=[parked(delivery, "RETRY", due_in=0)]))
    assert store.count_isolated_attempt(lease, delivery.key, parked=True) == 1


def test_replaying_a_dead_letter_drains_its_hold(outbox: MemoryOutbox) -> None:
    outbox.add([message(1), message(2)])
    store = registered_store(outbox)
    lease = acquire_partition(store).lease
    head, second = read(store)
    hold = Hold(ordering_key_of(head), "dead", 1, None, "orders", "no")
    store.settle(Settlement([progress(lease)], parked=[parked(head, "DEAD"), parked(second, "HELD")], holds=[hold]))
    assert store.holds([0], drain_only=True) == []
    outbox.replay(1)
    assert store.has_work([Span(0, 2)]).drain
    (draining,) = store.holds([0], drain_only=True)
    assert [delivery.key.id for delivery in store.read_parked(draining.ordering_key, 10, 1_000).deliveries] == [1, 2]


def test_event_has_one_delivery_per_destination(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)], [Destination("audit", None)])
    store = registered_store(outbox)
    acquire_partition(store)
    assert [(delivery.key.destination_no, delivery.message.destination) for delivery in read(store)] == [
        (0, "orders"),
        (1, "audit"),
    ]
