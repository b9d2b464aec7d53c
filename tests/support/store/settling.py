"""Conformance tests for *settling*, which records the outcomes of a published batch.

The tests identify a delivery by `(row ID, destination number)`.

`SettleResult(1, 3)` means one sent and three parked deliveries. Fields 3 and 4 list lost leases and vanished rows.
`StoredReceipt` has the relay, its fencing token, and the broker's partition and offset (here 1 and the row ID).
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from pillarbox.core.relay.store import Progress, Sent, Settlement, SettleResult
from pillarbox.errors import PillarboxError
from pillarbox.events.destination import Destination
from tests.support.store.harness import (
    LONGER_THAN_A_LEASE,
    MAX_BYTES,
    PARTITIONS,
    StoredReceipt,
    StoreHarness,
    event,
    hold_on,
    keys_in_partition,
    ordering_key_of,
    park,
)


class SettlingConformance:
    """Tests for settlements, fencing tokens and isolated attempts, included in `StoreConformance`."""

    def test_sent_delivery_gets_a_receipt_with_the_fencing_token_of_its_partition(self, harness: StoreHarness) -> None:
        row_ids = harness.add(40)
        first = harness.relay("first")
        first.acquire([0, 1, 2])
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        relay = harness.relay("a")
        relay.acquire()
        deliveries = relay.read()
        assert relay.settle(sent=deliveries) == SettleResult(40, 0)
        assert harness.states() == ["SENT"] * 40
        tokens = {delivery.key.id: relay.lease(delivery.key.partition_no).token for delivery in deliveries}
        assert set(tokens.values()) == {1, 2}  # Partitions 0 to 2 were acquired twice, so their token is 2.
        assert relay.settle(sent=deliveries) == SettleResult(40, 0)  # A repeated settlement recognizes each token.
        assert harness.under_test.receipts() == {
            (row_id, 0): StoredReceipt("a", tokens[row_id], 1, row_id) for row_id in row_ids
        }

    def test_receipt_has_no_position_if_the_broker_reports_none(self, harness: StoreHarness) -> None:
        (row_id,) = harness.add()
        relay = harness.relay()
        relay.acquire()
        (delivery,) = relay.read()
        progress = relay.progress([delivery.key.partition_no])
        relay.store.settle(Settlement(progress, [Sent(delivery.key, None, None)]))
        assert harness.under_test.receipts() == {(row_id, 0): StoredReceipt("a", 1, None, None)}

    def test_each_outcome_is_recorded(self, harness: StoreHarness) -> None:
        harness.add(4, key="k")
        relay = harness.relay()
        relay.acquire()
        sent, retry, held, dead = relay.read()

        settled = relay.settle(
            sent=[sent],
            parked=[
                park(retry, "RETRY", 30.0, "nack"),
                park(held, "HELD", error=""),
                park(dead, "DEAD", error="too large: ünï-☃"),
            ],
            holds=[hold_on(retry, "backoff", 30.0)],
        )

        assert settled == SettleResult(1, 3)
        assert harness.states() == ["SENT", "RETRY", "HELD", "DEAD"]
        assert list(harness.under_test.parked().values()) == [
            ("RETRY", 1, "nack"),
            ("HELD", 0, ""),
            ("DEAD", 1, "too large: ünï-☃"),
        ]
        assert relay.read() == []

    @pytest.mark.parametrize("other", ["parked", "sent_parked", "parked_again", "holds", "freed"])
    def test_each_outcome_is_recorded_if_the_rest_of_its_batch_was_sent(
        self, harness: StoreHarness, other: str
    ) -> None:
        """A store may have a shortcut for a batch that has only sent rows."""
        harness.add(3, key="k")
        relay = harness.relay().enter()
        retry, sent, ready = relay.read()
        key = ordering_key_of(retry)
        relay.settle(parked=[park(retry, "DEAD" if other == "freed" else "RETRY")], holds=[hold_on(retry, "drain")])

        outcome, states, modes = {
            "parked": (park(ready, "HELD"), ["RETRY", "SENT", "HELD"], {key: "drain"}),
            "sent_parked": (retry, ["SENT", "SENT", "PENDING"], {key: "drain"}),
            "parked_again": (park(retry, "DEAD"), ["DEAD", "SENT", "PENDING"], {key: "drain"}),
            "holds": (hold_on(retry, "dead"), ["RETRY", "SENT", "PENDING"], {key: "dead"}),
            "freed": (key, ["DEAD", "SENT", "PENDING"], {}),
        }[other]
        relay.settle(sent=[sent], **{other: [outcome]})  # type: ignore[arg-type]

        assert (harness.states(), relay.hold_modes()) == (states, modes)

    @pytest.mark.parametrize("settled_destination", [0, 1])
    @pytest.mark.parametrize("loses_another_partition", [False, True], ids=["all-owned", "one-lost"])
    def test_outcomes_change_only_their_own_destination(
        self, harness: StoreHarness, settled_destination: int, loses_another_partition: bool
    ) -> None:
        """Each event has a second delivery in the same state, which is not in the batch."""
        harness.under_test.add([event(key=key) for key in keys_in_partition(3, 4)], [Destination("audit")])
        relay = harness.relay().enter()
        deliveries = relay.read()
        relay.settle(
            parked=[park(delivery, "RETRY", 5.0) for delivery in deliveries[4:]],
            holds=[hold_on(delivery, "backoff", 5.0) for delivery in deliveries[4:]],
        )
        sent, failed, resent, failed_again = deliveries[settled_destination::2]
        others = deliveries[1 - settled_destination :: 2]
        if loses_another_partition:
            relay.store.release(relay.progress([5]))

        settlement = relay.settlement(
            sent=[sent],
            parked=[park(failed, "RETRY", 5.0)],
            sent_parked=[resent],
            parked_again=[park(failed_again, "DEAD")],
            holds=[hold_on(failed, "backoff", 5.0), hold_on(failed_again, "dead")],
            freed=[ordering_key_of(failed), ordering_key_of(resent)],
        )
        settled = relay.store.settle(replace(settlement, progress=relay.progress([3, 5])))

        lost = (relay.lease(5),) if loses_another_partition else ()
        assert settled == SettleResult(2, 2, lost, kept=(ordering_key_of(failed),))
        assert harness.states()[settled_destination::2] == ["SENT", "RETRY", "SENT", "DEAD"]
        assert harness.states()[1 - settled_destination :: 2] == ["PENDING", "PENDING", "RETRY", "RETRY"]
        assert relay.read() == others[:2]
        assert harness.under_test.receipts() == {
            (delivery.key.id, settled_destination): StoredReceipt("a", 1, 1, delivery.key.id)
            for delivery in (sent, resent)
        }
        assert relay.hold_modes() == {
            **{ordering_key_of(delivery): "backoff" for delivery in (failed, *others[2:])},
            ordering_key_of(failed_again): "dead",
        }

    @pytest.mark.parametrize("state", ["SENT", "DEAD"])
    def test_each_partition_stores_its_own_progress(self, harness: StoreHarness, state: str) -> None:
        row_ids = harness.add_to_partitions(1, 2, 3)
        relay = harness.relay().enter()
        deliveries = relay.read()
        if state == "SENT":
            settlement = relay.settlement(sent=deliveries)
        else:
            settlement = relay.settlement(parked=[park(delivery, "DEAD") for delivery in deliveries])

        progress = [
            Progress(relay.lease(number), row_id - 1, in_flight_max_id=0, recovery_max_id=row_id, crashes=number)
            for number, row_id in enumerate(row_ids, start=1)
        ]
        relay.store.settle(replace(settlement, progress=progress))

        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        acquired = harness.relay("b").acquire([1, 2, 3, 4])
        assert [(partition.low_watermark, partition.recovery_max_id, partition.crashes) for partition in acquired] == [
            *((saved.low_watermark, saved.recovery_max_id, saved.crashes) for saved in progress),
            (0, 0, 0),
        ]

    def test_settlement_without_rows_saves_progress_and_renews_the_lease(self, harness: StoreHarness) -> None:
        harness.add(20)
        relay = harness.relay("a")
        other = harness.relay("b")
        relay.acquire([0, 1])

        harness.under_test.advance_time(50)
        assert relay.store.settle(Settlement(relay.progress([0], low_watermark=3, in_flight_max_id=9))) == SettleResult(
            0, 0
        )

        harness.under_test.advance_time(50)
        # The settlement renewed only the lease of partition 0, so the lease of partition 1 has expired.
        assert [partition.lease.partition_no for partition in other.acquire([0, 1])] == [1]

        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        (partition,) = other.acquire([0])
        # The new owner gets the saved read position, and learns that rows up to ID 9 were in flight during a crash.
        assert (partition.low_watermark, partition.recovery_max_id, partition.crashes) == (3, 9, 1)

    def test_low_watermark_can_decrease_after_a_straggler(self, harness: StoreHarness) -> None:
        """The low watermark is the row ID above which reads start. A straggler commits late and has a lower ID."""
        harness.add(20)
        relay = harness.relay()
        relay.acquire([0])
        relay.store.settle(Settlement(relay.progress([0], low_watermark=9)))
        relay.store.settle(Settlement(relay.progress([0], low_watermark=4)))
        relay.store.release(relay.progress([0], low_watermark=2))
        assert relay.acquire([0])[0].low_watermark == 2

    def test_an_empty_settlement_changes_nothing(self, harness: StoreHarness) -> None:
        harness.add()
        relay = harness.relay()
        assert relay.store.settle(Settlement([])) == SettleResult(0, 0)
        assert harness.states() == ["PENDING"]

    # Fencing

    def test_a_stale_owner_settles_nothing(self, harness: StoreHarness) -> None:
        """The stale relay was suspended for longer than its lease, and then resumed."""
        harness.add(30)
        stale = harness.relay("stale")
        owner = harness.relay("owner")
        stale.acquire()
        deliveries = stale.read()

        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        owner.acquire()
        settled = stale.settle(
            sent=deliveries[:20],
            parked=[park(delivery, "DEAD") for delivery in deliveries[20:]],
            holds=[hold_on(deliveries[20], "dead")],
        )

        assert (settled.sent, settled.parked, settled.vanished) == (0, 0, ())
        assert sorted(settled.lost) == sorted(
            stale.lease(n) for n in {delivery.key.partition_no for delivery in deliveries}
        )
        assert harness.states() == ["PENDING"] * 30
        assert list(owner.store.holds(range(PARTITIONS), drain_only=False)) == []
        assert owner.settle(sent=deliveries).sent == 30

    def test_a_stale_owner_changes_neither_parked_rows_nor_holds(self, harness: StoreHarness) -> None:
        harness.add_to_partitions(1, 2, 3)
        stale = harness.relay("stale").enter()
        resent, failed_again, dead = deliveries = stale.read()
        stale.settle(
            parked=[park(resent, "RETRY", 0.0), park(failed_again, "RETRY", 0.0), park(dead, "DEAD")],
            holds=[hold_on(delivery, "dead") for delivery in deliveries],
        )
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        owner = harness.relay("owner").enter()

        settled = stale.settle(
            sent_parked=[resent],
            parked_again=[park(failed_again, "DEAD")],
            holds=[hold_on(failed_again, "drain")],
            freed=[ordering_key_of(dead)],
        )

        assert settled == SettleResult(0, 0, tuple(stale.lease(number) for number in (1, 2, 3)))
        assert (harness.states(), harness.under_test.receipts()) == (["RETRY", "RETRY", "DEAD"], {})
        assert list(owner.hold_modes().values()) == ["dead"] * 3

    def test_fully_confirmed_batch_is_settled_only_in_the_owned_partitions(self, harness: StoreHarness) -> None:
        harness.add_to_partitions(1, 2, 3)
        relay = harness.relay().enter()
        deliveries = relay.read()
        relay.store.release(relay.progress([2]))

        assert relay.settle(sent=deliveries) == SettleResult(2, 0, (relay.lease(2),))
        assert harness.states() == ["SENT", "PENDING", "SENT"]

    def test_owned_partitions_are_settled_even_if_another_partition_was_lost(self, harness: StoreHarness) -> None:
        harness.add(30)
        stale = harness.relay("stale")
        owner = harness.relay("owner")
        stale.acquire()
        deliveries = stale.read()
        lost_partition = deliveries[0].key.partition_no

        harness.under_test.advance_time(50)
        stale.store.renew(60.0, [lease for lease in stale.leases if lease.partition_no != lost_partition])
        harness.under_test.advance_time(50)
        assert [partition.lease.partition_no for partition in owner.acquire()] == [lost_partition]

        still_owned = [delivery for delivery in deliveries if delivery.key.partition_no != lost_partition]
        settled = stale.settle(sent=deliveries[:-1], parked=[park(deliveries[-1], "DEAD")])
        assert settled == SettleResult(len(still_owned) - 1, 1, (stale.lease(lost_partition),))
        pending = {key for key, state in harness.under_test.states().items() if state == "PENDING"}
        assert pending == {
            (delivery.key.id, 0) for delivery in deliveries if delivery.key.partition_no == lost_partition
        }

    def test_restarted_relay_with_the_same_id_fences_its_predecessor(self, harness: StoreHarness) -> None:
        harness.add(10)
        old = harness.relay("a")
        new = harness.relay("a")
        old.acquire()
        deliveries = old.read()
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        new.acquire()
        assert (old.settle(sent=deliveries).sent, harness.states()) == (0, ["PENDING"] * 10)

    @pytest.mark.parametrize("difference", ["token", "nonce", "owner"])
    def test_lease_that_differs_in_one_value_changes_nothing(self, harness: StoreHarness, difference: str) -> None:
        """A database that loses commits in a failover gives out a token twice. Only the leases' nonces differ then."""
        harness.add(2, key="k")
        owner = harness.relay("owner").enter()
        ready, due = owner.read()
        owner.settle(parked=[park(due, "RETRY", 0.0)])
        number = ready.key.partition_no
        current = owner.lease(number)
        harness.under_test.advance_time(1)

        relay = harness.relay("other" if difference == "owner" else "owner")
        stale = current._replace(
            token=current.token - (difference == "token"), nonce=current.nonce - (difference == "nonce")
        )
        relay.owned[number] = owner.owned[number]._replace(lease=stale)

        assert list(relay.settle(sent=[ready]).lost) == [stale]
        assert list(relay.settle(parked=[park(ready, "DEAD")]).lost) == [stale]
        assert list(relay.store.renew(60.0, [stale])) == [stale]
        assert not relay.store.move_due([stale], 10)
        assert relay.store.count_isolated_attempt(stale, ready.key, parked=False) == 0
        relay.store.release(relay.progress([number]))

        assert list(owner.store.renew(60.0, [current])) == []
        assert harness.states() == ["PENDING", "RETRY"]

    def test_released_lease_changes_nothing_although_its_token_is_still_the_latest(self, harness: StoreHarness) -> None:
        harness.add()
        relay = harness.relay().enter()
        (delivery,) = relay.read()
        lease = relay.lease(delivery.key.partition_no)
        relay.store.release(relay.progress([lease.partition_no]))
        assert list(relay.store.renew(60.0, [lease])) == [lease]
        assert list(relay.settle(sent=[delivery]).lost) == [lease]
        assert harness.states() == ["PENDING"]

    def test_retries_and_holds_are_settled_even_if_another_partition_was_lost(self, harness: StoreHarness) -> None:
        harness.add(2)
        relay = harness.relay().enter()
        sent, dead = retries = sorted(relay.read(), key=lambda delivery: delivery.key.id)
        for delivery in retries:
            relay.settle(parked=[park(delivery, "RETRY", 0.0)], holds=[hold_on(delivery, "backoff", 0.0)])

        lost_partition = min(relay.owned.keys() - {delivery.key.partition_no for delivery in retries})
        relay.store.release(relay.progress([lost_partition]))
        settled = relay.settle(
            sent_parked=[sent],
            parked_again=[park(dead, "DEAD")],
            holds=[hold_on(dead, "dead")],
            freed=[ordering_key_of(sent), ordering_key_of(sent)._replace(partition_no=lost_partition)],
        )
        assert settled == SettleResult(1, 1, (relay.lease(lost_partition),))
        assert harness.states() == ["SENT", "DEAD"]
        holds = relay.store.holds(range(PARTITIONS), drain_only=False)
        assert [(hold.head_id, hold.mode) for hold in holds] == [(dead.key.id, "dead")]

    def test_settling_is_idempotent(self, harness: StoreHarness) -> None:
        """If the reply to COMMIT is lost, the relay repeats the settlement."""
        harness.add(3, key="k")
        relay = harness.relay()
        relay.acquire()
        sent, retry, dead = relay.read()
        arguments = {
            "sent": [sent],
            "parked": [park(retry, "RETRY", 30.0), park(dead, "DEAD")],
            "holds": [hold_on(retry, "backoff", 30.0)],
        }
        first = relay.settle(**arguments)  # type: ignore[arg-type]
        assert relay.settle(**arguments) == first == SettleResult(1, 2)  # type: ignore[arg-type]
        assert harness.states() == ["SENT", "RETRY", "DEAD"]
        assert relay.settle(sent=[sent]) == SettleResult(1, 0)

    def test_sent_delivery_gets_a_receipt_even_if_its_ready_row_has_vanished(self, harness: StoreHarness) -> None:
        harness.add(4, key="k")
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        harness.under_test.delete_ready_row(deliveries[0].key)
        harness.under_test.delete_ready_row(deliveries[2].key)
        settled = relay.settle(sent=deliveries[:2], parked=[park(delivery, "DEAD") for delivery in deliveries[2:]])
        # The two vanished rows are listed separately, and are not counted as sent or parked.
        assert settled == SettleResult(1, 1, (), (deliveries[0].key, deliveries[2].key))
        states = harness.under_test.states()
        assert [states.get((delivery.key.id, 0)) for delivery in deliveries] == ["SENT", "SENT", None, "DEAD"]

    def test_republished_event_keeps_a_single_receipt(self, harness: StoreHarness) -> None:
        """An existing receipt must not prevent the batch from being settled."""
        harness.add(2, key="k")
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        relay.settle(sent=deliveries)

        harness.under_test.restore_ready_row(deliveries[0])
        (third,) = harness.add(1, key="k")
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        other = harness.relay("b")
        other.acquire()

        assert other.settle(sent=other.read()) == SettleResult(2, 0)
        token = other.lease(deliveries[0].key.partition_no).token
        assert harness.under_test.receipts() == {
            (deliveries[0].key.id, 0): StoredReceipt("b", token, 1, deliveries[0].key.id),
            (deliveries[1].key.id, 0): StoredReceipt("a", 1, 1, deliveries[1].key.id),
            (third, 0): StoredReceipt("b", token, 1, third),
        }

    def test_failed_settlement_changes_nothing(self, harness: StoreHarness) -> None:
        if not harness.under_test.capabilities.can_fail_receipts:
            pytest.skip("this store does not declare can_fail_receipts")

        harness.add(3, key="k")
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        arguments = {
            "sent": deliveries[:1],
            "parked": [park(delivery, "HELD") for delivery in deliveries[1:]],
            "holds": [hold_on(deliveries[1], "dead")],
        }
        with harness.under_test.broken_receipts(), pytest.raises(PillarboxError):
            relay.settle(**arguments)  # type: ignore[arg-type]

        assert harness.states() == ["PENDING"] * 3
        assert list(relay.store.holds(range(PARTITIONS), drain_only=False)) == []
        assert relay.settle(**arguments) == SettleResult(1, 2)  # type: ignore[arg-type]

    @pytest.mark.parametrize(
        ("error", "stored"),
        [
            ("a\0b", "a\\0b"),
            ("lone \ud800 surrogate", "lone \\ud800 surrogate"),
            ("ü☃😀" * 5_000, ("ü☃😀" * 5_000)[:2_000]),
            ("100 %s 'quoted' \\ \"x\" {} :name", "100 %s 'quoted' \\ \"x\" {} :name"),
        ],
        ids=["NUL", "surrogate", "long", "quotes"],
    )
    def test_any_error_text_can_be_recorded(self, harness: StoreHarness, error: str, stored: str) -> None:
        (row_id,) = harness.add()
        relay = harness.relay()
        relay.acquire()
        (delivery,) = relay.read()
        relay.settle(
            parked=[park(delivery, "DEAD", error=error)], holds=[hold_on(delivery, "dead")._replace(reason=error)]
        )
        assert harness.under_test.parked()[row_id, 0] == ("DEAD", 1, stored)
        assert relay.store.holds(range(PARTITIONS), drain_only=False)[0].reason == stored

    def test_any_number_of_attempts_can_be_recorded(self, harness: StoreHarness) -> None:
        harness.add()
        relay = harness.relay().enter()
        retry = park(relay.read()[0], "RETRY", 5.0)
        assert relay.settle(parked=[retry._replace(attempts=100_000)]) == SettleResult(0, 1)

    def test_very_large_batch_is_settled_in_one_call(self, harness: StoreHarness) -> None:
        harness.add(2_600)
        relay = harness.relay()
        relay.acquire()
        deliveries = relay.read()
        parts = [deliveries[i::3] for i in range(3)]

        settled = relay.settle(
            sent=parts[0],
            parked=[
                *(park(delivery, "RETRY", 5.0) for delivery in parts[1]),
                *(park(delivery, "HELD") for delivery in parts[2]),
            ],
            holds=[hold_on(delivery, "backoff", 5.0) for delivery in parts[1]],
        )
        assert settled == SettleResult(len(parts[0]), len(parts[1]) + len(parts[2]))
        assert len(relay.store.holds(range(PARTITIONS), drain_only=False)) == len(parts[1])

        second_result = relay.settle(
            sent_parked=parts[1],
            parked_again=[park(delivery, "DEAD") for delivery in parts[2]],
            freed=[ordering_key_of(delivery) for delivery in parts[1]],
        )
        assert second_result == SettleResult(len(parts[1]), len(parts[2]))
        assert set(harness.states()) == {"SENT", "DEAD"}
        assert list(relay.store.holds(range(PARTITIONS), drain_only=False)) == []

    # Isolated attempts: to find the event that causes repeated crashes, a relay publishes one suspect at a time

    def test_isolated_attempts_of_a_suspect_are_counted_until_it_is_settled(self, harness: StoreHarness) -> None:
        large = event(key="k", payload=b"x" * 20_000)  # A store may read such a payload with a separate query.
        harness.under_test.add([large, event(key="k")], [Destination("audit")])
        relay = harness.relay()
        relay.acquire()
        delivery, *_ = relay.read()
        lease = relay.lease(delivery.key.partition_no)
        assert [relay.store.count_isolated_attempt(lease, delivery.key, parked=False) for _ in range(2)] == [1, 2]
        assert [row.isolated_attempts for row in relay.read()] == [2, 0, 0, 0]
        relay.settle(parked=[park(delivery, "RETRY", 5.0)], holds=[hold_on(delivery, "backoff", 5.0)])
        (parked,) = relay.store.read_parked(ordering_key_of(delivery), 10, MAX_BYTES).deliveries
        assert parked.isolated_attempts == 0
        assert relay.store.count_isolated_attempt(lease, delivery.key, parked=True) == 1
        assert relay.store.read_parked(ordering_key_of(delivery), 10, MAX_BYTES).deliveries[0].isolated_attempts == 1

    def test_isolated_attempts_are_not_counted_for_a_missing_row_or_with_a_stale_lease(
        self, harness: StoreHarness
    ) -> None:
        harness.add(1, key="k")
        relay = harness.relay("a")
        other = harness.relay("b")
        relay.acquire()
        (delivery,) = relay.read()
        lease = relay.lease(delivery.key.partition_no)
        assert relay.store.count_isolated_attempt(lease, delivery.key._replace(destination_no=5), parked=False) == 0
        assert relay.store.count_isolated_attempt(lease, delivery.key, parked=True) == 0
        harness.under_test.advance_time(LONGER_THAN_A_LEASE)
        other.acquire()
        assert relay.store.count_isolated_attempt(lease, delivery.key, parked=False) == 0
        assert other.read()[0].isolated_attempts == 0
