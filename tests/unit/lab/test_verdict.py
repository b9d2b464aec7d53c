"""The verdict depends only on the facts, and each outcome matches its definition."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox_lab.model import EventId, Facts, FaultResult, NotVisible, Record, Row
from pillarbox_lab.verdict import OutboxState, judge, outbox_state

EVENT = EventId("0198c0de-0000-7000-8000-000000000001")
WAITING = ("PENDING", "PROCESSING", "RETRY", "SCHEDULED", "HELD")
DEAD_LETTERED = ("DEAD", "DISCARDED")
FINISHED = ("SENT", "ORPHAN")
NOT_VISIBLE = NotVisible("the test hides it")


def _rows(table: str, count: int) -> tuple[Row, ...]:
    return tuple(Row(table, {"event_id": EVENT, "consumer": "bell"}) for _ in range(count))


def _facts(*, row: bool, copies: int | None, effects: dict[str, int], outbox: str | NotVisible | None = None) -> Facts:
    return Facts(
        EVENT,
        business=Row("lab_alarm", {"event_id": EVENT}) if row else None,
        records=NOT_VISIBLE if copies is None else tuple(Record(EVENT, f"alarms[0]@{n}", {}) for n in range(copies)),
        outbox=outbox
        if outbox is None or isinstance(outbox, NotVisible)
        else Row("pillarbox_event", {"status": outbox}),
        effects={name: _rows("lab_notification", times) for name, times in effects.items()},
    )


@pytest.mark.parametrize(
    ("row", "copies", "effects", "outbox", "expected"),
    [
        (True, 1, 1, None, {FaultResult.NOTHING}),
        (True, 1, 1, "SENT", {FaultResult.NOTHING}),
        (False, 0, 0, None, {FaultResult.NOTHING}),  # rolled back and not published
        (False, 1, 1, None, {FaultResult.GHOST}),
        (False, 1, 0, None, {FaultResult.GHOST, FaultResult.NOT_APPLIED}),
        (False, 0, 1, None, {FaultResult.GHOST}),  # the message has expired, but its effect remains
        (False, None, 1, None, {FaultResult.GHOST}),
        (False, None, 0, None, {FaultResult.NOTHING}),
        (True, 0, 0, None, {FaultResult.LOSS}),
        (True, 0, 0, "SENT", {FaultResult.LOSS}),  # a receipt exists, but the message does not
        (True, 0, 0, "ORPHAN", {FaultResult.LOSS}),
        (True, 0, 0, NOT_VISIBLE, {FaultResult.NOTHING}),
        (True, 0, 1, None, {FaultResult.NOTHING}),  # the effect proves that it was published
        (True, None, 0, None, {FaultResult.NOTHING}),
        (True, 2, 1, None, {FaultResult.DUPLICATE}),
        (True, 2, 2, None, {FaultResult.DUPLICATE, FaultResult.APPLIED_TWICE}),
        (True, 1, 2, None, {FaultResult.APPLIED_TWICE}),
        (True, None, 3, None, {FaultResult.APPLIED_TWICE}),
        (True, 1, 0, None, {FaultResult.NOT_APPLIED}),
        (True, 3, 0, None, {FaultResult.DUPLICATE, FaultResult.NOT_APPLIED}),
        (False, 2, 2, None, {FaultResult.GHOST, FaultResult.DUPLICATE, FaultResult.APPLIED_TWICE}),
    ],
)
def test_facts_are_classified_as_the_expected_outcomes(
    row: bool, copies: int | None, effects: int, outbox: str | NotVisible | None, expected: set[FaultResult]
) -> None:
    verdict = judge(_facts(row=row, copies=copies, effects={"bell": effects}, outbox=outbox), ["bell"])
    assert verdict.outcomes == expected
    assert verdict.database is row
    assert verdict.broker is (None if copies is None else copies > 0)
    assert verdict.applied == {"bell": effects}


@pytest.mark.parametrize("status", WAITING + DEAD_LETTERED)
def test_event_still_in_the_outbox_is_not_lost_and_its_state_is_described(status: str) -> None:
    verdict = judge(_facts(row=True, copies=0, effects={"bell": 0}, outbox=status), ["bell"])
    assert verdict.outcomes == {FaultResult.NOTHING}
    state = OutboxState.WAITING if status in WAITING else OutboxState.DEAD_LETTERED
    assert state.value in verdict.sentence


def test_every_status_maps_to_an_outbox_state() -> None:
    assert {outbox_state(Row("pillarbox_event", {"status": status})) for status in WAITING} == {OutboxState.WAITING}
    assert {outbox_state(Row("pillarbox_event", {"status": status})) for status in DEAD_LETTERED} == {
        OutboxState.DEAD_LETTERED
    }
    assert {outbox_state(Row("pillarbox_event", {"status": status})) for status in FINISHED} == {OutboxState.NONE}
    assert outbox_state(None) is OutboxState.NONE
    assert outbox_state(NOT_VISIBLE) is OutboxState.UNKNOWN


def test_only_the_listed_consumers_are_considered() -> None:
    facts = _facts(row=True, copies=1, effects={"bell": 1, "other": 2})
    assert judge(facts, ["bell"]).outcomes == {FaultResult.NOTHING}
    assert judge(facts, ["bell", "other"]).outcomes == {FaultResult.APPLIED_TWICE}
    assert judge(facts, []).outcomes == {FaultResult.NOTHING}


def test_unreadable_broker_is_described_with_the_reason() -> None:
    verdict = judge(_facts(row=True, copies=None, effects={"bell": 0}), ["bell"])
    assert "could not be read (the test hides it)" in verdict.sentence
    assert verdict.broker is None


def test_verdict_describes_the_database_the_broker_and_the_consumers() -> None:
    ghost = judge(_facts(row=False, copies=2, effects={"bell": 2}), ["bell"])
    assert ghost.sentence == (
        "The database has no row; the broker holds 2 records (alarms[0]@0, alarms[0]@1); bell applied it twice: "
        "ghost, duplicate, applied twice."
    )
    lost = judge(_facts(row=True, copies=0, effects={"bell": 0}), ["bell"])
    assert lost.sentence == (
        "The database has the row; the broker holds nothing; the outbox has nothing left to publish: loss."
    )
    good = judge(_facts(row=True, copies=1, effects={"bell": 1}), ["bell"])
    assert good.sentence == (
        "The database has the row; the broker holds one record (alarms[0]@0); bell applied it once."
    )


FACTS = st.builds(
    _facts,
    row=st.booleans(),
    copies=st.none() | st.integers(0, 3),
    effects=st.dictionaries(st.sampled_from(["bell", "log"]), st.integers(0, 3)),
    outbox=st.none() | st.just(NOT_VISIBLE) | st.sampled_from(WAITING + DEAD_LETTERED + FINISHED),
)
CONSUMERS = st.lists(st.sampled_from(["bell", "log"]), unique=True)


@given(FACTS, CONSUMERS)
def test_each_outcome_matches_its_definition(facts: Facts, consumers: list[str]) -> None:
    verdict = judge(facts, consumers)
    times = [len(facts.effects.get(consumer, ())) for consumer in consumers]
    copies = None if isinstance(facts.records, NotVisible) else len(facts.records)
    published = bool(copies) or any(times)
    may_be_in_outbox = isinstance(facts.outbox, NotVisible) or (
        facts.outbox is not None and facts.outbox.columns["status"] in WAITING + DEAD_LETTERED
    )
    assert (FaultResult.GHOST in verdict.outcomes) == (facts.business is None and published)
    assert (FaultResult.LOSS in verdict.outcomes) == (
        facts.business is not None and copies == 0 and not published and not may_be_in_outbox
    )
    assert (FaultResult.DUPLICATE in verdict.outcomes) == (copies is not None and copies >= 2)
    assert (FaultResult.APPLIED_TWICE in verdict.outcomes) == any(count >= 2 for count in times)
    assert (FaultResult.NOT_APPLIED in verdict.outcomes) == (bool(copies) and 0 in times)
    assert (FaultResult.NOTHING in verdict.outcomes) == (
        len(verdict.outcomes & (set(FaultResult) - {FaultResult.NOTHING})) == 0
    )


@given(FACTS, CONSUMERS)
def test_ghost_excludes_loss_and_nothing_excludes_all_other_outcomes(facts: Facts, consumers: list[str]) -> None:
    outcomes = judge(facts, consumers).outcomes
    assert not {FaultResult.GHOST, FaultResult.LOSS} <= outcomes
    assert outcomes
    assert FaultResult.NOTHING not in outcomes or len(outcomes) == 1


@given(FACTS, CONSUMERS)
def test_unreadable_broker_never_adds_an_outcome(facts: Facts, consumers: list[str]) -> None:
    hidden = Facts(facts.event_id, facts.business, NOT_VISIBLE, facts.outbox, (), {}, facts.effects)
    assert judge(hidden, consumers).outcomes - {FaultResult.NOTHING} <= judge(facts, consumers).outcomes


def test_every_combination_is_judged_and_named_in_its_sentence() -> None:
    combinations = product(
        (True, False), (None, 0, 1, 2), (0, 1, 2), (None, NOT_VISIBLE, *WAITING, *DEAD_LETTERED, *FINISHED)
    )
    for row, copies, times, outbox in combinations:
        verdict = judge(_facts(row=row, copies=copies, effects={"bell": times}, outbox=outbox), ["bell"])
        for outcome in verdict.outcomes - {FaultResult.NOTHING}:
            assert outcome.replace("_", " ") in verdict.sentence.rsplit(":", 1)[-1]
        assert verdict.sentence.endswith(".")
