"""The store's contract, third part: what a settlement changes, and what it leaves alone."""

from __future__ import annotations

import pytest

from pillarbox.errors import PillarboxError
from pillarbox.relay.store import Sent, Settlement, SettleResult
from pillarbox_lab.conformance.store_harness import StoredReceipt, StoreHarness, hold_on, ordering_key_of, park


class SettlingConformance:
    """Settlements, fences, counters."""

    def test_sent_events_leave_the_queue_with_a_receipt_under_their_partition_s_token(
        self, harness: StoreHarness
    ) -> None:
        numbers = harness.add(40)
        first = harness.relay("first")
        first.acquire([0, 1, 2])
        harness.under_test.pass_time(61)
        relay = harness.relay("a")
        relay.acquire()
        found = relay.read()
        assert relay.settle(sent=found) == SettleResult(40, 0)
        assert harness.states() == ["SENT"] * 40
        tokens = {one.key.id: relay.lease(one.key.partition_no).token for one in found}
        assert set(tokens.values()) == {1, 2}
        assert harness.under_test.receipts() == {
            (number, 0): StoredReceipt("a", tokens[number], 1, number) for number in numbers
        }

    def test_a_broker_without_positions_leaves_a_receipt_without_them(self, harness: StoreHarness) -> None:
        (number,) = harness.add()
        relay = harness.relay()
        relay.acquire()
        (one,) = relay.read()
        progress = relay.progress([one.key.partition_no])
        relay.store.settle(Settlement(progress, [Sent(one.key, None, None)]))
        assert harness.under_test.receipts() == {(number, 0): StoredReceipt("a", 1, None, None)}

    def test_each_outcome_leaves_its_trace(self, harness: StoreHarness) -> None:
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

    def test_a_settlement_without_rows_moves_the_marks_and_renews(self, harness: StoreHarness) -> None:
        harness.add(20)
        relay, other = harness.relay("a"), harness.relay("b")
        relay.acquire([0, 1])
        harness.under_test.pass_time(50)
        assert relay.store.settle(Settlement(relay.progress([0], low_watermark=3, in_flight_max_id=9))) == SettleResult(
            0, 0
        )
        harness.under_test.pass_time(50)
        assert [one.lease.partition_no for one in other.acquire([0, 1])] == [1]
        harness.under_test.pass_time(61)
        (found,) = other.acquire([0])
        assert (found.low_watermark, found.recovery_max_id, found.crashes) == (3, 9, 1)

    def test_marks_may_go_down_after_a_straggler(self, harness: StoreHarness) -> None:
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

    # Fences -----------------------------------------------------------------------------------------------------------

    def test_a_stale_owner_settles_nothing(self, harness: StoreHarness) -> None:
        """C084: a relay that was stopped beyond its lease and wakes up."""
        harness.add(30)
        stale, owner = harness.relay("stale"), harness.relay("owner")
        stale.acquire()
        found = stale.read()
        harness.under_test.pass_time(61)
        owner.acquire()
        settled = stale.settle(
            sent=found[:20], parked=[park(one, "DEAD") for one in found[20:]], holds=[hold_on(found[20], "dead")]
        )
        assert (settled.sent, settled.parked, settled.vanished) == (0, 0, ())
        assert sorted(settled.lost) == sorted(stale.lease(n) for n in {one.key.partition_no for one in found})
        assert harness.states() == ["PENDING"] * 30
        assert list(owner.store.holds(range(16), drain_only=False)) == []
        assert owner.settle(sent=found).sent == 30

    def test_what_is_still_owned_settles_beside_what_is_lost(self, harness: StoreHarness) -> None:
        harness.add(30)
        stale, owner = harness.relay("stale"), harness.relay("owner")
        stale.acquire()
        found = stale.read()
        lost = found[0].key.partition_no
        harness.under_test.pass_time(50)
        stale.store.renew(60.0, [one for one in stale.leases if one.partition_no != lost])
        harness.under_test.pass_time(50)
        assert [one.lease.partition_no for one in owner.acquire()] == [lost]
        rest = [one for one in found if one.key.partition_no != lost]
        settled = stale.settle(sent=found[:-1], parked=[park(found[-1], "DEAD")])
        assert settled == SettleResult(len(rest) - 1, 1, (stale.lease(lost),))
        pending = {key for key, state in harness.under_test.states().items() if state == "PENDING"}
        assert pending == {(one.key.id, 0) for one in found if one.key.partition_no == lost}

    def test_the_same_relay_again_is_another_owner(self, harness: StoreHarness) -> None:
        harness.add(10)
        old, new = harness.relay("a"), harness.relay("a")
        old.acquire()
        found = old.read()
        harness.under_test.pass_time(61)
        new.acquire()
        assert (old.settle(sent=found).sent, harness.states()) == (0, ["PENDING"] * 10)

    def test_settling_again_what_was_settled_is_neither_a_loss_nor_a_second_time(self, harness: StoreHarness) -> None:
        """The answer to a COMMIT may be lost; the relay then settles once more."""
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

    def test_rows_that_vanished_have_their_receipts_all_the_same(self, harness: StoreHarness) -> None:
        harness.add(4, key="k")
        relay = harness.relay()
        relay.acquire()
        found = relay.read()
        harness.under_test.lose_work(found[0].key)
        harness.under_test.lose_work(found[2].key)
        settled = relay.settle(sent=found[:2], parked=[park(one, "DEAD") for one in found[2:]])
        assert settled == SettleResult(1, 1, (), (found[0].key, found[2].key))
        states = harness.under_test.states()
        assert [states.get((one.key.id, 0)) for one in found] == ["SENT", "SENT", None, "DEAD"]

    def test_an_event_that_is_sent_again_keeps_one_receipt(self, harness: StoreHarness) -> None:
        """A receipt that is there already must not keep its whole batch from being settled."""
        harness.add(2, key="k")
        relay = harness.relay()
        relay.acquire()
        found = relay.read()
        relay.settle(sent=found)
        harness.under_test.ready_again(found[0])
        (third,) = harness.add(1, key="k")
        harness.under_test.pass_time(61)
        other = harness.relay("b")
        other.acquire()
        assert other.settle(sent=other.read()) == SettleResult(2, 0)
        token = other.lease(found[0].key.partition_no).token
        assert harness.under_test.receipts() == {
            (found[0].key.id, 0): StoredReceipt("b", token, 1, found[0].key.id),
            (found[1].key.id, 0): StoredReceipt("a", 1, 1, found[1].key.id),
            (third, 0): StoredReceipt("b", token, 1, third),
        }

    def test_a_settlement_that_fails_half_way_changes_nothing(self, harness: StoreHarness) -> None:
        if not harness.under_test.capabilities.can_break:
            pytest.skip("this store does not declare can_break")
        harness.add(3, key="k")
        relay = harness.relay()
        relay.acquire()
        found = relay.read()
        arguments = {
            "sent": found[:1],
            "parked": [park(one, "HELD") for one in found[1:]],
            "holds": [hold_on(found[1], "dead")],
        }
        with harness.under_test.broken_receipts(), pytest.raises(PillarboxError):
            relay.settle(**arguments)  # type: ignore[arg-type]
        assert harness.states() == ["PENDING"] * 3
        assert list(relay.store.holds(range(16), drain_only=False)) == []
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
        (number,) = harness.add()
        relay = harness.relay()
        relay.acquire()
        (one,) = relay.read()
        relay.settle(parked=[park(one, "DEAD", error=error)], holds=[hold_on(one, "dead")._replace(reason=error)])
        assert harness.under_test.parked()[number, 0] == ("DEAD", 1, stored)
        assert relay.store.holds(range(16), drain_only=False)[0].reason == stored

    def test_a_great_batch_settles_as_one(self, harness: StoreHarness) -> None:
        """More rows than one statement names, in every way of leaving."""
        harness.add(2_600)
        relay = harness.relay()
        relay.acquire()
        found = relay.read()
        parts = [found[i::3] for i in range(3)]
        settled = relay.settle(
            sent=parts[0],
            parked=[*(park(one, "RETRY", 5.0) for one in parts[1]), *(park(one, "HELD") for one in parts[2])],
            holds=[hold_on(one, "backoff", 5.0) for one in parts[1]],
        )
        assert settled == SettleResult(len(parts[0]), len(parts[1]) + len(parts[2]))
        assert len(relay.store.holds(range(16), drain_only=False)) == len(parts[1])
        again = relay.settle(
            sent_parked=parts[1],
            parked_again=[park(one, "DEAD") for one in parts[2]],
            freed=[ordering_key_of(one) for one in parts[1]],
        )
        assert again == SettleResult(len(parts[1]), len(parts[2]))
        assert set(harness.states()) == {"SENT", "DEAD"}
        assert list(relay.store.holds(range(16), drain_only=False)) == []

    # Charging ---------------------------------------------------------------------------------------------------------

    def test_a_suspect_is_charged_before_it_is_sent_and_a_settlement_forgets_it(self, harness: StoreHarness) -> None:
        harness.add(1, key="k")
        relay = harness.relay()
        relay.acquire()
        (one,) = relay.read()
        lease = relay.lease(one.key.partition_no)
        assert [relay.store.increment_claims(lease, one.key, parked=False) for _ in range(2)] == [1, 2]
        assert relay.read()[0].claims == 2
        relay.settle(parked=[park(one, "RETRY", 5.0)], holds=[hold_on(one, "backoff", 5.0)])
        (parked,) = relay.store.read_parked(ordering_key_of(one), 10, 10**6).deliveries
        assert parked.claims == 0
        assert relay.store.increment_claims(lease, one.key, parked=True) == 1
        assert relay.store.read_parked(ordering_key_of(one), 10, 10**6).deliveries[0].claims == 1

    def test_nobody_charges_what_is_gone_or_not_his(self, harness: StoreHarness) -> None:
        harness.add(1, key="k")
        relay, other = harness.relay("a"), harness.relay("b")
        relay.acquire()
        (one,) = relay.read()
        lease = relay.lease(one.key.partition_no)
        assert relay.store.increment_claims(lease, one.key._replace(destination_no=5), parked=False) == 0
        assert relay.store.increment_claims(lease, one.key, parked=True) == 0
        harness.under_test.pass_time(61)
        other.acquire()
        assert relay.store.increment_claims(lease, one.key, parked=False) == 0
        assert other.read()[0].claims == 0
