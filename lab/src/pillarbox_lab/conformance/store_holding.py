"""The store's contract, last part: holds, what waits under them, and how they end."""

from __future__ import annotations

from pillarbox.relay.store import EVERY_KEY, SettleResult
from pillarbox_lab.conformance.store_harness import Owner, StoreHarness, event, hold_on, ordering_key_of, park


class HoldingConformance:
    """Holds."""

    def test_a_hold_ends_when_nothing_waits_under_it(self, harness: StoreHarness) -> None:
        relay = owner_of_three(harness)
        head, second, third = relay.read()
        ordering_key = ordering_key_of(head)
        relay.settle(
            parked=[park(head, "RETRY", 5.0), park(second, "HELD"), park(third, "HELD")],
            holds=[hold_on(head, "backoff", 5.0)],
        )
        settled = relay.settle(sent_parked=[head, second], freed=[ordering_key])
        assert settled == SettleResult(2, 0, kept=(ordering_key,))
        assert relay.settle(sent_parked=[third], freed=[ordering_key]) == SettleResult(1, 0)
        assert list(relay.store.holds(range(16), drain_only=False)) == []
        assert harness.states() == ["SENT"] * 3

    def test_a_dead_or_buried_row_keeps_no_hold(self, harness: StoreHarness) -> None:
        relay = owner_of_three(harness)
        head, second, third = relay.read()
        relay.settle(
            sent=[second, third],
            parked=[park(head, "DEAD")],
            holds=[hold_on(head, "dead")],
            freed=[ordering_key_of(head)],
        )
        assert list(relay.store.holds(range(16), drain_only=False)) == []

    def test_freeing_what_is_not_held_is_no_error(self, harness: StoreHarness) -> None:
        relay = owner_of_three(harness)
        head, *_ = relay.read()
        assert relay.settle(freed=[ordering_key_of(head), ordering_key_of(head)]) == SettleResult(0, 0)

    def test_a_hold_is_replaced_by_a_later_one(self, harness: StoreHarness) -> None:
        relay = owner_of_three(harness)
        head, *_ = relay.read()
        relay.settle(holds=[hold_on(head, "backoff", 5.0)])
        relay.settle(holds=[hold_on(head, "dead")])
        (found,) = relay.store.holds(range(16), drain_only=False)
        assert (found.mode, found.due_in, found.head_id) == ("dead", None, head.key.id)

    def test_a_parked_row_changes_its_state_in_place(self, harness: StoreHarness) -> None:
        relay = owner_of_three(harness)
        head, second, third = relay.read()
        relay.settle(
            parked=[park(head, "RETRY", 5.0), park(second, "HELD"), park(third, "HELD")],
            holds=[hold_on(head, "backoff", 5.0)],
        )
        (again, *_) = relay.store.read_parked(ordering_key_of(head), 10, 10**6).deliveries
        assert again.attempts == 1
        assert relay.settle(parked_again=[park(again, "DEAD")], holds=[hold_on(head, "dead")]).parked == 1
        assert harness.states() == ["DEAD", "HELD", "HELD"]
        assert harness.under_test.parked()[head.key.id, 0] == ("DEAD", 2, "no")

    def test_a_drained_row_that_is_settled_twice_is_known(self, harness: StoreHarness) -> None:
        relay = owner_of_three(harness)
        found = relay.read()
        relay.settle(parked=[park(one, "HELD") for one in found], holds=[hold_on(found[0], "backoff", 5.0)])
        settlement = relay.settlement(sent_parked=found, freed=[ordering_key_of(found[0])])
        assert relay.store.settle(settlement) == relay.store.settle(settlement) == SettleResult(3, 0)

    def test_the_same_key_of_another_destination_is_held_by_itself(self, harness: StoreHarness) -> None:
        harness.under_test.add([event(key="k", destination=where) for where in ("one", "two")])
        relay = harness.relay()
        relay.acquire()
        one, two = relay.read()
        relay.settle(parked=[park(one, "HELD"), park(two, "HELD")], holds=[hold_on(one, "dead"), hold_on(two, "dead")])
        assert [d.key for d in relay.store.read_parked(ordering_key_of(two), 9, 10**6).deliveries] == [two.key]
        settled = relay.settle(sent_parked=[two], freed=[ordering_key_of(one), ordering_key_of(two)])
        assert settled.kept == (ordering_key_of(one),)

    def test_a_hold_on_a_destination_waits_for_keys_without_one_of_their_own(self, harness: StoreHarness) -> None:
        relay = owner_of_three(harness)
        head, second, third = relay.read()
        everything = ordering_key_of(head)._replace(key_hash=EVERY_KEY)
        relay.settle(
            parked=[park(one, "HELD") for one in (head, second, third)],
            holds=[hold_on(head, "outage", 5.0, EVERY_KEY)],
        )
        assert relay.settle(freed=[everything]).kept == (everything,)
        relay.settle(holds=[hold_on(head, "backoff", 5.0)])
        assert relay.settle(freed=[everything]).kept == ()
        assert [one.ordering_key for one in relay.store.holds(range(16), drain_only=False)] == [ordering_key_of(head)]


def owner_of_three(harness: StoreHarness) -> Owner:
    """A relay that owns everything, and three events of one key."""
    harness.add(3, key="k")
    relay = harness.relay()
    relay.acquire()
    return relay
