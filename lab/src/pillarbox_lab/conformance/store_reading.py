"""The store's contract, second part: what is read, in which order, and what a look finds."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest

from pillarbox.events.destination import Destination
from pillarbox.events.partitions import hash_of, partition_of
from pillarbox.relay.store import EVERY_KEY, Span
from pillarbox_lab.conformance.store_harness import StoreHarness, event, hold_on, needs, ordering_key_of, park


class ReadingConformance:
    """Reading and looking."""

    def test_rows_come_in_order_of_partition_and_id_with_all_that_belongs_to_them(self, harness: StoreHarness) -> None:
        messages = [event(key=f"key-{n % 7}", headers='{"a":"ü☃"}', routing_key="r") for n in range(60)]
        messages.append(event(key=None, aggregate_type=None, aggregate_id=None, payload=b"\x00\xff\xfe\xff"))
        numbers = harness.under_test.add(messages, [Destination("more", "there"), Destination("ünï")])
        relay = harness.relay()
        relay.acquire()
        found = relay.read()
        assert [one.key for one in found] == sorted(one.key for one in found)
        assert len(found) == 61 * 3
        by_place = {(one.key.id, one.key.destination_no): one for one in found}
        for number, message in zip(numbers, messages, strict=True):
            key_hash = hash_of(message.event_id if message.key is None else message.key)
            for destination_no, place in enumerate(
                [(message.destination, message.routing_key), ("more", "there"), ("ünï", None)]
            ):
                one = by_place[number, destination_no]
                assert one.message == message._replace(destination=place[0], routing_key=place[1])
                assert (one.key_hash, one.key.partition_no, one.attempts, one.claims) == (
                    key_hash,
                    partition_of(key_hash),
                    0,
                    0,
                )

    def test_only_rows_above_the_span_s_mark_are_read(self, harness: StoreHarness) -> None:
        numbers = harness.add(5, key="k")
        number = partition_of(hash_of("k"))
        relay = harness.relay()
        relay.acquire()
        reading = relay.store.read([Span(number, numbers[1])], 2, 10**6, ())
        assert [one.key.id for one in reading.deliveries] == numbers[2:4]
        assert reading.more
        rest = relay.store.read([Span(number, numbers[3])], 2, 10**6, ())
        assert ([one.key.id for one in rest.deliveries], rest.more) == (numbers[4:], False)
        assert relay.store.read([], 10, 10**6, ()).deliveries in ([], ())

    def test_the_budget_ends_a_reading_after_at_least_one_event(self, harness: StoreHarness) -> None:
        sizes = [10, 40_000, 30, 2_000_000, 50, 16_384, 16_385]
        harness.under_test.add([event(key="k", payload=b"x" * size) for size in sizes])
        relay = harness.relay()
        relay.acquire()
        found: list[int] = []
        after = 0
        for _ in range(20):
            reading = relay.store.read([Span(partition_of(hash_of("k")), after)], 100, 50_000, ())
            got = [len(one.message.payload) for one in reading.deliveries]
            assert sum(got) <= 50_000 or len(got) <= 1
            found += got
            if not reading.more or not got:
                break
            after = reading.deliveries[-1].key.id
        assert found == sizes

    def test_a_relay_that_lost_a_partition_reads_nothing_of_it(self, harness: StoreHarness) -> None:
        """C018: it was stalled, and does not know which keys wait by now."""
        harness.under_test.add([event(key="k") for _ in range(3)])
        stalled, other = harness.relay("a"), harness.relay("b")
        stalled.acquire()
        found = stalled.read()
        stalled.settle(parked=[park(found[0], "RETRY", 0.0)], holds=[hold_on(found[0], "backoff", 0.0)])
        assert [one.key for one in stalled.read()] == [one.key for one in found[1:]]
        ordering_key = ordering_key_of(found[0])
        assert len(stalled.store.read_parked(ordering_key, 9, 10**6).deliveries) == 1
        harness.under_test.pass_time(61)
        other.acquire([ordering_key.partition_no])
        assert stalled.read() == []
        assert list(stalled.store.read_parked(ordering_key, 9, 10**6).deliveries) == []
        assert [one.key for one in other.read()] == [one.key for one in found[1:]]

    def test_keys_that_are_held_come_without_payload(self, harness: StoreHarness) -> None:
        harness.under_test.add([event(key=key, payload=b"x" * size) for key in "ab" for size in (5, 50_000)])
        relay = harness.relay()
        relay.acquire()
        found = relay.read(held=[hash_of("a")])
        sizes = {(one.message.key, len(one.message.payload)) for one in found}
        assert sizes == {("a", 0), ("b", 5), ("b", 50_000)}

    def test_a_row_without_its_event_is_an_orphan(self, harness: StoreHarness) -> None:
        first, lost, last = harness.add(3, key="k")
        harness.under_test.lose_event(lost)
        relay = harness.relay()
        relay.acquire()
        reading = relay.store.read([Span(partition_of(hash_of("k")), 0)], 10, 10**6, ())
        assert [one.key.id for one in reading.deliveries] == [first, last]
        assert [(one.key.id, one.key_hash) for one in reading.orphans] == [(lost, hash_of("k"))]

    def test_a_late_commit_is_read_with_what_was_committed_before_it(self, harness: StoreHarness) -> None:
        """C012, C014: the trap. 7 is read, then 5 and 8 of another key commit: 8 is never seen without 5."""
        needs(harness.under_test.capabilities.sees_open_writers, "sees_open_writers")
        relay = harness.relay()
        relay.acquire()
        writer = harness.under_test.begin()
        (five,) = writer.add([event(key="k")])
        (seven,) = harness.add(1, key="other")
        assert [one.key.id for one in relay.read()] == [seven]
        writer.commit()
        (eight,) = harness.add(1, key="k")
        assert [one.key.id for one in relay.read() if one.message.key == "k"] == [five, eight]

    def test_open_writers_are_known_by_names_that_go_when_they_end(self, harness: StoreHarness) -> None:
        needs(harness.under_test.capabilities.sees_open_writers, "sees_open_writers")
        relay = harness.relay()
        relay.acquire()
        if relay.store.open_transactions() is None:
            pytest.skip("this database does not tell")
        for end in ("commit", "rollback"):
            others = relay.store.open_transactions() or frozenset()  # of whoever else works on this server
            named: frozenset[str] = frozenset()
            while not named:  # a name may stand for several: until ours stands for no older one
                writer = harness.under_test.begin()
                writer.add([event()])
                named = _eventually(lambda: relay.store.open_transactions(), bool) - others
                if not named:
                    writer.rollback()
            getattr(writer, end)()
            _eventually(lambda: relay.store.open_transactions(), named.isdisjoint)

    def test_a_look_tells_what_there_is_to_do(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        relay.acquire()
        spans = [Span(number, 0) for number in range(16)]
        assert relay.store.has_work(spans) == (False, False, False, 1)
        later = harness.add(2, key="k")[1]
        assert relay.store.has_work(spans).ready
        assert not relay.store.has_work([Span(number, later) for number in range(16)]).ready
        first, second = relay.read()
        relay.settle(parked=[park(first, "RETRY", 30.0), park(second, "HELD")], holds=[hold_on(first, "backoff", 30.0)])
        assert relay.store.has_work(spans) == (False, False, False, 1)
        harness.under_test.set_mode(ordering_key_of(first), "drain")
        assert relay.store.has_work(spans) == (False, False, True, 1)
        harness.relay("b")
        assert relay.store.has_work(spans).relays == 2

    def test_a_due_row_shows_unless_it_is_held(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        relay.acquire()
        harness.add(2)
        spans = [Span(number, 0) for number in range(16)]
        free, held = relay.read()
        relay.settle(
            parked=[park(free, "RETRY", 30.0), park(held, "RETRY", 30.0)],
            holds=[hold_on(held, "backoff", 30.0)],
        )
        assert not relay.store.has_work(spans).due
        harness.under_test.pass_time(31)
        assert relay.store.has_work(spans).due
        assert not relay.store.has_work([Span(held.key.partition_no, 0)]).due or (
            held.key.partition_no == free.key.partition_no
        )

    def test_stragglers_are_found_below_the_mark_only(self, harness: StoreHarness) -> None:
        numbers = harness.add(2, key="k")
        number = partition_of(hash_of("k"))
        relay = harness.relay()
        relay.acquire()
        marks = [Span(n, numbers[0] - (n == number)) for n in range(16)]
        assert list(relay.store.find_stragglers(marks)) == []
        assert list(relay.store.find_stragglers([Span(n, numbers[0]) for n in range(16)])) == [number]
        assert list(relay.store.find_stragglers([])) == []

    # Due rows ---------------------------------------------------------------------------------------------------------

    def test_due_rows_move_to_the_queue_with_their_counters_and_lower_the_mark(self, harness: StoreHarness) -> None:
        first, second = harness.add(2, key="k")
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        relay.settle(parked=[park(deliveries[0], "RETRY", 30.0), park(deliveries[1], "DEAD")])
        number = deliveries[0].key.partition_no
        harness.under_test.edit_partition(number, low_watermark=second)
        assert dict(relay.store.move_due(relay.leases, 10)) == {}
        harness.under_test.pass_time(31)
        assert dict(relay.store.move_due([], 10)) == {}
        assert dict(relay.store.move_due(relay.leases, 10)) == {number: first}
        (again,) = relay.read()
        assert (again.key, again.attempts) == (deliveries[0].key, 1)
        relay.store.release(relay.progress([n for n in range(16) if n != number]))
        harness.under_test.pass_time(61)
        other = harness.relay("b")
        assert other.acquire([number])[0].low_watermark == first - 1

    def test_scheduled_rows_move_when_their_time_has_come(self, harness: StoreHarness) -> None:
        number = harness.under_test.schedule(event(key="k"), 600.0)
        relay = harness.relay()
        relay.acquire()
        assert (relay.read(), dict(relay.store.move_due(relay.leases, 10))) == ([], {})
        harness.under_test.pass_time(601)
        assert list(relay.store.move_due(relay.leases, 10).values()) == [number]
        assert [one.key.id for one in relay.read()] == [number]

    def test_due_rows_stay_under_a_hold_and_with_a_stale_lease(self, harness: StoreHarness) -> None:
        harness.add(1, key="k")
        relay, other = harness.relay("a"), harness.relay("b")
        relay.acquire()
        (head,) = relay.read()
        relay.settle(parked=[park(head, "RETRY", 1.0)], holds=[hold_on(head, "backoff", 1.0)])
        harness.under_test.pass_time(2)
        assert dict(relay.store.move_due(relay.leases, 10)) == {}
        relay.settle(holds=[hold_on(head, "outage", 1.0, EVERY_KEY)])
        assert list(relay.settle(freed=[ordering_key_of(head)]).kept) == [ordering_key_of(head)]
        harness.under_test.pass_time(61)
        other.acquire()
        assert dict(relay.store.move_due(relay.leases, 10)) == {}

    def test_only_a_hold_of_their_own_key_and_destination_keeps_due_rows(self, harness: StoreHarness) -> None:
        """Retries and scheduled rows share the limit."""
        harness.add(1, key="k")
        harness.add(1, key="k", destination="others")
        scheduled = [harness.under_test.schedule(event(key="k"), 600.0) for _ in range(2)]
        relay = harness.relay()
        relay.acquire()
        one, other = relay.read()
        relay.settle(parked=[park(one, "RETRY", 600.0), park(other, "DEAD")], holds=[hold_on(other, "dead")])
        harness.under_test.pass_time(601)
        relay.store.move_due(relay.leases, 2)
        assert len(relay.read()) == 2
        relay.store.move_due(relay.leases, 2)
        assert [found.key.id for found in relay.read()] == [one.key.id, *scheduled]

    def test_a_limited_move_takes_the_longest_due_first(self, harness: StoreHarness) -> None:
        harness.add(4, key="k")
        relay = harness.relay()
        relay.acquire()
        found = relay.read()
        relay.settle(parked=[park(one, "RETRY", 10.0 - n) for n, one in enumerate(found)])
        harness.under_test.pass_time(11)
        assert list(relay.store.move_due(relay.leases, 2).values()) == [found[2].key.id]
        assert [one.key.id for one in relay.read()] == [found[2].key.id, found[3].key.id]

    # Parked rows ------------------------------------------------------------------------------------------------------

    def test_parked_rows_of_a_key_are_read_by_id_and_onwards(self, harness: StoreHarness) -> None:
        harness.under_test.add([event(key="k") for _ in range(5)], [Destination("other")])
        relay = harness.relay()
        relay.acquire()
        found = [one for one in relay.read() if one.key.destination_no == 0]
        others = [one for one in relay.read() if one.key.destination_no == 1]
        relay.settle(
            parked=[
                park(found[0], "RETRY", 30.0),
                park(found[1], "DEAD"),
                *(park(one, "HELD") for one in [*found[2:], *others]),
            ],
            holds=[hold_on(found[0], "backoff", 30.0)],
        )
        waiting = [found[0], *found[2:]]
        ordering_key = ordering_key_of(found[0])
        reading = relay.store.read_parked(ordering_key, 2, 10**6)
        assert [one.key for one in reading.deliveries] == [one.key for one in waiting[:2]]
        assert (reading.deliveries[0].attempts, reading.deliveries[0].message) == (1, found[0].message)
        assert reading.more
        relay.settle(sent_parked=reading.deliveries)
        rest = relay.store.read_parked(ordering_key, 2, 10**6)
        assert [one.key for one in rest.deliveries] == [one.key for one in waiting[2:]]

    def test_a_whole_destination_is_read_by_key_without_those_that_have_a_hold_of_their_own(
        self, harness: StoreHarness
    ) -> None:
        keys = _keys_of_one_partition(4)
        harness.under_test.add([event(key=key, destination=where) for key in keys * 2 for where in ("there", "else")])
        relay = harness.relay()
        relay.acquire()
        found = relay.read()
        own = next(one for one in found if (one.message.key, one.message.destination) == (keys[0], "there"))
        relay.settle(
            parked=[park(one, "HELD") for one in found],
            holds=[hold_on(own, "outage", 5.0, EVERY_KEY), hold_on(own, "dead")],
        )
        expected = sorted(
            (one for one in found if one.message.destination == "there" and one.message.key != keys[0]),
            key=lambda one: (one.key_hash, one.key),
        )
        ordering_key = ordering_key_of(own)._replace(key_hash=EVERY_KEY)
        got = []
        while deliveries := relay.store.read_parked(ordering_key, 4, 10**6).deliveries:
            got += [one.key for one in deliveries]
            relay.settle(sent_parked=deliveries)
        assert got == [one.key for one in expected]

    def test_holds_are_listed_with_what_an_operator_made_of_them(self, harness: StoreHarness) -> None:
        harness.add(2)
        relay = harness.relay()
        relay.acquire()
        one, other = relay.read()
        relay.settle(holds=[hold_on(one, "backoff", 30.0), hold_on(other, "dead")])
        found = relay.store.holds(range(16), drain_only=False)
        assert [hold._replace(due_in=None) for hold in found] == sorted(
            [hold_on(one, "backoff"), hold_on(other, "dead")], key=lambda hold: hold.ordering_key
        )
        (backoff,) = [hold for hold in found if hold.mode == "backoff"]
        assert backoff.due_in is not None
        assert 25 < backoff.due_in <= 30
        assert list(relay.store.holds(range(16), drain_only=True)) == []
        harness.under_test.set_mode(ordering_key_of(other), "drain")
        assert [hold.ordering_key for hold in relay.store.holds(range(16), drain_only=True)] == [ordering_key_of(other)]
        assert list(relay.store.holds([], drain_only=False)) == []


def _keys_of_one_partition(count: int) -> list[str]:
    keys = (f"key-{n}" for n in range(10_000))
    return [key for key in keys if partition_of(hash_of(key)) == 0][:count]


def _eventually(look: Callable[[], frozenset[str] | None], condition: Callable[[Any], bool]) -> frozenset[str]:
    """MySQL shows a list of transactions that is up to 0.1 s old, and no new one while others keep reading it."""
    deadline = time.monotonic() + 30.0
    while (found := look()) is None or not condition(found):  # None: it cannot tell just now
        assert time.monotonic() < deadline, f"still {found} after 30 s"
        time.sleep(0.02)
    return found
