"""Every strategy has a plan for every window, and the plans match Pillarbox's guarantees."""

import itertools

import pytest

from pillarbox_lab.consumers import CONSUMER_STRATEGIES
from pillarbox_lab.model import FaultResult, Impossible, LoseResponse, NotRun, Planned
from pillarbox_lab.points import POINT_DESCRIPTIONS
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.windows import WINDOWS

SERVERS = list(itertools.product(("sqlite", "postgres", "mysql", "mariadb"), ("database", "kafka", "rabbitmq")))
SENDING_WINDOWS = [window.id for window in WINDOWS if window.side == "sending"]
CONSUMING_WINDOWS = [window.id for window in WINDOWS if window.side == "consuming"]
SENDING_BY_ID = {strategy.id: strategy for strategy in STRATEGIES}
CONSUMING_BY_ID = {strategy.id: strategy for strategy in CONSUMER_STRATEGIES}
OUTBOX = ("S5", "S6")

EXPECTED = {
    ("W1", "S1"): {FaultResult.GHOST},
    ("W2", "S2"): {FaultResult.LOSS},
    ("W2", "S3"): {FaultResult.LOSS},
    ("W2", "S4"): {FaultResult.LOSS},
    ("B4", "S4"): {FaultResult.LOSS},
    ("B2", "S2"): {FaultResult.LOSS},
    ("B2", "S3"): {FaultResult.LOSS},
    ("W3", "S1"): {FaultResult.GHOST},
    ("W3", "S3"): {FaultResult.DUPLICATE},
    **{("W1", name): {FaultResult.NOTHING} for name in OUTBOX},
    **{("W2", name): {FaultResult.NOTHING} for name in OUTBOX},
    **{("B1", name): {FaultResult.NOTHING} for name in OUTBOX},
    **{("B2", name): {FaultResult.NOTHING} for name in OUTBOX},
    ("W3", "S5"): {FaultResult.DUPLICATE},
    ("W3", "S6"): {FaultResult.NOTHING},
    **{("W3r", name): {FaultResult.DUPLICATE} for name in OUTBOX},
    **{("B3", name): {FaultResult.DUPLICATE} for name in OUTBOX},
    ("W4", "C0"): {FaultResult.APPLIED_TWICE},
    ("W4", "C1"): {FaultResult.NOTHING},
    ("W4", "C2"): {FaultResult.NOTHING},
    ("W4", "CA"): {FaultResult.NOT_APPLIED},
    ("W4r", "C0"): {FaultResult.APPLIED_TWICE},
    ("W4r", "C1"): {FaultResult.APPLIED_TWICE},
    ("W4r", "C2"): {FaultResult.NOTHING},
}


def find_strategy(name: str):
    return SENDING_BY_ID.get(name) or CONSUMING_BY_ID[name]


@pytest.mark.parametrize(("database", "broker"), SERVERS)
def test_every_cell_has_a_plan_with_an_explanation(database: str, broker: str) -> None:
    cells = [
        (window.id, strategy)
        for window in WINDOWS
        for strategy in (STRATEGIES if window.side == "sending" else CONSUMER_STRATEGIES)
    ]
    for window, strategy in cells:
        plan = strategy.plan(window, database, broker)
        assert plan.why.endswith("."), (window, strategy.id)
        if isinstance(plan, Planned):
            assert plan.expected
            assert (FaultResult.NOTHING in plan.expected) == (
                len(plan.expected) == 1 and plan.expected == {FaultResult.NOTHING}
            )
        if isinstance(plan, NotRun):
            assert plan.reason.endswith("."), (window, strategy.id)


@pytest.mark.parametrize(("window", "name"), EXPECTED)
def test_cell_expects_the_documented_outcomes(window: str, name: str) -> None:
    plan = find_strategy(name).plan(window, "mysql", "kafka")
    assert isinstance(plan, Planned)
    assert plan.expected == EXPECTED[window, name]


def test_outbox_is_never_expected_to_cause_a_loss_a_ghost_or_a_repeated_effect() -> None:
    for (database, broker), window, name in itertools.product(SERVERS, SENDING_WINDOWS, OUTBOX):
        plan = SENDING_BY_ID[name].plan(window, database, broker)
        if isinstance(plan, Planned | NotRun):
            assert not plan.expected & {FaultResult.LOSS, FaultResult.GHOST, FaultResult.APPLIED_TWICE}


@pytest.mark.parametrize(("database", "broker"), SERVERS)
def test_every_fault_point_has_a_timeline_description(database: str, broker: str) -> None:
    for window in WINDOWS:
        for strategy in STRATEGIES if window.side == "sending" else CONSUMER_STRATEGIES:
            plan = strategy.plan(window.id, database, broker)
            if isinstance(plan, Planned):
                assert plan.fault.point in POINT_DESCRIPTIONS


def test_no_plan_drops_a_response_when_there_is_no_network() -> None:
    for window, strategy in itertools.product(SENDING_WINDOWS, STRATEGIES):
        plan = strategy.plan(window, "sqlite", "database")
        assert not (isinstance(plan, Planned) and isinstance(plan.fault, LoseResponse)), (window, strategy.id)


def test_kafka_transaction_strategy_is_skipped_with_a_reason_on_other_brokers() -> None:
    for window in SENDING_WINDOWS:
        on_kafka = SENDING_BY_ID["S4"].plan(window, "mysql", "kafka")
        elsewhere = SENDING_BY_ID["S4"].plan(window, "mysql", "rabbitmq")
        if isinstance(on_kafka, Planned):
            assert isinstance(elsewhere, NotRun)
            assert elsewhere.expected == on_kafka.expected
            assert "rabbitmq" in elsewhere.reason
        else:
            assert isinstance(elsewhere, Impossible)


def test_window_is_impossible_for_a_strategy_of_the_other_side() -> None:
    for window, strategy in itertools.product(CONSUMING_WINDOWS, STRATEGIES):
        assert isinstance(strategy.plan(window, "mysql", "kafka"), Impossible)
    for window, strategy in itertools.product(SENDING_WINDOWS, CONSUMER_STRATEGIES):
        assert isinstance(strategy.plan(window, "mysql", "kafka"), Impossible)
