"""The pure decisions of the relay."""

from __future__ import annotations

from typing import Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox.brokers.publishing import Confirmed, Outcome, Rejected, Unavailable, Unknown, Withheld
from pillarbox.relay import crash_recovery
from pillarbox.relay.batch import Batch
from pillarbox.relay.leases import assign, fair_share, next_rebalance_delay
from pillarbox.relay.partitions import Holds, OrderingKeys, OwnedPartition, OwnedPartitions
from pillarbox.relay.reader import PayloadNeededError, build_ready_batch
from pillarbox.relay.retries import Decision, FailureRules, decide
from pillarbox.relay.store import (
    EVERY_KEY,
    Delivery,
    DeliveryKey,
    Hold,
    Lease,
    Members,
    OrderingKey,
    Partition,
    PartitionState,
    ReadResult,
)
from pillarbox.relay.watermark import WatermarkTracker
from pillarbox.retry import RetryPolicy
from tests.unit.relay.deliveries import MESSAGE

# Shares -----------------------------------------------------------------------------------------------------------


@given(st.sets(st.text(min_size=1, max_size=5), min_size=1, max_size=20), st.integers(1, 64))
def test_quotas_of_all_relays_add_up_and_differ_by_one_at_most(relays: set[str], partitions: int) -> None:
    quotas = [fair_share(relays, one, partitions) for one in relays]
    assert sum(quotas) == partitions
    assert max(quotas) - min(quotas) <= 1


def members(relays: list[str], owners: list[str], free: set[int]) -> Members:
    return Members(relays, [PartitionState(n, o, n in free, 0.0 if n in free else 30.0) for n, o in enumerate(owners)])


def test_a_relay_takes_what_is_free_up_to_its_quota_and_gives_up_the_rest() -> None:
    assert assign(members(["a", "b"], [""] * 4, {0, 1, 2, 3}), "b", []).to_acquire == [2, 3]
    assert assign(members(["a", "b"], ["a"] * 4, set()), "a", [0, 1, 2, 3]) == ([], 2)
    assert assign(members(["a"], ["a", "a", "x", ""], {3}), "a", [0, 1]).to_acquire == [3]


def test_the_next_look_is_when_the_first_foreign_lease_ends() -> None:
    assert next_rebalance_delay(members(["a"], ["a", "b"], set()), [0], 60.0) == pytest.approx(30.05)
    assert next_rebalance_delay(members(["a"], ["a", "b"], set()), [0], 1.0) == 1.0


# Watermarks --------------------------------------------------------------------------------------------------------


def test_a_mark_passes_only_when_all_who_wrote_at_its_time_have_ended() -> None:
    writing = frozenset({"1", "2"})
    marks = WatermarkTracker(lambda: writing)
    marks.propose({0: 100}, 0.0)
    assert not marks.take_safe(0.1)  # MySQL's list may be a tenth of a second old
    assert not marks.take_safe(0.3)
    writing = frozenset({"2", "3"})
    assert not marks.take_safe(1.0)
    writing = frozenset({"3", "4"})
    assert marks.take_safe(2.0) == {0: 100}
    assert not marks.has_candidates


def test_a_writer_that_is_known_is_waited_for_however_long_it_takes_and_named(caplog: pytest.LogCaptureFixture) -> None:
    writing: frozenset[str] | None = frozenset({"17/4"})
    marks = WatermarkTracker(lambda: writing, 900.0)
    marks.propose({0: 7}, 0.0)
    assert not marks.take_safe(850.0)
    writing = None
    assert not marks.take_safe(1_749.0)  # not seen just now
    writing = frozenset({"17/4"})
    assert not marks.take_safe(90_000.0)
    assert "open for 1500 min (17/4)" in caplog.text
    writing = frozenset()
    assert marks.take_safe(90_001.0) == {0: 7}


def test_where_writers_cannot_be_seen_a_mark_passes_by_age() -> None:
    marks = WatermarkTracker(lambda: None, 900.0)
    marks.propose({0: 7}, 0.0)
    assert not marks.take_safe(1.0)
    assert not marks.take_safe(899.0)
    assert marks.take_safe(900.0) == {0: 7}


