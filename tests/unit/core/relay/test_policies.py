"""Backoff, the classification of failures, and the circuit breaker."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox.core.relay.retries import next_state
from pillarbox.errors import ConfigError
from pillarbox.support.config.relay import RelaySettings
from pillarbox.support.config.retry import RetryPolicy


def test_backoff_doubles_up_to_its_cap() -> None:
    policy = RelaySettings(retry=RetryPolicy(jitter=False)).retry
    assert [policy.delay(n, 0) for n in range(1, 9)] == [1, 2, 4, 8, 16, 32, 60, 60]


@given(st.integers(1, 10_000), st.floats(0, 1, exclude_max=True))
def test_jitter_keeps_the_delay_between_zero_and_the_full_backoff(attempts: int, random_value: float) -> None:
    longest = RetryPolicy(base=1, cap=60, jitter=False).delay(attempts, 0)
    assert 0 <= RetryPolicy(base=1, cap=60).delay(attempts, random_value) <= longest


def test_invalid_retry_policy_is_rejected() -> None:
    with pytest.raises(ConfigError):
        RetryPolicy(base=0)
    with pytest.raises(ConfigError):
        RetryPolicy(max_attempts=0)


def test_permanent_rejection_creates_a_dead_letter_immediately() -> None:
    assert next_state("permanent", 0, RetryPolicy(base=1, cap=60, max_attempts=10), 0.5).state == "DEAD"


def test_retryable_rejection_creates_a_dead_letter_only_at_the_attempt_limit() -> None:
    policy = RetryPolicy(base=1, cap=60, max_attempts=3)
    assert [next_state("retryable", n, policy, 0.5).state for n in range(3)] == ["RETRY", "RETRY", "DEAD"]


@pytest.mark.parametrize("kind", ["unavailable", "unknown-in-outage"])
def test_outage_does_not_count_as_an_attempt(kind: str) -> None:
    result = next_state(kind, 9, RetryPolicy(base=1, cap=60, max_attempts=10), 0.5)  # type: ignore[arg-type]
    assert (result.state, result.attempts, result.due_in) == ("UNCHANGED", 9, None)


def test_missing_response_from_a_healthy_destination_counts_as_an_attempt() -> None:
    assert next_state("unknown", 0, RetryPolicy(base=1, cap=60, max_attempts=10), 0.5)[:2] == ("RETRY", 1)


def test_unknown_outcomes_have_the_same_attempt_limit_as_rejections() -> None:
    policy = RetryPolicy(base=1, cap=60, max_attempts=2)
    assert next_state("unknown", 0, policy, 0.5).state == "RETRY"
    assert next_state("unknown", 1, policy, 0.5).state == "DEAD"
    assert next_state("retryable", 1, policy, 0.5).state == "DEAD"
