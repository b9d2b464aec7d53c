"""The store in memory, which is the executable specification of all others."""

from datetime import UTC, datetime
from typing import Literal

import pytest

from pillarbox.clock import FakeClock
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.events.partitions import hash_of
from pillarbox.relay.store import (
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
from pillarbox_lab.memory_store.outbox import MemoryOutbox
from pillarbox_lab.memory_store.store import MemoryStore

MADE = datetime(2026, 1, 1, tzinfo=UTC)


def message(number: int, key: str = "k", destination: str = "orders", payload: bytes = b"x") -> Message:
    return Message(f"e-{number}", "t", 1, None, None, key, MADE, None, "text/plain", payload, destination, None)


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def outbox(clock: FakeClock) -> MemoryOutbox:
    return MemoryOutbox(clock, partitions=1)


def entered(outbox: MemoryOutbox, relay_id: str = "a", lease: float = 10.0) -> MemoryStore:
    store = MemoryStore(outbox, relay_id=relay_id, lease=lease)
    store.register(lease)
    return store


def acquired(store: MemoryStore) -> Partition:
    (partition,) = store.acquire([0])
    return partition


def going_on(lease: Lease, low_watermark: int = 0, in_flight_max_id: int = 0) -> Progress:
    return Progress(lease, low_watermark, in_flight_max_id, 0, 0)


def parked(delivery: Delivery, state: Literal["RETRY", "HELD", "DEAD"], due_in: float | None = None) -> Parked:
    return Parked(delivery.key, ordering_key_of(delivery), state, due_in, 1, "no")


def ordering_key_of(delivery: Delivery) -> OrderingKey:
    return OrderingKey(delivery.key.partition_no, delivery.key_hash, hash_of(delivery.message.destination))


def read(store: MemoryStore, after: int = 0, limit: int = 100) -> list[Delivery]:
    return list(store.read([Span(0, after)], limit, 10**9, ()).deliveries)


def test_it_is_a_store(outbox: MemoryOutbox) -> None:
    store: Store = entered(outbox)
    assert store.members().relays == ["a"]


def test_a_partition_has_one_owner_until_its_lease_ends_and_the_old_one_settles_nothing_then(
    outbox: MemoryOutbox, clock: FakeClock
) -> None:
    outbox.add([message(1)])
    first, second = entered(outbox), entered(outbox, "b")
    old = acquired(first).lease
    (delivery,) = read(first)
    assert second.acquire([0]) == []
    clock.advance(10)
    acquired(second)

    settled = first.settle(Settlement([going_on(old)], sent=[Sent(delivery.key, 0, 0)]))

    assert (settled.sent, settled.lost) == (0, (old,))
    assert outbox.states() == {(1, 0): "PENDING"}
    assert first.renew(10, [old]) == [old]


def test_renewal_and_settlement_both_prolong_the_lease(outbox: MemoryOutbox, clock: FakeClock) -> None:
    first, second = entered(outbox), entered(outbox, "b")
    lease = acquired(first).lease
    clock.advance(9)
    assert first.renew(10, [lease]) == []
    clock.advance(9)
    assert first.settle(Settlement([going_on(lease)])).lost == ()
    clock.advance(9)
    assert second.acquire([0]) == []
    (state,) = second.members().partitions
    assert (state.owner, state.free, state.free_in) == ("a", False, 1.0)


def test_released_partition_is_free_immediately_and_counts_no_crash(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    first, second = entered(outbox), entered(outbox, "b")
    first.release([going_on(acquired(first).lease, in_flight_max_id=1)])
    found = acquired(second)
    assert (found.recovery_max_id, found.crashes) == (0, 0)


def test_a_crash_is_counted_when_something_was_on_its_way(outbox: MemoryOutbox, clock: FakeClock) -> None:
    outbox.add([message(1), message(2)])
    first, second = entered(outbox), entered(outbox, "b")
    first.settle(Settlement([going_on(acquired(first).lease, in_flight_max_id=1_000)]))
    clock.advance(10)
    found = acquired(second)
    assert (found.recovery_max_id, found.crashes) == (2, 1), "bounded by the highest id there is"
    clock.advance(10)
    assert acquired(entered(outbox, "c")).crashes == 1, "nothing was on its way this time"


def test_an_impossible_lease_is_free(outbox: MemoryOutbox) -> None:
    acquired(entered(outbox))
    outbox.tables.partitions[0].leased_until = datetime(2100, 1, 1, tzinfo=UTC)
    acquired(entered(outbox, "b"))


def test_reading_is_by_id_and_sees_committed_rows_only(outbox: MemoryOutbox) -> None:
    store = entered(outbox)
    acquired(store)
    late, other = outbox.begin(), outbox.begin()
    assert late.add([message(1)]) == [1]
    outbox.add([message(2)])
    other.add([message(3)])
    assert len(store.open_transactions() or ()) == 2
    assert [one.key.id for one in read(store)] == [2]
    late.commit()
    other.rollback()
    assert [one.key.id for one in read(store)] == [1, 2]
    assert store.find_stragglers([Span(0, 1)]) == [0]
    assert store.open_transactions() == frozenset()


def test_reading_stops_at_the_bytes_but_after_at_least_one_row(outbox: MemoryOutbox) -> None:
    outbox.add([message(1, payload=b"x" * 10), message(2, payload=b"x" * 10), message(3, payload=b"x" * 10)])
    store = entered(outbox)
    acquired(store)
    found = store.read([Span(0, 0)], 10, 25, ())
    assert ([one.key.id for one in found.deliveries], found.more) == ([1, 2], True)
    assert len(store.read([Span(0, 0)], 10, 1, ()).deliveries) == 1
    held = store.read([Span(0, 1)], 10, 1, [hash_of("k")])
    assert ([one.message.payload for one in held.deliveries], held.more) == ([b"", b""], False)


def test_who_lost_the_partition_reads_nothing_for_it_knows_old_holds(outbox: MemoryOutbox, clock: FakeClock) -> None:
    outbox.add([message(1), message(2)])
    first, second = entered(outbox), entered(outbox, "b")
    acquired(first)
    clock.advance(10)
    lease = acquired(second).lease
    head, later = read(second)
    held = Settlement(
        [going_on(lease)],
        parked=[parked(head, "DEAD"), parked(later, "HELD")],
        holds=[Hold(ordering_key_of(head), "dead", 1, None, "orders", "no")],
    )
    second.settle(held)
    outbox.add([message(3)])

    assert read(first) == []
    assert first.read_parked(ordering_key_of(head), 10, 1_000).deliveries == []
    assert [one.key.id for one in read(second)] == [3]


def test_an_orphan_is_read_as_one(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    outbox.forget_event(1)
    store = entered(outbox)
    acquired(store)
    found = store.read([Span(0, 0)], 10, 1_000, ())
    assert (found.deliveries, [one.key.id for one in found.orphans]) == ([], [1])


def test_a_settlement_whose_answer_was_lost_recognises_its_own_traces(outbox: MemoryOutbox) -> None:
    outbox.add([message(1), message(2)])
    store = entered(outbox)
    lease = acquired(store).lease
    first, second = read(store)
    settlement = Settlement([going_on(lease)], sent=[Sent(first.key, 0, 7)], parked=[parked(second, "RETRY", due_in=1)])

    def lose_the_answer(name: str, when: str) -> None:
        if when == "after":
            raise DatabaseUnavailableError(name)

    store.fault = lose_the_answer
    with pytest.raises(DatabaseUnavailableError):
        store.settle(settlement)
    store.fault = None
    again = store.settle(settlement)

    assert (again.sent, again.parked, again.vanished) == (1, 1, ())
    assert outbox.states() == {(1, 0): "SENT", (2, 0): "RETRY"}


def test_a_row_that_somebody_removed_has_its_receipt_and_is_reported(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    store = entered(outbox)
    lease = acquired(store).lease
    (delivery,) = read(store)
    outbox.tables.ready.clear()
    settled = store.settle(Settlement([going_on(lease)], sent=[Sent(delivery.key, 0, 0)]))
    assert (settled.sent, settled.vanished) == (0, (delivery.key,))
    assert outbox.states() == {(1, 0): "SENT"}


def test_what_waits_behind_a_head_is_read_in_order_and_the_hold_stays_until_all_is_gone(outbox: MemoryOutbox) -> None:
    outbox.add([message(n) for n in (1, 2, 3)])
    store = entered(outbox)
    lease = acquired(store).lease
    head, second, third = read(store)
    ordering_key = ordering_key_of(head)
    hold = Hold(ordering_key, "backoff", 1, 5.0, "orders", "no")
    store.settle(
        Settlement(
            [going_on(lease)],
            parked=[parked(head, "RETRY", due_in=5), parked(second, "HELD"), parked(third, "HELD")],
            holds=[hold],
        )
    )
    assert (read(store), store.holds([0], drain_only=False)) == ([], [hold])

    found = store.read_parked(ordering_key, 2, 1_000)
    assert ([one.key.id for one in found.deliveries], found.more) == ([1, 2], True)
    gone = [SentParked(one.key, one.key_hash, 0, 0) for one in found.deliveries]
    settled = store.settle(Settlement([going_on(lease)], sent_parked=gone, freed=[ordering_key]))
    assert (settled.sent, settled.kept) == (2, (ordering_key,))

    rest = store.read_parked(ordering_key, 2, 1_000).deliveries
    assert [one.key.id for one in rest] == [3]
    gone = [SentParked(rest[0].key, rest[0].key_hash, 0, 0)]
    assert store.settle(Settlement([going_on(lease)], sent_parked=gone, freed=[ordering_key])).kept == ()
    assert store.holds([0], drain_only=False) == []


def test_the_hold_of_a_destination_covers_all_keys_without_one_of_their_own(outbox: MemoryOutbox) -> None:
    outbox.add([message(1, "a"), message(2, "b"), message(3, "c"), message(4, "a")])
    store = entered(outbox)
    lease = acquired(store).lease
    rows = read(store)
    whole = OrderingKey(0, EVERY_KEY, hash_of("orders"))
    own = ordering_key_of(rows[1])
    holds = [Hold(whole, "outage", 1, 1.0, "orders", "down"), Hold(own, "dead", 2, None, "orders", "no")]
    store.settle(Settlement([going_on(lease)], parked=[parked(one, "HELD") for one in rows], holds=holds))

    found = store.read_parked(whole, 2, 1_000).deliveries
    gone = [SentParked(one.key, one.key_hash, 0, 0) for one in found]
    store.settle(Settlement([going_on(lease)], sent_parked=gone))
    rest = store.read_parked(whole, 2, 1_000).deliveries

    got = [(one.key_hash, one.key.id) for one in [*found, *rest]]
    assert got == sorted((one.key_hash, one.key.id) for one in rows if one is not rows[1])


def test_due_rows_come_back_below_the_watermark_unless_something_holds_them(
    outbox: MemoryOutbox, clock: FakeClock
) -> None:
    outbox.add([message(1, "a"), message(2, "b"), message(3, "c")])
    outbox.add([message(4, "d")], available_in=5)
    store = entered(outbox)
    lease = acquired(store).lease
    one, two, three = read(store)
    store.settle(
        Settlement(
            [going_on(lease, low_watermark=3)],
            parked=[parked(one, "RETRY", due_in=5), parked(two, "RETRY", due_in=5), parked(three, "DEAD")],
            holds=[Hold(ordering_key_of(one), "backoff", 1, 5.0, "orders", "no")],
        )
    )
    assert store.move_due([lease], 10) == {}
    clock.advance(5)
    assert store.has_work([Span(0, 3)])[:3] == (False, True, False)
    assert store.move_due([lease._replace(nonce=-1)], 10) == {}
    assert store.move_due([lease], 10) == {0: 2}
    assert outbox.states() == {(1, 0): "RETRY", (2, 0): "PENDING", (3, 0): "DEAD", (4, 0): "PENDING"}
    assert outbox.tables.partitions[0].low_watermark == 1


def test_a_suspect_is_charged_until_an_outcome_is_settled(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)])
    store = entered(outbox)
    lease = acquired(store).lease
    (delivery,) = read(store)
    assert [store.increment_claims(lease, delivery.key, parked=False) for _ in range(2)] == [1, 2]
    assert store.increment_claims(lease._replace(nonce=-1), delivery.key, parked=False) == 0
    store.settle(Settlement([going_on(lease)], parked=[parked(delivery, "RETRY", due_in=0)]))
    assert store.increment_claims(lease, delivery.key, parked=True) == 1


def test_an_operator_lets_a_key_drain(outbox: MemoryOutbox) -> None:
    outbox.add([message(1), message(2)])
    store = entered(outbox)
    lease = acquired(store).lease
    head, second = read(store)
    hold = Hold(ordering_key_of(head), "dead", 1, None, "orders", "no")
    store.settle(Settlement([going_on(lease)], parked=[parked(head, "DEAD"), parked(second, "HELD")], holds=[hold]))
    assert store.holds([0], drain_only=True) == []
    outbox.replay(1)
    assert store.has_work([Span(0, 2)]).drain
    (now,) = store.holds([0], drain_only=True)
    assert [one.key.id for one in store.read_parked(now.ordering_key, 10, 1_000).deliveries] == [1, 2]


def test_an_event_has_a_row_for_each_destination(outbox: MemoryOutbox) -> None:
    outbox.add([message(1)], [Destination("audit", None)])
    store = entered(outbox)
    acquired(store)
    assert [(one.key.destination_no, one.message.destination) for one in read(store)] == [(0, "orders"), (1, "audit")]