# Reading ----------------------------------------------------------------------------------------------------------


def delivery(
    row: int, key_hash: int = 1, *, partition: int = 0, destination: str = "orders", attempts: int = 0
) -> Delivery:
    message = MESSAGE._replace(destination=destination, key=f"key-{key_hash}")
    return Delivery(DeliveryKey(partition, row, 0), key_hash, attempts, 0, message)


def owned(number: int = 0, holds: tuple[Hold, ...] = (), passed: int = 0) -> OwnedPartition:
    one = OwnedPartitions().add(Partition(Lease(number, 1, 1), 0, 0, 0, holds), 0.0)
    one.next_watermark = passed
    return one


STREAMS = OrderingKeys()


def hold_on(key_hash: int, destination: str = "orders", mode: str = "dead") -> Hold:
    return Hold(OrderingKey(0, key_hash, STREAMS.destination_hash(destination)), mode, 1, None, destination, "")  # type: ignore[arg-type]


def test_what_waits_behind_a_hold_is_parked_and_the_rest_goes() -> None:
    one = owned(holds=(hold_on(1), hold_on(EVERY_KEY, "sick")))
    rows = [delivery(1), delivery(2, 2), delivery(3, 2, destination="sick"), delivery(4, 3)]
    found = build_ready_batch(ReadResult(rows, [], False), {0: one}, STREAMS, frozenset())
    assert [d.key.id for d in found.deliveries] == [2, 4]
    assert [(a.key.id, a.state) for a in found.parked] == [(1, "HELD"), (3, "HELD")]


def test_a_held_key_that_is_free_for_another_destination_is_read_again_with_its_payload() -> None:
    one = owned(holds=(hold_on(1),))
    reading = ReadResult([delivery(1, destination="other")], [], False)
    with pytest.raises(PayloadNeededError):
        build_ready_batch(reading, {0: one}, STREAMS, frozenset({1}))


def test_a_reading_that_was_cut_off_says_how_far_each_partition_was_read() -> None:
    read = {0: owned(0, passed=90), 1: owned(1, passed=90), 2: owned(2, passed=90)}
    rows = [delivery(5), delivery(30, partition=1)]
    assert build_ready_batch(ReadResult(rows, [], True), read, STREAMS, frozenset()).read_up_to == {0: 90, 1: 29}
    assert build_ready_batch(ReadResult(rows, [], False), read, STREAMS, frozenset()).read_up_to == {
        0: 90,
        1: 90,
        2: 90,
    }


# Holds ------------------------------------------------------------------------------------------------------------


def test_a_hold_that_was_written_while_the_clock_was_ahead_does_not_wait_for_that_time() -> None:
    holds = Holds([hold_on(1)._replace(mode="outage", due_in=7_200.0)], 0.0)
    assert len(holds.due(15.0, 10)) == 1


def test_holds_come_due_in_order_and_wait_for_their_destination() -> None:
    every = OrderingKey(0, EVERY_KEY, STREAMS.destination_hash("orders"))
    holds = Holds([hold_on(n)._replace(mode="backoff", due_in=float(n)) for n in (3, 1, 2)], 0.0)
    assert [hold.ordering_key.key_hash for hold in holds.due(2.5, 10)] == [1, 2]
    assert [hold.ordering_key.key_hash for hold in holds.due(2.5, 1)] == [1]
    holds.put(Hold(every, "outage", 1, 60.0, "orders", ""), 2.5)
    assert holds.due(5.0, 10) == []
    holds.remove(every)
    assert {hold.ordering_key.key_hash for hold in holds.due(100.0, 10)} == {1, 2, 3}


# Outcomes ---------------------------------------------------------------------------------------------------------

RULES = FailureRules(RetryPolicy(max_attempts=3, jitter=False), "hold", lambda: 0.5, lambda _: 2.0)


def decided(rows: list[Delivery], outcomes: list[Outcome], rules: FailureRules = RULES) -> Decision:
    return decide(Batch({0: owned()}, rows), outcomes, STREAMS, rules)


