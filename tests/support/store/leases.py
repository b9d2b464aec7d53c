"""Conformance tests for registering relays and for acquiring, renewing and releasing partition leases.

A partition stores its owner's progress. All rows up to `low_watermark` have been processed, and rows up to
`in_flight_max_id` may be in flight (0 means none are). If the owner crashes, the next owner receives
`in_flight_max_id` as its `recovery_max_id`. `crashes` counts consecutive crashes, and `settle` saves the progress.
"""

from __future__ import annotations

import threading

from pillarbox.core.relay.store import Lease, Progress, Settlement
from tests.support.store.harness import (
    LONGER_THAN_A_LEASE,
    PARTITIONS,
    ManualRelay,
    StoreHarness,
    require_capability,
)


class LeaseConformance:
    """Lease tests, included in `StoreConformance`."""

    def test_relay_is_listed_until_it_deregisters_or_its_registration_expires(self, harness: StoreHarness) -> None:
        first = harness.relay("b")
        second = harness.relay("a")
        assert list(first.store.refresh_members().relays) == ["a", "b"]
        second.store.deregister()
        assert list(first.store.refresh_members().relays) == ["b"]
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        assert list(second.store.refresh_members().relays) == []
        first.store.renew(60.0, [])
        assert list(second.store.refresh_members().relays) == ["b"]

    def test_renewal_restores_the_registration_of_a_relay_with_leases(self, harness: StoreHarness) -> None:
        relay = harness.relay("a").enter()
        harness.relay("a").store.deregister()
        relay.store.renew(60.0, relay.leases)
        assert list(relay.store.refresh_members().relays) == ["a"]

    def test_a_partition_has_one_owner(self, harness: StoreHarness) -> None:
        first = harness.relay("a")
        second = harness.relay("b")
        assert [partition.lease.partition_no for partition in first.acquire([3, 1, 2])] == [1, 2, 3]
        assert [partition.lease.partition_no for partition in second.acquire([1, 2, 3, 4])] == [4]
        states = first.store.refresh_members().partitions
        assert [(partition.partition_no, partition.owner, partition.free) for partition in states][1:6] == [
            (1, "a", False),
            (2, "a", False),
            (3, "a", False),
            (4, "b", False),
            (5, "", True),
        ]
        assert 58 < states[1].free_in <= 60

    def test_concurrent_relays_never_acquire_the_same_partition(self, harness: StoreHarness) -> None:
        relays = [harness.relay(name) for name in "abc"]
        start = threading.Barrier(len(relays))

        def acquire_each(relay: ManualRelay) -> None:
            start.wait(10)
            for partition_no in range(PARTITIONS):
                relay.acquire([partition_no])

        threads = [threading.Thread(target=acquire_each, args=(relay,)) for relay in relays]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)

        taken = [partition_no for relay in relays for partition_no in relay.owned]
        assert sorted(taken) == list(range(PARTITIONS))

    def test_relay_skips_the_partitions_of_an_uncommitted_acquisition_without_waiting(
        self, harness: StoreHarness
    ) -> None:
        require_capability(harness.under_test.capabilities.skips_locked, "skips_locked")
        second = harness.relay("b")
        with harness.under_test.acquiring("a", [0, 1, 2]) as taken:
            acquired = [partition.lease.partition_no for partition in second.acquire()]
        assert (list(taken), acquired) == ([0, 1, 2], list(range(3, PARTITIONS)))
        assert second.acquire() == []

    def test_partition_can_be_acquired_only_after_its_lease_expires(self, harness: StoreHarness) -> None:
        first = harness.relay("a", lease=60.0)
        second = harness.relay("b")
        first.acquire([0])
        harness.under_test.advance_time(50)
        assert second.acquire([0]) == []
        harness.under_test.advance_time(11)
        (partition,) = second.acquire([0])
        # Each acquisition increments the fencing token and gets a new nonce, a number that identifies the lease.
        assert (partition.lease.token, partition.lease.nonce != first.lease(0).nonce) == (2, True)

    def test_renewal_extends_leases_and_returns_the_lost_ones(self, harness: StoreHarness) -> None:
        first = harness.relay("a")
        second = harness.relay("b")
        first.acquire([0, 1])
        harness.under_test.advance_time(50)
        assert list(first.store.renew(60.0, [first.lease(0)])) == []
        harness.under_test.advance_time(50)
        assert [partition.lease.partition_no for partition in second.acquire([0, 1])] == [1]
        assert list(first.store.renew(60.0, first.leases)) == [first.lease(1)]

        harness.under_test.advance_time(50)  # The lost lease did not prevent the renewal of the other one.
        assert second.acquire([0]) == []

    def test_lease_that_ends_implausibly_far_in_the_future_counts_as_expired(self, harness: StoreHarness) -> None:
        first = harness.relay("a")
        second = harness.relay("b")
        first.acquire([0])
        harness.under_test.set_lease_duration(0, 3_600.0)
        assert second.store.refresh_members().partitions[0].free
        assert len(second.acquire([0])) == 1

    def test_released_partition_is_free_immediately_and_counts_no_crash(self, harness: StoreHarness) -> None:
        harness.add(9)
        first = harness.relay("a")
        second = harness.relay("b")
        first.acquire([0])
        first.store.release([Progress(first.lease(0), 2, 7, 0, 0)])  # low_watermark=2, in_flight_max_id=7
        (partition,) = second.acquire([0])
        assert (partition.low_watermark, partition.recovery_max_id, partition.crashes) == (2, 0, 0)

    def test_release_stores_the_progress_of_each_partition_and_keeps_the_other_leases(
        self, harness: StoreHarness
    ) -> None:
        harness.add(9)
        relay = harness.relay("a").enter()

        relay.store.release([Progress(relay.lease(1), 2, 0, 3, 1), Progress(relay.lease(2), 5, 0, 6, 4)])

        acquired = harness.relay("b").acquire()
        progress = [(partition.low_watermark, partition.recovery_max_id, partition.crashes) for partition in acquired]
        assert progress == [(2, 3, 1), (5, 6, 4)]

    def test_stale_lease_cannot_release_a_partition(self, harness: StoreHarness) -> None:
        first = harness.relay("a")
        second = harness.relay("b")
        first.acquire([0])
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        second.acquire([0])
        first.store.release([Progress(first.lease(0), 99, 0, 0, 0)])  # low_watermark=99
        assert second.store.refresh_members().partitions[0].owner == "b"
        assert list(second.store.renew(60.0, second.leases)) == []

    def test_crash_with_events_in_flight_is_counted_and_recovery_ends_at_the_last_event(
        self, harness: StoreHarness
    ) -> None:
        row_ids = harness.add(3)
        owner = harness.relay("a")
        owner.acquire([0])
        for crashes in (1, 2):
            owner.store.settle(_progress_settlement(owner, 0, in_flight_max_id=row_ids[-1] + 500, crashes=crashes - 1))
            harness.under_test.advance_time(LONGER_THAN_A_LEASE)
            owner = harness.relay(f"after-{crashes}")
            (partition,) = owner.acquire([0])
            assert (partition.recovery_max_id, partition.crashes) == (row_ids[-1], crashes)

        harness.under_test.advance_time(LONGER_THAN_A_LEASE)  # This owner crashes before its first settlement.
        (partition,) = harness.relay("last").acquire([0])
        assert (partition.recovery_max_id, partition.crashes) == (row_ids[-1], 2)

    def test_crash_during_a_recovery_does_not_shorten_it(self, harness: StoreHarness) -> None:
        first_id, _, last_id = harness.add(3)
        owner = harness.relay("a")
        owner.acquire([0])
        progress = Progress(owner.lease(0), 0, in_flight_max_id=first_id, recovery_max_id=last_id, crashes=1)
        owner.store.settle(Settlement([progress]))

        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        (partition,) = harness.relay("b").acquire([0])
        assert (partition.recovery_max_id, partition.crashes) == (last_id, 2)

    def test_crash_with_nothing_in_flight_is_not_counted(self, harness: StoreHarness) -> None:
        harness.add(3)
        first = harness.relay("a")
        second = harness.relay("b")
        first.acquire([0])
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        (partition,) = second.acquire([0])
        assert (partition.recovery_max_id, partition.crashes) == (0, 0)

    def test_crash_counts_are_reset_only_if_the_relay_crashed_while_idle(self, harness: StoreHarness) -> None:
        """If the relay had no events in flight in any of its partitions, an event cannot have caused the crash."""
        last = harness.add(3)[-1]
        relay = harness.relay("a")
        relay.acquire([0, 1])
        for partition_no in (0, 1):
            relay.store.settle(_progress_settlement(relay, partition_no, in_flight_max_id=last, crashes=4))

        # Each relay takes over from the previous one, finds the counts in `crashes`, and then crashes, busy or idle.
        for name, busy, crashes in (("b", True, [5, 5]), ("c", False, [6, 5]), ("d", False, [0, 0])):
            harness.under_test.advance_time(LONGER_THAN_A_LEASE)
            relay = harness.relay(name)
            assert [partition.crashes for partition in relay.acquire([0, 1])] == crashes
            if busy:
                relay.store.settle(_progress_settlement(relay, 0, in_flight_max_id=last, crashes=5))

    def test_low_watermark_above_the_highest_id_is_reset_after_a_restore(self, harness: StoreHarness) -> None:
        (row_id,) = harness.add()
        relay = harness.relay()  # The partition's row may not exist before a relay registers.
        harness.under_test.edit_partition(0, low_watermark=row_id + 1_000)
        (partition,) = relay.acquire([0])
        assert partition.low_watermark == 0
        harness.under_test.edit_partition(1, low_watermark=row_id)
        assert relay.acquire([1])[0].low_watermark == row_id

    def test_low_watermark_is_also_reset_if_the_restored_partition_had_events_in_flight(
        self, harness: StoreHarness
    ) -> None:
        (row_id,) = harness.add()
        harness.relay("a").acquire([0])
        harness.under_test.edit_partition(0, low_watermark=row_id + 1_000, in_flight_max_id=row_id + 2_000)
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)

        (partition,) = harness.relay("b").acquire([0])
        assert (partition.low_watermark, partition.crashes) == (0, 1)

    def test_emptied_partition_table_is_refilled(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        relay.acquire()
        harness.under_test.delete_partition_rows()
        assert len(relay.store.renew(60.0, relay.leases)) == PARTITIONS
        relay.store.register(60.0)
        assert len(relay.store.refresh_members().partitions) == PARTITIONS
        assert len(relay.acquire()) == PARTITIONS

    def test_acquiring_and_releasing_no_partitions_is_allowed(self, harness: StoreHarness) -> None:
        relay = harness.relay()
        assert relay.acquire([]) == []
        relay.store.release([])
        # The relay owns no partition, so `renew` returns this lease as lost.
        assert list(relay.store.renew(60.0, [Lease(0, 1, 1)])) == [Lease(0, 1, 1)]


def _progress_settlement(relay: ManualRelay, partition_no: int, *, in_flight_max_id: int, crashes: int) -> Settlement:
    partition = relay.owned[partition_no]
    return Settlement([Progress(partition.lease, 0, in_flight_max_id, partition.recovery_max_id, crashes)])
