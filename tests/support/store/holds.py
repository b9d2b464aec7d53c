"""Conformance tests for holds, which block the later events of a key or a destination after a failure.

`relay.settle()` records the results of a batch. Its argument `parked` lists the events to set aside as RETRY, HELD
(blocked) or DEAD, `sent_parked` lists parked events that have now been published, and `freed` lists the keys whose
holds should be removed. The returned `SettleResult` counts the sent and the parked events, and its `kept` field lists
the keys whose holds could not be removed. In the tests, `head` is the event whose failure causes the hold.
"""

from __future__ import annotations

from pillarbox.core.relay.store import EVERY_KEY, SettleResult
from pillarbox.events.destination import Destination
from tests.support.store.harness import (
    MAX_BYTES,
    PARTITIONS,
    ManualRelay,
    StoreHarness,
    event,
    hold_on,
    keys_in_partition,
    ordering_key_of,
    park,
)


class HoldConformance:
    """Hold tests, included in `StoreConformance`."""

    def test_hold_is_removed_only_when_no_event_waits_under_it(self, harness: StoreHarness) -> None:
        relay = relay_with_three_events(harness)
        head, second, third = relay.read()
        ordering_key = ordering_key_of(head)
        relay.settle(
            parked=[park(head, "RETRY", 5.0), park(second, "HELD"), park(third, "HELD")],
            holds=[hold_on(head, "backoff", 5.0)],
        )
        settled = relay.settle(sent_parked=[head, second], freed=[ordering_key])
        assert settled == SettleResult(2, 0, kept=(ordering_key,))
        assert relay.settle(sent_parked=[third], freed=[ordering_key]) == SettleResult(1, 0)
        assert list(relay.store.holds(range(PARTITIONS), drain_only=False)) == []
        assert harness.states() == ["SENT"] * 3

    def test_next_owner_receives_each_hold_with_its_partition(self, harness: StoreHarness) -> None:
        harness.add_to_partitions(1, 2, 3)
        relay = harness.relay("a").enter()
        first, second, third = relay.read()
        relay.settle(
            holds=[
                hold_on(first, "dead"),
                hold_on(second, "outage", 5.0, EVERY_KEY),
                hold_on(second, "backoff", 5.0),
                hold_on(third, "drain"),
            ]
        )
        relay.leave()

        acquired = harness.relay("b").acquire()

        assert [(partition.lease.partition_no, hold.mode) for partition in acquired for hold in partition.holds] == [
            (1, "dead"),
            (2, "outage"),
            (2, "backoff"),
            (3, "drain"),
        ]

    def test_dead_row_does_not_keep_a_hold_in_place(self, harness: StoreHarness) -> None:
        relay = relay_with_three_events(harness)
        head, second, third = relay.read()
        relay.settle(
            sent=[second, third],
            parked=[park(head, "DEAD")],
            holds=[hold_on(head, "dead")],
            freed=[ordering_key_of(head)],
        )
        assert list(relay.store.holds(range(PARTITIONS), drain_only=False)) == []

    def test_freeing_a_key_without_a_hold_is_allowed(self, harness: StoreHarness) -> None:
        relay = relay_with_three_events(harness)
        head, *_ = relay.read()
        assert relay.settle(freed=[ordering_key_of(head), ordering_key_of(head)]) == SettleResult(0, 0)

    def test_a_hold_is_replaced_by_a_later_one(self, harness: StoreHarness) -> None:
        relay = relay_with_three_events(harness)
        head, next_head, _ = relay.read()
        replacement = hold_on(next_head, "dead")._replace(reason="it failed too")
        relay.settle(holds=[hold_on(head, "outage", 5.0)._replace(cause="destination-rejects")])
        (stored,) = relay.store.holds(range(PARTITIONS), drain_only=False)
        assert stored.cause == "destination-rejects"

        relay.settle(holds=[replacement])
        assert list(relay.store.holds(range(PARTITIONS), drain_only=False)) == [replacement]

    def test_a_parked_row_changes_its_state_in_place(self, harness: StoreHarness) -> None:
        relay = relay_with_three_events(harness)
        head, second, third = relay.read()
        relay.settle(
            parked=[park(head, "RETRY", 5.0), park(second, "HELD"), park(third, "HELD")],
            holds=[hold_on(head, "backoff", 5.0)],
        )
        (reread, *_) = relay.store.read_parked(ordering_key_of(head), 10, MAX_BYTES).deliveries
        assert reread.attempts == 1
        assert relay.settle(parked_again=[park(reread, "DEAD")], holds=[hold_on(head, "dead")]).parked == 1
        assert harness.states() == ["DEAD", "HELD", "HELD"]
        assert harness.under_test.parked()[head.key.id, 0] == ("DEAD", 2, "no")  # state, attempts, error

    def test_settling_parked_rows_as_sent_twice_returns_the_same_result(self, harness: StoreHarness) -> None:
        relay = relay_with_three_events(harness)
        deliveries = relay.read()
        relay.settle(
            parked=[park(delivery, "HELD") for delivery in deliveries], holds=[hold_on(deliveries[0], "backoff", 5.0)]
        )
        settlement = relay.settlement(sent_parked=deliveries, freed=[ordering_key_of(deliveries[0])])
        assert relay.store.settle(settlement) == relay.store.settle(settlement) == SettleResult(3, 0)

    def test_same_key_is_held_separately_for_each_destination(self, harness: StoreHarness) -> None:
        harness.under_test.add([event(key="k", destination=destination) for destination in ("one", "two")])
        relay = harness.relay()
        relay.acquire()
        first, second = relay.read()
        relay.settle(
            parked=[park(first, "HELD"), park(second, "HELD")], holds=[hold_on(first, "dead"), hold_on(second, "dead")]
        )
        parked = relay.store.read_parked(ordering_key_of(second), 9, MAX_BYTES).deliveries
        assert [delivery.key for delivery in parked] == [second.key]
        settled = relay.settle(sent_parked=[second], freed=[ordering_key_of(first), ordering_key_of(second)])
        assert settled.kept == (ordering_key_of(first),)

    def test_destination_hold_stays_while_it_covers_keys_without_their_own_hold(self, harness: StoreHarness) -> None:
        relay = relay_with_three_events(harness)
        head, second, third = relay.read()
        whole_destination = ordering_key_of(head)._replace(key_hash=EVERY_KEY)
        relay.settle(
            parked=[park(delivery, "HELD") for delivery in (head, second, third)],
            holds=[hold_on(head, "outage", 5.0, EVERY_KEY)],
        )
        assert relay.settle(freed=[whole_destination]).kept == (whole_destination,)
        relay.settle(holds=[hold_on(head, "backoff", 5.0)])
        assert relay.settle(freed=[whole_destination]).kept == ()
        assert [hold.ordering_key for hold in relay.store.holds(range(PARTITIONS), drain_only=False)] == [
            ordering_key_of(head)
        ]

    def test_destination_hold_covers_its_partition_and_keys_with_a_hold_on_another_destination(
        self, harness: StoreHarness
    ) -> None:
        harness.under_test.add([event(key=keys_in_partition(n, 1)[0]) for n in (1, 2)], [Destination("audit")])
        relay = harness.relay().enter()
        retry, in_audit, in_other_partition, _ = deliveries = relay.read()
        hold = hold_on(retry, "outage", 5.0, EVERY_KEY)
        other_holds = [hold_on(in_audit, "dead"), hold_on(in_other_partition, "outage", 5.0, EVERY_KEY)]
        relay.settle(parked=[park(delivery, "RETRY", 5.0) for delivery in deliveries], holds=[hold, *other_holds])

        covered = relay.store.read_parked(hold.ordering_key, 9, MAX_BYTES).deliveries
        assert [delivery.key for delivery in covered] == [retry.key]
        assert relay.settle(freed=[hold.ordering_key]).kept == (hold.ordering_key,)

        relay.settle(sent_parked=[retry], freed=[hold.ordering_key])
        assert list(relay.hold_modes()) == [other.ordering_key for other in other_holds]

    def test_hold_covers_neither_another_key_nor_a_scheduled_event(self, harness: StoreHarness) -> None:
        key, other_key = keys_in_partition(1, 2)
        harness.under_test.schedule(event(key=key), 600.0)
        harness.under_test.add([event(key=key), event(key=other_key)])
        relay = harness.relay().enter()
        head, other = relay.read()
        relay.settle(parked=[park(head, "HELD"), park(other, "HELD")], holds=[hold_on(head, "drain")])

        assert list(relay.store.read_parked(ordering_key_of(head), 9, MAX_BYTES).deliveries) == [head]
        relay.settle(sent_parked=[head], freed=[ordering_key_of(head)])
        assert relay.hold_modes() == {}


def relay_with_three_events(harness: StoreHarness) -> ManualRelay:
    """Add three events with the same key, and return a relay that owns all partitions."""
    harness.add(3, key="k")
    relay = harness.relay()
    relay.acquire()
    return relay