def test_behind_a_failed_event_its_key_is_parked_and_others_are_sent() -> None:
    rows = [delivery(1), delivery(2), delivery(3, 2)]
    found = decided(rows, [Rejected("busy", False), Withheld("behind 1"), Confirmed(0, 7)])
    assert [(a.key.id, a.state, a.attempts) for a in found.parked] == [(1, "RETRY", 1), (2, "HELD", 0)]
    assert [hold.mode for hold in found.holds.values()] == ["backoff"]
    assert [s.key.id for s in found.sent] == [3]
    assert not found.first_remaining_ids


def test_in_an_outage_nothing_is_written_and_the_lowest_stays_known() -> None:
    rows = [delivery(4), delivery(5), delivery(6, 2)]
    outage = Unavailable("down")
    found = decided(rows, [Confirmed(), outage, outage])
    assert (found.first_remaining_ids, found.broker_outage, found.parked, len(found.sent)) == ({0: 5}, "down", [], 1)


def test_a_destination_in_trouble_is_held_whole_unless_others_of_it_got_through() -> None:
    sick = Unavailable("no leader", broker_reachable=True)
    found = decided([delivery(1), delivery(2, 2)], [sick, sick])
    assert [ordering_key.key_hash for ordering_key in found.holds] == [EVERY_KEY]
    assert [(a.key.id, a.state) for a in found.parked] == [(1, "RETRY"), (2, "HELD")]
    found = decided([delivery(1), delivery(2, 2)], [sick, Confirmed()])
    assert [(ordering_key.key_hash, hold.mode) for ordering_key, hold in found.holds.items()] == [(1, "outage")]


def test_what_is_refused_for_its_routing_key_keeps_only_its_own_key_waiting() -> None:
    unbound = Rejected("no queue", permanent=False, route_wide=True)
    rows = [delivery(1), delivery(2, 2), delivery(3)]
    found = decided(rows, [unbound, unbound, Withheld("behind 1")])
    assert [(ordering_key.key_hash, hold.mode) for ordering_key, hold in found.holds.items()] == [
        (1, "outage"),
        (2, "outage"),
    ]
    assert [(a.key.id, a.state, a.attempts) for a in found.parked] == [(1, "RETRY", 0), (2, "RETRY", 0), (3, "HELD", 0)]
    found = decided(rows[:2], [unbound, unbound], RULES._replace(on_failure="skip"))
    assert ([a.state for a in found.parked], found.holds) == (["RETRY", "RETRY"], {})


@pytest.mark.parametrize("first", [Withheld("no time"), Unavailable("down")])
@pytest.mark.parametrize("second", [Rejected("no", True), Rejected("busy", False), Unknown("late", True)])
def test_an_earlier_event_that_is_not_confirmed_makes_a_failed_one_wait(first: Outcome, second: Outcome) -> None:
    found = decided([delivery(1), delivery(2)], [first, second])
    assert (found.parked, found.holds, found.first_remaining_ids) == ([], {}, {0: 1})


def test_a_destination_in_trouble_parks_what_an_outage_stopped_together_with_what_follows_it() -> None:
    sick = Unavailable("no leader", broker_reachable=True)
    found = decided([delivery(1), delivery(2, 2), delivery(3)], [Unavailable("down"), sick, Withheld("behind 1")])
    assert [(a.key.id, a.state) for a in found.parked] == [(2, "RETRY"), (1, "HELD"), (3, "HELD")]
    assert not found.first_remaining_ids


def test_attempts_run_out_and_the_key_waits_for_a_person_or_goes_on_by_choice() -> None:
    last = [delivery(1, attempts=2), delivery(2)]
    outcomes: list[Outcome] = [Unknown("late", True), Withheld("")]
    assert [(a.state, a.attempts) for a in decided(last, outcomes).parked] == [("DEAD", 3), ("HELD", 0)]
    found = decided(last, outcomes, RULES._replace(on_failure="skip"))
    assert ([a.state for a in found.parked], found.skipped, found.first_remaining_ids) == (["DEAD"], 1, {0: 2})
    assert not found.holds


