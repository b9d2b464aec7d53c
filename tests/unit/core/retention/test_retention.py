"""Retention periods, throttling and batch sizing of the pruner."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox.core.retention.policy import Throttle
from pillarbox.db.sql.event_rows import count_within_bytes, group_ids
from pillarbox.errors import ConfigError
from pillarbox.support.config.models import RetentionConfig


def test_pause_after_a_batch_is_proportional_to_its_duration() -> None:
    assert Throttle(share=0.5).record_batch(100, seconds=0.2) == pytest.approx(0.2)
    assert Throttle(share=0.25).record_batch(100, seconds=0.2) == pytest.approx(0.6)
    assert Throttle(share=1.0).record_batch(100, seconds=0.2) == 0


def test_rate_limit_includes_the_duration_of_the_batch() -> None:
    assert Throttle(rate=100).record_batch(50, seconds=0.1) == pytest.approx(0.4)


def record_normal_batches(throttle: Throttle, batches: int = 10) -> None:
    for _ in range(batches):
        throttle.record_batch(throttle.batch, seconds=0.05)


def test_throttle_backs_off_when_batches_take_much_longer_than_usual() -> None:
    throttle = Throttle(batch=400)
    record_normal_batches(throttle)
    assert throttle.record_batch(400, seconds=0.1) == pytest.approx(0.1)  # twice as long is normal variation
    assert throttle.batch == 400
    pauses = [throttle.record_batch(throttle.batch, seconds=0.5) for _ in range(3)]
    assert pauses == [0.5, 0.5, 1.0]
    assert throttle.batch == 50


def test_batch_size_recovers_when_the_database_is_fast_again() -> None:
    throttle = Throttle(batch=400)
    record_normal_batches(throttle)
    for _ in range(4):
        throttle.record_batch(throttle.batch, seconds=0.5)
    for _ in range(8):
        throttle.record_batch(throttle.batch, seconds=0.01)
    assert throttle.batch == 400
    assert throttle.record_batch(400, seconds=0.01) == pytest.approx(0.01)


def test_lasting_slowdown_becomes_the_new_baseline() -> None:
    throttle = Throttle(batch=400)
    record_normal_batches(throttle, 31)
    for _ in range(40):
        throttle.record_batch(throttle.batch, seconds=0.5)
    assert throttle.batch == 400
    assert throttle.record_batch(400, seconds=0.5) == pytest.approx(0.5)


def test_small_batch_is_not_mistaken_for_a_slow_one() -> None:
    throttle = Throttle(batch=500)
    record_normal_batches(throttle)
    assert throttle.record_batch(3, seconds=0.02) == pytest.approx(0.02)
    assert throttle.batch == 500


def test_fast_empty_batches_do_not_make_normal_ones_look_slow() -> None:
    throttle = Throttle(batch=100)
    for _ in range(31):
        throttle.record_batch(0, seconds=0.001)

    pauses = [throttle.record_batch(throttle.batch, seconds=0.05) for _ in range(10)]

    assert max(pauses) == pytest.approx(0.05)


def test_long_searches_that_find_nothing_cause_no_backoff() -> None:
    throttle = Throttle(batch=500)
    record_normal_batches(throttle)

    pauses = [throttle.record_batch(0, seconds=0.05) for _ in range(10)]

    assert max(pauses) == pytest.approx(0.05)


def test_conflicts_increase_the_pause_to_at_most_30_seconds() -> None:
    throttle = Throttle()
    assert [throttle.record_conflict() for _ in range(9)] == [0.25, 0.5, 1, 2, 4, 8, 16, 30, 30]
    assert throttle.batch == 10


def test_configured_batch_size_below_the_minimum_is_not_increased() -> None:
    throttle = Throttle(batch=3)
    throttle.record_conflict()
    assert throttle.batch == 3


@pytest.mark.parametrize("arguments", [{"batch": 0}, {"batch": 10_001}, {"rate": -1.0}, {"share": 0.0}, {"share": 1.1}])
def test_invalid_throttle_settings_are_rejected(arguments: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        Throttle(**arguments)  # type: ignore[arg-type]


@pytest.mark.parametrize("arguments", [{"keep": -1.0}, {"keep_dead": -1.0}])
def test_negative_retention_period_is_rejected(arguments: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        RetentionConfig(**arguments)


@given(st.sets(st.integers(1, 2_000)))
def test_id_ranges_cover_all_ids_and_few_others(ids: set[int]) -> None:
    ranges = group_ids(sorted(ids))
    covered = [number for low, high in ranges for number in range(low, high + 1)]
    assert ids <= set(covered)
    assert len(covered) == len(set(covered)) <= len(ids) * 16
    assert all(low in ids and high in ids for low, high in ranges)


@given(st.lists(st.integers(0, 100), max_size=30), st.integers(0, 300))
def test_batch_stays_within_its_byte_limit_unless_it_has_only_one_event(sizes: list[int], limit: int) -> None:
    count = count_within_bytes(sizes, limit)
    assert count >= min(1, len(sizes))
    assert sum(sizes[:count]) <= limit or count == 1
    assert count == len(sizes) or sum(sizes[: count + 1]) > limit


@pytest.mark.parametrize("period", [False, True, "soon", float("inf"), float("nan")])
def test_a_period_must_be_a_number_of_seconds(period: float) -> None:
    for arguments in ({"keep": period}, {"keep_dead": period}):
        with pytest.raises(ConfigError, match="Invalid setting"):
            RetentionConfig(**arguments)
