"""Backoff, the classification of failures, and the circuit breaker."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox.config.retry import RetryPolicy
from pillarbox.errors import ConfigError
from pillarbox.relay.outages import CircuitBreaker
from pillarbox.relay.retries import next_state


def test_backoff_doubles_up_to_its_cap() -> None:
    policy = RetryPolicy(jitter=False)
    assert [policy.delay(n, 0) for n in range(1, 9)] == [1, 2, 4, 8, 16, 32, 60, 60]


@given(st.integers(1, 10_000), st.floats(0, 1, exclude_max=True))
def test_jitter_keeps_the_delay_between_zero_and_the_full_backoff(attempts: int, random_value: float) -> None:
    assert 0 <= RetryPolicy().delay(attempts, random_value) <= RetryPolicy(jitter=False).delay(attempts, 0)


def test_invalid_retry_policy_is_rejected() -> None:
    with pytest.raises(ConfigError):
        RetryPolicy(base=0)
    with pytest.raises(ConfigError):
        RetryPolicy(max_attempts=0)


def test_permanent_rejection_creates_a_dead_letter_immediately() -> None:
    assert next_state("permanent", 0, RetryPolicy(), 0.5).state == "DEAD"


def test_retryable_rejection_creates_a_dead_letter_only_at_the_attempt_limit() -> None:
    policy = RetryPolicy(max_attempts=3)
    assert [next_state("retryable", n, policy, 0.5).state for n in range(3)] == ["RETRY", "RETRY", "DEAD"]


@pytest.mark.parametrize("kind", ["unavailable", "unknown-in-outage"])
def test_outage_does_not_count_as_an_attempt(kind: str) -> None:
    result = next_state(kind, 9, RetryPolicy(max_attempts=10), 0.5)  # type: ignore[arg-type]
    assert (result.state, result.attempts, result.due_in) == ("UNCHANGED", 9, None)


def test_missing_response_from_a_healthy_destination_counts_as_an_attempt() -> None:
    assert next_state("unknown", 0, RetryPolicy(), 0.5)[:2] == ("RETRY", 1)


def test_the_breaker_lets_one_probe_through_per_interval() -> None:
    breaker = CircuitBreaker(interval=2)
    assert breaker.permit(0) == "full"
    assert breaker.record_failure(10) is True
    assert (breaker.permit(11.9), breaker.seconds_until_probe(11)) == ("wait", 1)
    assert breaker.permit(12) == "probe"
    assert breaker.record_failure(12) is False  # the probe failed: still the same outage
    assert breaker.permit(13) == "wait"
    assert breaker.record_success() is True
    assert breaker.permit(13) == "full"


def test_breaker_tracks_the_duration_of_an_outage_until_it_ends() -> None:
    breaker = CircuitBreaker(interval=2)
    assert breaker.outage_duration(5) == 0
    breaker.record_failure(10)
    breaker.record_failure(12)
    assert breaker.outage_duration(70) == 60
    breaker.record_success()
    assert breaker.outage_duration(71) == 0


def test_unknown_outcomes_have_their_own_attempt_limit() -> None:
    policy = RetryPolicy(max_attempts=2, max_unknown=4)
    assert next_state("unknown", 1, policy, 0.5).state == "RETRY"
    assert next_state("unknown", 3, policy, 0.5).state == "DEAD"
    assert next_state("retryable", 1, policy, 0.5).state == "DEAD"