def test_an_event_without_a_key_fails_without_a_hold_since_nothing_can_follow_it() -> None:
    rows = [delivery(1), delivery(2, 2)]
    rows = [one._replace(message=one.message._replace(key=None)) for one in rows]
    found = decided(rows, [Rejected("busy", False), Rejected("no", True)])
    assert [(a.key.id, a.state) for a in found.parked] == [(1, "RETRY"), (2, "DEAD")]
    assert (found.holds, found.skipped) == ({}, 0)
    batch = Batch({0: owned()}, rows[1:])
    batch.dead_letter(rows[1], STREAMS.of(rows[1]), "stops the relay", hold=True)
    assert (batch.holds, [one.state for one in batch.parked]) == ([], ["DEAD"])


@pytest.mark.parametrize("policy", ["hold", "skip"])
@pytest.mark.parametrize("key", ["k", None])
def test_what_fails_while_its_hold_drains_waits_for_its_time_under_a_hold_of_its_own(
    policy: Literal["hold", "skip"], key: str | None
) -> None:
    ordering_key = OrderingKey(0, 1, STREAMS.destination_hash("orders"))
    row = delivery(1)
    row = row._replace(message=row.message._replace(key=key))
    batch = Batch({0: owned()}, [row], [], {}, {ordering_key._replace(key_hash=EVERY_KEY): False})
    found = decide(batch, [Rejected("busy", False)], STREAMS, RULES._replace(on_failure=policy))
    assert [(hold.mode, hold.due_in) for hold in found.holds.values()] == [("backoff", found.parked[0].due_in)]
    assert list(found.holds) == [ordering_key]


def test_a_drain_frees_its_key_only_when_nothing_is_left() -> None:
    ordering_key = OrderingKey(0, 1, STREAMS.destination_hash("orders"))
    rows = [delivery(1), delivery(2)]

    def drain(more: bool, outcomes: list[Outcome]) -> Decision:
        return decide(Batch({0: owned()}, rows, [], {}, {ordering_key: more}), outcomes, STREAMS, RULES)

    assert drain(False, [Confirmed(), Confirmed()]).freed == [ordering_key]
    assert drain(True, [Confirmed(), Confirmed()]).freed == []
    assert drain(False, [Confirmed(), Unavailable("down")]).freed == []
    failed = drain(False, [Confirmed(), Rejected("no", True)])
    assert (failed.freed, [hold.mode for hold in failed.holds.values()]) == ([], ["dead"])


@given(
    st.lists(st.tuples(st.integers(1, 3), st.sampled_from(["ok", "no", "busy", "away", "down", "lost"])), max_size=12)
)
def test_every_event_is_settled_or_stays_and_nothing_confirmed_is_lost(plan: list[tuple[int, str]]) -> None:
    answers: dict[str, Outcome] = {
        "ok": Confirmed(0, 1), "no": Rejected("no", True), "busy": Rejected("busy", False),
        "away": Unavailable("", True), "down": Unavailable(""), "lost": Unknown("", True),
    }  # fmt: skip
    rows = [delivery(row, key_hash) for row, (key_hash, _) in enumerate(plan, start=1)]
    stopped: set[int] = set()
    outcomes: list[Outcome] = []
    for key_hash, name in plan:
        outcomes.append(Withheld("") if key_hash in stopped else answers[name])
        if name != "ok":
            stopped.add(key_hash)
    found = decided(rows, outcomes)
    settled = {one.key.id for one in found.sent} | {one.key.id for one in found.parked}
    assert {row.key.id for row, outcome in zip(rows, outcomes, strict=True) if outcome == answers["ok"]} == {
        one.key.id for one in found.sent
    }
    left = {row.key.id for row in rows} - settled
    assert min(left, default=None) == found.first_remaining_ids.get(0)
    for row in rows:  # what waits has a reason to: a hold over it, or an outage
        if any(one.key == row.key and one.state == "HELD" for one in found.parked):
            assert any(s.key_hash in (row.key_hash, EVERY_KEY) for s in found.holds)


def test_groups_shrink_with_each_crash() -> None:
    assert [crash_recovery.group_size(n, 2000) for n in range(7)] == [2000, 256, 64, 16, 4, 1, 1]
    assert [crash_recovery.group_size(n, 10) for n in (0, 1, 4)] == [10, 10, 4]
