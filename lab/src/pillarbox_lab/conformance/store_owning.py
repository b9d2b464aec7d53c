"""The store's contract, first part: registering, acquiring, renewing, releasing."""

from __future__ import annotations

import threading

from pillarbox.relay.store import Lease, Progress, Settlement
from pillarbox_lab.conformance.store_harness import PARTITIONS, Owner, StoreHarness, needs


class OwningConformance:
    """Ownership."""

    def test_living_relays_are_seen_until_they_leave_or_their_time_is_over(self, harness: StoreHarness) -> None:
        first, second = harness.relay("b"), harness.relay("a")
        assert list(first.store.members().relays) == ["a", "b"]
        second.store.deregister()
        assert list(first.store.members().relays) == ["b"]
        harness.under_test.pass_time(61)
        assert list(second.store.members().relays) == []
        first.store.renew(60.0, [])
        assert list(second.store.members().relays) == ["b"]

    def test_a_partition_has_one_owner(self, harness: StoreHarness) -> None:
        """C018."""
        first, second = harness.relay("a"), harness.relay("b")
        assert [one.lease.partition_no for one in first.acquire([3, 1, 2])] == [1, 2, 3]
        assert [one.lease.partition_no for one in second.acquire([1, 2, 3, 4])] == [4]
        states = first.store.members().partitions
        assert [(one.partition_no, one.owner, one.free) for one in states][1:6] == [
            (1, "a", False),
            (2, "a", False),
            (3, "a", False),
            (4, "b", False),
            (5, "", True),
        ]
        assert 58 < states[1].free_in <= 60

    def test_relays_that_acquire_at_the_same_moment_share_without_overlap(self, harness: StoreHarness) -> None:
        """C018."""
        relays = [harness.relay(name) for name in "abc"]
        start = threading.Barrier(len(relays))

        def take(relay: Owner) -> None:
            start.wait(10)
            for number in range(PARTITIONS):
                relay.acquire([number])

        threads = [threading.Thread(target=take, args=(relay,)) for relay in relays]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        taken = [number for relay in relays for number in relay.owned]
        assert sorted(taken) == list(range(PARTITIONS))

    def test_a_claim_under_way_holds_up_no_other_one_and_nothing_is_taken_twice(self, harness: StoreHarness) -> None:
        """C018, C042."""
        needs(harness.under_test.capabilities.skips_locked, "skips_locked")
        second = harness.relay("b")
        with harness.under_test.claiming("a", [0, 1, 2]) as taken:
            found = [one.lease.partition_no for one in second.acquire()]
        assert (list(taken), found) == ([0, 1, 2], list(range(3, PARTITIONS)))
        assert second.acquire() == []

    def test_nobody_takes_a_partition_before_its_lease_ends_and_anybody_then(self, harness: StoreHarness) -> None:
        first, second = harness.relay("a", lease=60.0), harness.relay("b")
        first.acquire([0])
        harness.under_test.pass_time(50)
        assert second.acquire([0]) == []
        harness.under_test.pass_time(11)
        (found,) = second.acquire([0])
        assert (found.lease.token, found.lease.nonce != first.lease(0).nonce) == (2, True)

    def test_renewal_prolongs_the_lease_and_names_what_is_lost(self, harness: StoreHarness) -> None:
        first, second = harness.relay("a"), harness.relay("b")
        first.acquire([0, 1])
        harness.under_test.pass_time(50)
        assert list(first.store.renew(60.0, [first.lease(0)])) == []
        harness.under_test.pass_time(50)
        assert [one.lease.partition_no for one in second.acquire([0, 1])] == [1]
        assert list(first.store.renew(60.0, first.leases)) == [first.lease(1)]

    def test_a_lease_that_no_clock_can_have_written_is_over(self, harness: StoreHarness) -> None:
        first, second = harness.relay("a"), harness.relay("b")
        first.acquire([0])
        harness.under_test.lease_for(0, 3_600.0)
        assert second.store.members().partitions[0].free
        assert len(second.acquire([0])) == 1

    def test_a_released_partition_is_free_at_once_and_no_crash(self, harness: StoreHarness) -> None:
        """C020."""
        harness.add(9)
        first, second = harness.relay("a"), harness.relay("b")
        first.acquire([0])
        first.store.release([Progress(first.lease(0), 2, 7, 0, 0)])
        (found,) = second.acquire([0])
        assert (found.low_watermark, found.recovery_max_id, found.crashes) == (2, 0, 0)

    def test_a_stale_lease_releases_nothing(self, harness: StoreHarness) -> None:
        first, second = harness.relay("a"), harness.relay("b")
        first.acquire([0])
        harness.under_test.pass_time(61)
        second.acquire([0])
        first.store.release([Progress(first.lease(0), 99, 0, 0, 0)])
        assert second.store.members().partitions[0].owner == "b"
        assert list(second.store.renew(60.0, second.leases)) == []

    def test_a_crash_with_events_on_their_way_is_counted_and_bounded(self, harness: StoreHarness) -> None:
        numbers = harness.add(3)
        first = harness.relay("a")
        first.acquire([0])
        for crashes in (1, 2):
            first.store.settle(_moved(first, 0, in_flight_max_id=numbers[-1] + 500, crashes=crashes - 1))
            harness.under_test.pass_time(61)
            first = harness.relay(f"after-{crashes}")
            (found,) = first.acquire([0])
            assert (found.recovery_max_id, found.crashes) == (numbers[-1], crashes)

    def test_a_crash_with_nothing_on_its_way_is_none(self, harness: StoreHarness) -> None:
        harness.add(3)
        first, second = harness.relay("a"), harness.relay("b")
        first.acquire([0])
        harness.under_test.pass_time(61)
        (found,) = second.acquire([0])
        assert (found.recovery_max_id, found.crashes) == (0, 0)

    def test_a_relay_that_dies_idle_clears_its_partitions_and_one_that_was_at_work_does_not(
        self, harness: StoreHarness
    ) -> None:
        """No event kills relays that die without one, too; but the culprit may have been in another partition."""
        last = harness.add(3)[-1]
        relay = harness.relay("a")
        relay.acquire([0, 1])
        for number in (0, 1):
            relay.store.settle(_moved(relay, number, in_flight_max_id=last, crashes=4))
        for name, at_work, crashes in (("b", True, [5, 5]), ("c", False, [6, 5]), ("d", False, [0, 0])):
            harness.under_test.pass_time(61)
            relay = harness.relay(name)
            assert [one.crashes for one in relay.acquire([0, 1])] == crashes
            if at_work:
                relay.store.settle(_moved(relay, 0, in_flight_max_id=last, crashes=5))

    def test_ids_that_are_used_again_after_a_restore_are_read_from_the_start(self, harness: StoreHarness) -> None:
        (number,) = harness.add()
        harness.under_test.edit_partition(0, low_watermark=number + 1_000)
        relay = harness.relay()
        (found,) = relay.acquire([0])
        assert found.low_watermark == 0
        harness.under_test.edit_partition(1, low_watermark=number)
        assert relay.acquire([1])[0].low_watermark == number

    def test_a_partition_table_that_was_emptied_fills_again(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        relay.acquire()
        harness.under_test.empty_partitions()
        assert len(relay.store.renew(60.0, relay.leases)) == PARTITIONS
        relay.store.register(60.0)
        assert len(relay.store.members().partitions) == PARTITIONS
        assert len(relay.acquire()) == PARTITIONS

    def test_taking_no_partition_is_no_error(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        assert relay.acquire([]) == []
        relay.store.release([])
        assert list(relay.store.renew(60.0, [Lease(0, 1, 1)])) == [Lease(0, 1, 1)]


def _moved(owner: Owner, number: int, *, in_flight_max_id: int, crashes: int) -> Settlement:
    found = owner.owned[number]
    return Settlement([Progress(found.lease, 0, in_flight_max_id, found.recovery_max_id, crashes)])
