"""A cell's schedule depends only on the seed, and the options select the cells."""

from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox.errors import ConfigError
from pillarbox_lab.matrix.run import plan_matrix, rerun_command
from pillarbox_lab.matrix.schedule import LabOptions, schedule_alarms, split_into_waves
from pillarbox_lab.model import CellKey, Fail, Impossible, Planned

KEY = CellKey("W3r", "S5")


def test_the_same_seed_gives_the_same_alarms_and_pauses() -> None:
    assert schedule_alarms(7, KEY, 20) == schedule_alarms(7, KEY, 20)
    assert schedule_alarms(7, KEY, 20) != schedule_alarms(8, KEY, 20)


def test_schedule_is_independent_of_the_round_count_and_of_other_cells() -> None:
    assert schedule_alarms(7, KEY, 20)[:5] == schedule_alarms(7, KEY, 5)
    assert not {scheduled.alarm.event_id for scheduled in schedule_alarms(7, KEY, 20)} & {
        scheduled.alarm.event_id for scheduled in schedule_alarms(7, CellKey("W3r", "S6"), 20)
    }


@given(seed=st.integers(), rounds=st.integers(1, 60), max_size=st.integers(1, 20))
def test_waves_contain_every_event_once_and_in_order(seed: int, rounds: int, max_size: int) -> None:
    alarms = schedule_alarms(seed, KEY, rounds)
    groups = split_into_waves(seed, KEY, alarms, max_size)
    assert tuple(chain.from_iterable(groups)) == alarms
    assert all(1 <= len(group) <= max_size for group in groups)
    assert groups == split_into_waves(seed, KEY, alarms, max_size)


def test_matrix_contains_exactly_the_selected_cells() -> None:
    assert list(plan_matrix(LabOptions(windows=("W2",), strategies=("S2", "S3")))) == [
        CellKey("W2", "S2"),
        CellKey("W2", "S3"),
    ]
    everything = plan_matrix(LabOptions())
    assert len(everything) == 9 * 7 + 2 * 7
    assert isinstance(everything[CellKey("W1", "S2")], Impossible)
    plan = everything[CellKey("W3", "S1")]
    assert isinstance(plan, Planned)
    assert isinstance(plan.fault, Fail)  # A SQLite file has no network on which to drop a response.


def test_rerun_command_selects_the_cell_and_masks_passwords() -> None:
    options = LabOptions(
        database="mysql://app:s3cret@db/shop", broker="amqp://app:t0psecret@rabbit/%2F", rounds=5, seed=11
    )
    text = rerun_command(options, CellKey("W2", "S3"))
    assert text.startswith("pillarbox lab run --window W2 --strategy S3 ")
    assert text.endswith(" --rounds 5 --seed 11")
    assert "db/shop" in text
    assert "s3cret" not in text
    assert "t0psecret" not in text


@pytest.mark.parametrize("invalid", [{"windows": ("W9",)}, {"strategies": ("S9",)}, {"rounds": 0}, {"parallel": 0}])
def test_invalid_options_are_rejected(invalid: dict) -> None:
    with pytest.raises(ConfigError):
        LabOptions(**invalid)


def test_rocketmq_option_affects_only_the_half_message_strategy() -> None:
    without, with_rocketmq = (
        plan_matrix(LabOptions(broker="kafka://k", rocketmq=url)) for url in (None, "rocketmq://r")
    )
    assert {key.strategy for key in with_rocketmq if with_rocketmq[key] != without[key]} == {"S7"}
    assert isinstance(with_rocketmq[CellKey("B5", "S7")], Planned)
