"""Conformance tests for the store methods that read deliveries and that check for new work."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest

from pillarbox.core.relay.store import EVERY_KEY, PendingWork, Span
from pillarbox.events.destination import Destination
from pillarbox.events.partitions import hash_of, partition_of
from tests.support.store.harness import (
    LONGER_THAN_A_LEASE,
    MAX_BYTES,
    PARTITIONS,
    StoreHarness,
    event,
    hold_on,
    keys_in_partition,
    ordering_key_of,
    park,
    require_capability,
)


class ReadingConformance:
    """Read tests, included in `StoreConformance`."""

    def test_deliveries_are_read_complete_and_ordered_by_partition_and_id(self, harness: StoreHarness) -> None:
        messages = [event(key=f"key-{n % 7}", headers='{"a":"ü☃"}', routing_key="r") for n in range(60)]
        messages.append(event(key=None, aggregate_type=None, aggregate_id=None, payload=b"\x00\xff\xfe\xff"))
        row_ids = harness.under_test.add(messages, [Destination("more", "there"), Destination("ünï")])
        relay = harness.relay()
        relay.acquire()

        deliveries = relay.read()
        assert [delivery.key for delivery in deliveries] == sorted(delivery.key for delivery in deliveries)
        assert len(deliveries) == 61 * 3

        by_id_and_destination = {(delivery.key.id, delivery.key.destination_no): delivery for delivery in deliveries}
        for row_id, message in zip(row_ids, messages, strict=True):
            key_hash = hash_of(message.event_id if message.key is None else message.key)
            for destination_no, route in enumerate(
                [(message.destination, message.routing_key), ("more", "there"), ("ünï", None)]
            ):
                delivery = by_id_and_destination[row_id, destination_no]
                assert delivery.message == message._replace(destination=route[0], routing_key=route[1])
                assert (
                    delivery.key_hash,
                    delivery.key.partition_no,
                    delivery.attempts,
                    delivery.isolated_attempts,
                ) == (
                    key_hash,
                    partition_of(key_hash),
                    0,
                    0,
                )

    def test_only_rows_above_the_start_of_the_span_are_read(self, harness: StoreHarness) -> None:
        row_ids = harness.add(5, key="k")
        partition_no = partition_of(hash_of("k"))
        relay = harness.relay()
        relay.acquire()
        reading = relay.store.read([Span(partition_no, row_ids[1])], 2, MAX_BYTES, ())
        assert [delivery.key.id for delivery in reading.deliveries] == row_ids[2:4]
        assert reading.more
        rest = relay.store.read([Span(partition_no, row_ids[3])], 2, MAX_BYTES, ())
        assert ([delivery.key.id for delivery in rest.deliveries], rest.more) == (row_ids[4:], False)
        assert relay.store.read([], 10, MAX_BYTES, ()).deliveries in ([], ())

    def test_each_span_has_its_own_bounds_and_the_lowest_span_is_read_first(self, harness: StoreHarness) -> None:
        in_first = harness.add_to_partitions(1, 1, 1, 1)
        in_second = harness.add_to_partitions(2, 2)
        store = harness.relay().enter().store
        spans = [Span(2, 0, in_second[0]), Span(1, in_first[2]), Span(1, in_first[0], in_first[1])]

        for limit, more in ((9, False), (2, True)):
            reading = store.read(spans, limit, MAX_BYTES, ())
            assert [delivery.key.id for delivery in reading.deliveries] == [*in_first[1::2], in_second[0]][:limit]
            assert reading.more == more

    def test_row_that_returns_to_the_queue_is_read_before_newer_ones(self, harness: StoreHarness) -> None:
        first, *_ = harness.add(3, key="k")
        relay = harness.relay().enter()
        relay.settle(parked=[park(relay.read()[0], "RETRY", 0.0)])
        harness.under_test.advance_time(1)
        relay.store.move_due(relay.leases, 10)

        reading = relay.store.read([Span(partition_of(hash_of("k")), 0)], 1, MAX_BYTES, ())

        assert [delivery.key.id for delivery in reading.deliveries] == [first]

    def test_byte_limit_ends_a_read_but_allows_at_least_one_event(self, harness: StoreHarness) -> None:
        sizes = [10, 40_000, 30, 2_000_000, 50, 16_384, 16_385]
        harness.under_test.add([event(key="k", payload=b"x" * size) for size in sizes])
        relay = harness.relay()
        relay.acquire()
        read_sizes: list[int] = []
        after = 0
        for _ in range(20):
            reading = relay.store.read([Span(partition_of(hash_of("k")), after)], 100, 50_000, ())
            batch_sizes = [len(delivery.message.payload) for delivery in reading.deliveries]
            assert sum(batch_sizes) <= 50_000 or len(batch_sizes) <= 1
            read_sizes += batch_sizes
            if not reading.more or not batch_sizes:
                break
            after = reading.deliveries[-1].key.id

        assert read_sizes == sizes

    def test_relay_reads_nothing_from_a_partition_that_it_has_lost(self, harness: StoreHarness) -> None:
        """The former owner does not know about new holds, so it could publish events out of order if it read them."""
        harness.under_test.add([event(key="k") for _ in range(3)])
        stalled = harness.relay("a")
        other = harness.relay("b")
        stalled.acquire()
        deliveries = stalled.read()
        stalled.settle(parked=[park(deliveries[0], "RETRY", 0.0)], holds=[hold_on(deliveries[0], "backoff", 0.0)])
        assert [delivery.key for delivery in stalled.read()] == [delivery.key for delivery in deliveries[1:]]
        ordering_key = ordering_key_of(deliveries[0])
        assert len(stalled.store.read_parked(ordering_key, 9, MAX_BYTES).deliveries) == 1
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        other.acquire([ordering_key.partition_no])
        assert stalled.read() == []
        assert list(stalled.store.read_parked(ordering_key, 9, MAX_BYTES).deliveries) == []
        assert [delivery.key for delivery in other.read()] == [delivery.key for delivery in deliveries[1:]]

    def test_relay_reads_only_the_partitions_that_it_still_owns(self, harness: StoreHarness) -> None:
        """Another relay owns partition 1, and partition 2 has no owner."""
        harness.add_to_partitions(*[0, 1, 2, 12] * 2)
        relay = harness.relay("a").enter()
        held = relay.read()[::2]
        relay.settle(parked=[park(delivery, "HELD") for delivery in held])
        relay.store.release(relay.progress([1, 2]))
        harness.relay("b").acquire([1])

        assert [delivery.key.partition_no for delivery in relay.read()] == [0, 12]
        readings = [relay.store.read_parked(ordering_key_of(delivery), 9, MAX_BYTES) for delivery in held]
        assert [len(reading.deliveries) for reading in readings] == [1, 0, 0, 1]

    def test_deliveries_of_held_keys_are_read_without_their_payload(self, harness: StoreHarness) -> None:
        harness.under_test.add([event(key=key, payload=b"x" * size) for key in "ab" for size in (5, 50_000)])
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read(held=[hash_of("a")])
        sizes = {(delivery.message.key, len(delivery.message.payload)) for delivery in deliveries}
        assert sizes == {("a", 0), ("b", 5), ("b", 50_000)}

    def test_a_row_without_its_event_is_dangling(self, harness: StoreHarness) -> None:
        first, lost, last = harness.add(3, key="k")
        harness.under_test.delete_event_row(lost)
        relay = harness.relay()
        relay.acquire()
        reading = relay.store.read([Span(partition_of(hash_of("k")), 0)], 10, MAX_BYTES, ())
        assert [delivery.key.id for delivery in reading.deliveries] == [first, last]
        assert [(delivery.key.id, delivery.key_hash) for delivery in reading.dangling] == [(lost, hash_of("k"))]
        assert relay.store.read([Span(partition_of(hash_of("k")), 0)], 2, MAX_BYTES, ()).more

    def test_late_commit_is_read_before_later_events_of_its_key(self, harness: StoreHarness) -> None:
        """IDs are not committed in order.

        The relay reads ID 7. Then IDs 5 and 8 are committed, both with the key "k". It must not read 8 without 5.
        """
        require_capability(harness.under_test.capabilities.sees_open_writers, "sees_open_writers")
        relay = harness.relay()
        relay.acquire()
        writer = harness.under_test.begin()
        (five,) = writer.add([event(key="k")])
        (seven,) = harness.add(1, key="other")
        assert [delivery.key.id for delivery in relay.read()] == [seven]
        writer.commit()
        (eight,) = harness.add(1, key="k")
        assert [delivery.key.id for delivery in relay.read() if delivery.message.key == "k"] == [five, eight]

    def test_open_transactions_are_listed_until_they_end(self, harness: StoreHarness) -> None:
        require_capability(harness.under_test.capabilities.sees_open_writers, "sees_open_writers")
        relay = harness.relay()
        relay.acquire()
        if relay.store.open_transactions() is None:
            pytest.skip("this database does not report open transactions")

        for end in ("commit", "rollback"):
            others = relay.store.open_transactions() or frozenset()  # unrelated transactions on the same server
            writer_ids: frozenset[str] = frozenset()
            # The writer's transaction can get the same identifier as an older one. Retry until its identifier is new.
            while not writer_ids:
                writer = harness.under_test.begin()
                writer.add([event()])
                writer_ids = _eventually(lambda: relay.store.open_transactions(), bool) - others
                if not writer_ids:
                    writer.rollback()

            getattr(writer, end)()
            _eventually(lambda: relay.store.open_transactions(), writer_ids.isdisjoint)

    def test_has_work_reports_ready_rows_draining_holds_and_the_relay_count(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        relay.acquire()
        spans = [Span(partition_no, 0) for partition_no in range(PARTITIONS)]
        assert relay.store.has_work(spans) == PendingWork(ready=False, due=False, drain=False, relays=1)
        last_row_id = harness.add(2, key="k")[1]
        assert relay.store.has_work(spans).ready
        assert not relay.store.has_work([Span(partition_no, last_row_id) for partition_no in range(PARTITIONS)]).ready
        first, second = relay.read()
        relay.settle(parked=[park(first, "RETRY", 30.0), park(second, "HELD")], holds=[hold_on(first, "backoff", 30.0)])
        assert relay.store.has_work(spans) == PendingWork(ready=False, due=False, drain=False, relays=1)
        harness.under_test.set_mode(ordering_key_of(first), "drain")
        assert relay.store.has_work(spans) == PendingWork(ready=False, due=False, drain=True, relays=1)
        harness.relay("b")
        assert relay.store.has_work(spans).relays == 2

    def test_has_work_reports_a_due_row_unless_it_is_held(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        relay.acquire()
        harness.add(2)
        spans = [Span(partition_no, 0) for partition_no in range(PARTITIONS)]
        not_held, held = relay.read()

        relay.settle(
            parked=[park(not_held, "RETRY", 30.0), park(held, "RETRY", 30.0)],
            holds=[hold_on(held, "backoff", 30.0)],
        )
        assert not relay.store.has_work(spans).due

        harness.under_test.advance_time(31)
        assert relay.store.has_work(spans).due
        assert not relay.store.has_work([Span(held.key.partition_no, 0)]).due or (
            held.key.partition_no == not_held.key.partition_no
        )

    def test_stragglers_are_found_only_at_or_below_the_low_watermark(self, harness: StoreHarness) -> None:
        row_ids = harness.add(2, key="k")
        partition_no = partition_of(hash_of("k"))
        relay = harness.relay()
        relay.acquire()
        # In the events' own partition, the watermark is just below the first event.
        watermarks = [Span(n, row_ids[0] - 1 if n == partition_no else row_ids[0]) for n in range(PARTITIONS)]
        assert list(relay.store.find_stragglers(watermarks)) == []
        assert list(relay.store.find_stragglers([Span(n, row_ids[0]) for n in range(PARTITIONS)])) == [partition_no]
        assert list(relay.store.find_stragglers([])) == []

    def test_stragglers_are_found_in_each_partition_by_its_own_low_watermark(self, harness: StoreHarness) -> None:
        first, _, third = harness.add_to_partitions(1, 2, 3)
        store = harness.relay().enter().store
        assert list(store.find_stragglers([Span(1, first), Span(2, first), Span(3, third)])) == [1, 3]

    # Due rows

    def test_due_rows_become_ready_with_their_attempts_and_lower_the_low_watermark(self, harness: StoreHarness) -> None:
        first, second = harness.add(2, key="k")
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        relay.settle(parked=[park(deliveries[0], "RETRY", 30.0), park(deliveries[1], "DEAD")])
        partition_no = deliveries[0].key.partition_no
        harness.under_test.edit_partition(partition_no, low_watermark=second)

        assert dict(relay.store.move_due(relay.leases, 10)) == {}
        harness.under_test.advance_time(31)
        assert dict(relay.store.move_due([], 10)) == {}
        assert dict(relay.store.move_due(relay.leases, 10)) == {partition_no: first}
        (moved,) = relay.read()
        assert (moved.key, moved.attempts) == (deliveries[0].key, 1)

        relay.store.release(relay.progress([n for n in range(PARTITIONS) if n != partition_no]))
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        other = harness.relay("b")
        assert other.acquire([partition_no])[0].low_watermark == first - 1

    def test_scheduled_rows_become_ready_when_they_are_due(self, harness: StoreHarness) -> None:
        row_id = harness.under_test.schedule(event(key="k"), 600.0)
        relay = harness.relay()
        relay.acquire()
        assert (relay.read(), dict(relay.store.move_due(relay.leases, 10))) == ([], {})
        harness.under_test.advance_time(601)
        relay.store.renew(60.0, relay.leases)
        assert relay.store.has_work([Span(number, 0) for number in range(PARTITIONS)]).due
        assert list(relay.store.move_due(relay.leases, 10).values()) == [row_id]
        assert [delivery.key.id for delivery in relay.read()] == [row_id]

    def test_move_lowers_each_low_watermark_below_its_oldest_row_and_raises_none(self, harness: StoreHarness) -> None:
        """In partition 1, the oldest row is neither the first nor the last by key hash or due time."""
        low, middle, high = sorted(keys_in_partition(1, 3), key=hash_of)
        oldest, *_ = harness.under_test.add([event(key=key) for key in (middle, low, high)])
        in_second, in_third, last = harness.add_to_partitions(2, 3, 4)
        relay = harness.relay().enter()
        due = relay.read()[:5]
        delays = (2, 1, 3, 1, 1)
        relay.settle(parked=[park(delivery, "RETRY", delay) for delivery, delay in zip(due, delays, strict=True)])
        for number in (1, 3, 4):
            harness.under_test.edit_partition(number, low_watermark=last)
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)

        assert dict(relay.store.move_due(relay.leases, 10)) == {1: oldest, 2: in_second, 3: in_third}

        acquired = harness.relay("b").acquire([1, 2, 3, 4])
        assert [partition.low_watermark for partition in acquired] == [oldest - 1, 0, in_third - 1, last]

    def test_move_takes_only_the_due_delivery_of_an_event(self, harness: StoreHarness) -> None:
        (row_id,) = harness.under_test.add([event()], [Destination("audit"), Destination("mail")])
        relay = harness.relay().enter()
        later, due, dead = relay.read()
        relay.settle(parked=[park(later, "RETRY", 600.0), park(due, "RETRY", 1.0), park(dead, "DEAD")])
        harness.under_test.advance_time(2)

        relay.store.move_due(relay.leases, 10)

        assert relay.read() == [due._replace(attempts=1)]
        assert list(harness.under_test.parked()) == [(row_id, 0), (row_id, 2)]

    def test_due_rows_are_not_moved_under_a_hold_or_with_a_stale_lease(self, harness: StoreHarness) -> None:
        """Each of the partitions 1 to 5 has a retry and a scheduled event. Nothing blocks those of partition 5."""
        numbers = range(1, 6)
        harness.add_to_partitions(*numbers)
        for number in numbers:
            harness.under_test.schedule(event(key=keys_in_partition(number, 1)[0]), 30.0)
        relay = harness.relay().enter()
        first, second, third, *_ = retries = relay.read()
        relay.settle(
            parked=[park(delivery, "RETRY", 1.0) for delivery in retries],
            holds=[hold_on(first, "backoff", 1.0), hold_on(second, "outage", 1.0, EVERY_KEY), hold_on(third, "drain")],
        )
        relay.store.release(relay.progress([4]))
        harness.under_test.advance_time(31)

        assert list(relay.store.move_due(relay.leases, 10)) == [5]
        assert harness.states() == [*["RETRY"] * 4, "PENDING", *["SCHEDULED"] * 4, "PENDING"]

    def test_only_a_hold_on_the_same_key_and_destination_blocks_due_rows(self, harness: StoreHarness) -> None:
        harness.add(1, key="k")
        harness.add(1, key="k", destination="others")
        scheduled = [harness.under_test.schedule(event(key="k"), 600.0) for _ in range(2)]
        relay = harness.relay()
        relay.acquire()
        first, other = relay.read()
        relay.settle(
            parked=[park(first, "RETRY", 600.0), park(other, "DEAD")],
            holds=[hold_on(other, "dead"), hold_on(other, "outage", 5.0, EVERY_KEY)],
        )
        harness.under_test.advance_time(601)
        relay.store.move_due(relay.leases, 10)
        assert [delivery.key.id for delivery in relay.read()] == [first.key.id, *scheduled]

    def test_a_backlog_of_retries_and_a_backlog_of_scheduled_rows_both_advance(self, harness: StoreHarness) -> None:
        retries = harness.add(3, key="k")
        scheduled = [harness.under_test.schedule(event(key="k"), 600.0 + n) for n in range(3)]
        relay = harness.relay()
        relay.acquire()
        relay.settle(parked=[park(delivery, "RETRY", 1.0 + n) for n, delivery in enumerate(relay.read())])
        harness.under_test.advance_time(610)
        relay.store.move_due(relay.leases, 2)
        assert [delivery.key.id for delivery in relay.read()] == [*retries[:2], *scheduled[:2]]

    def test_limited_move_takes_the_most_overdue_rows_first(self, harness: StoreHarness) -> None:
        harness.add(4, key="k")
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        relay.settle(parked=[park(delivery, "RETRY", 10.0 - n) for n, delivery in enumerate(deliveries)])
        harness.under_test.advance_time(11)
        assert list(relay.store.move_due(relay.leases, 2).values()) == [deliveries[2].key.id]
        assert [delivery.key.id for delivery in relay.read()] == [deliveries[2].key.id, deliveries[3].key.id]

    # Parked rows

    def test_parked_rows_of_a_key_are_read_in_pages_ordered_by_id(self, harness: StoreHarness) -> None:
        harness.under_test.add([event(key="k") for _ in range(5)], [Destination("other")])
        relay = harness.relay()
        relay.acquire()
        deliveries = [delivery for delivery in relay.read() if delivery.key.destination_no == 0]
        others = [delivery for delivery in relay.read() if delivery.key.destination_no == 1]

        relay.settle(
            parked=[
                park(deliveries[0], "RETRY", 30.0),
                park(deliveries[1], "DEAD"),
                *(park(delivery, "HELD") for delivery in [*deliveries[2:], *others]),
            ],
            holds=[hold_on(deliveries[0], "backoff", 30.0)],
        )

        waiting = [deliveries[0], *deliveries[2:]]
        ordering_key = ordering_key_of(deliveries[0])
        reading = relay.store.read_parked(ordering_key, 2, MAX_BYTES)
        assert [delivery.key for delivery in reading.deliveries] == [delivery.key for delivery in waiting[:2]]
        assert (reading.deliveries[0].attempts, reading.deliveries[0].message) == (1, deliveries[0].message)
        assert reading.more

        relay.settle(sent_parked=reading.deliveries)
        rest = relay.store.read_parked(ordering_key, 2, MAX_BYTES)
        assert [delivery.key for delivery in rest.deliveries] == [delivery.key for delivery in waiting[2:]]

    def test_parked_rows_are_read_complete_and_in_order_whatever_their_state(self, harness: StoreHarness) -> None:
        """A replay can leave a retry between held rows."""
        messages = [event(key="k", payload=b"x" * size) for size in (5, 50_000, 5)]
        harness.under_test.add(messages)
        relay = harness.relay().enter()
        first, second, third = relay.read()
        for row in (park(third, "HELD"), park(second, "RETRY", 0.0), park(first, "HELD")):
            relay.settle(parked=[row])

        reading = relay.store.read_parked(ordering_key_of(first), 9, MAX_BYTES)

        assert ([delivery.message for delivery in reading.deliveries], reading.more) == (messages, False)

    def test_parked_rows_of_a_destination_are_read_by_key_except_keys_with_their_own_hold(
        self, harness: StoreHarness
    ) -> None:
        keys = keys_in_partition(0, 4)
        harness.under_test.add(
            [event(key=key, destination=destination) for key in keys * 2 for destination in ("there", "else")]
        )
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        separately_held = next(
            delivery
            for delivery in deliveries
            if (delivery.message.key, delivery.message.destination) == (keys[0], "there")
        )
        relay.settle(
            parked=[park(delivery, "HELD") for delivery in deliveries],
            holds=[hold_on(separately_held, "outage", 5.0, EVERY_KEY), hold_on(separately_held, "dead")],
        )
        expected = sorted(
            (
                delivery
                for delivery in deliveries
                if delivery.message.destination == "there" and delivery.message.key != keys[0]
            ),
            key=lambda delivery: (delivery.key_hash, delivery.key),
        )
        ordering_key = ordering_key_of(separately_held)._replace(key_hash=EVERY_KEY)
        read_keys = []
        while page := relay.store.read_parked(ordering_key, 4, MAX_BYTES).deliveries:
            read_keys += [delivery.key for delivery in page]
            relay.settle(sent_parked=page)

        assert read_keys == [delivery.key for delivery in expected]

    def test_holds_are_listed_with_the_mode_that_an_operator_set(self, harness: StoreHarness) -> None:
        harness.add(2)
        relay = harness.relay()
        relay.acquire()
        first, other = relay.read()
        relay.settle(holds=[hold_on(first, "backoff", 30.0), hold_on(other, "dead")])

        holds = relay.store.holds(range(PARTITIONS), drain_only=False)
        assert [hold._replace(due_in=None) for hold in holds] == sorted(
            [hold_on(first, "backoff"), hold_on(other, "dead")], key=lambda hold: hold.ordering_key
        )
        (backoff,) = [hold for hold in holds if hold.mode == "backoff"]
        assert backoff.due_in is not None
        assert 25 < backoff.due_in <= 30

        assert list(relay.store.holds(range(PARTITIONS), drain_only=True)) == []
        harness.under_test.set_mode(ordering_key_of(other), "drain")
        assert [hold.ordering_key for hold in relay.store.holds(range(PARTITIONS), drain_only=True)] == [
            ordering_key_of(other)
        ]
        assert list(relay.store.holds([], drain_only=False)) == []


def _eventually(read: Callable[[], frozenset[str] | None], condition: Callable[[Any], bool]) -> frozenset[str]:
    """Call `read` until its result meets the condition.

    The first results can be stale, because MySQL refreshes its list of transactions only after nobody has read the list
    for 0.1 seconds. Frequent calls are safe, because the store limits how often it queries MySQL.
    """
    deadline = time.monotonic() + 30.0
    while (transactions := read()) is None or not condition(transactions):  # None means temporarily unknown
        assert time.monotonic() < deadline, f"The open transactions are still {transactions} after 30 seconds"
        time.sleep(0.02)
    return transactions
