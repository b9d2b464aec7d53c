"""Choosing the action for a handler error, and validating the failure policy."""

from collections.abc import Mapping
from typing import Any

import pytest

from pillarbox import Consumer, FailurePolicy, RetryPolicy
from pillarbox.core.consumer.parking.failure_handling import (
    choose_error_action,
    decide_after_failure,
)
from pillarbox.errors import (
    EffectInDoubtError,
    EffectNotDoneError,
    EffectPendingError,
    EffectRefusedError,
    InvalidConsumerError,
)
from pillarbox_lab.conformance.consumer_harness import to_consumer_arguments

RETRY_ONCE = FailurePolicy(retry=RetryPolicy(base=1, cap=1, max_attempts=2, jitter=False))


def test_nearest_listed_base_class_decides_and_the_default_is_retry() -> None:
    assert choose_error_action(FileNotFoundError(), {OSError: "drop", Exception: "dead_letter"}) == "drop"
    assert choose_error_action(ValueError(), {OSError: "drop", Exception: "dead_letter"}) == "dead_letter"
    assert choose_error_action(ValueError(), {OSError: "drop"}) == "retry"


def test_permanent_effect_errors_are_dead_lettered_by_default() -> None:
    unrelated: dict[type[Exception], Any] = {ValueError: "drop"}
    assert (
        choose_error_action(EffectInDoubtError("?"), unrelated)
        == choose_error_action(EffectRefusedError("no"), unrelated)
        == "dead_letter"
    )
    assert (
        choose_error_action(EffectPendingError("?"), unrelated)
        == choose_error_action(EffectNotDoneError("?"), unrelated)
        == "retry"
    )
    assert choose_error_action(EffectRefusedError("no"), {EffectRefusedError: "drop"}) == "drop"
    assert choose_error_action(EffectPendingError("?"), {EffectInDoubtError: "dead_letter"}) == "dead_letter"
    assert choose_error_action(EffectInDoubtError("?"), {Exception: "retry"}) == "retry"


def test_pending_effect_is_retried_after_its_wait() -> None:
    assert decide_after_failure(EffectPendingError("?", seconds=40.0), 1, RETRY_ONCE).delay == 40.0
    assert decide_after_failure(EffectPendingError("?"), 1, RETRY_ONCE).delay == 1.0


def test_failure_without_a_retry_is_a_dead_letter_that_holds_its_key_unless_it_was_refused() -> None:
    failed = decide_after_failure(ValueError("x"), 1, RETRY_ONCE, retry=False)
    refused = decide_after_failure(EffectRefusedError("no"), 1, RETRY_ONCE, retry=False)
    assert (failed.state, failed.holds_key, refused.state, refused.holds_key) == ("DEAD", True, "DEAD", False)


@pytest.mark.parametrize(
    ("changes", "expected_error"),
    [
        ({"on_error": {ValueError: "ignore"}}, r"on_error\[ValueError\] cannot be 'ignore'"),
        ({"on_error": {KeyboardInterrupt: "drop"}}, "not a subclass of Exception"),
        ({"on_error": {"ValueError": "drop"}}, "not a subclass of Exception"),
        ({"on_malformed": "ignore"}, "on_malformed cannot be 'ignore'"),
        ({"on_unknown_type": "drop"}, "on_unknown_type cannot be 'drop'"),
        ({"on_error": ValueError}, "on_error must be a dictionary"),
        ({"max_parked": "8"}, "max_parked must be a number"),
        ({"unknown_type_wait": False}, "unknown_type_wait must be a number"),
    ],
)
def test_invalid_setting_is_rejected_when_the_consumer_is_created(
    changes: Mapping[str, Any], expected_error: str
) -> None:
    with pytest.raises(InvalidConsumerError, match=expected_error):
        Consumer(
            "stock",
            database="sqlite://",
            broker="database",
            sources=["orders"],
            **to_consumer_arguments(dict(changes)),
        )
