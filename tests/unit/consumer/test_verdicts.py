"""Classes of errors and policies, as they are written down."""

from collections.abc import Mapping
from typing import Any

import pytest

from pillarbox import Consumer, RetryPolicy
from pillarbox.consumer.failure_handling import (
    Drop,
    MoveToDeadLetters,
    RetryLater,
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
from pillarbox_lab.conformance.consumer_harness import group_consumer_arguments

ONCE = RetryPolicy(base=1, cap=1, max_attempts=2, jitter=False)


def test_the_nearest_named_ancestor_decides_and_nobody_named_means_retry() -> None:
    assert choose_error_action(FileNotFoundError(), {OSError: "drop", Exception: "dead_letter"}) == "drop"
    assert choose_error_action(ValueError(), {OSError: "drop", Exception: "dead_letter"}) == "dead_letter"
    assert choose_error_action(ValueError(), {OSError: "drop"}) == "retry"


def test_effects_that_no_attempt_makes_any_better_are_given_up_unless_the_user_says_otherwise() -> None:
    silent: dict[type[Exception], Any] = {ValueError: "drop"}
    assert (
        choose_error_action(EffectInDoubtError("?"), silent)
        == choose_error_action(EffectRefusedError("no"), silent)
        == "dead_letter"
    )
    assert (
        choose_error_action(EffectPendingError("?"), silent)
        == choose_error_action(EffectNotDoneError("?"), silent)
        == "retry"
    )
    assert choose_error_action(EffectRefusedError("no"), {EffectRefusedError: "drop"}) == "drop"
    assert choose_error_action(EffectPendingError("?"), {EffectInDoubtError: "dead_letter"}) == "dead_letter"
    assert choose_error_action(EffectInDoubtError("?"), {Exception: "retry"}) == "retry"


def test_an_effect_that_will_be_known_is_looked_at_when_it_is() -> None:
    assert decide_after_failure(EffectPendingError("?", seconds=40.0), 1, ONCE, 0.5) == RetryLater(40.0, 1)
    assert decide_after_failure(EffectPendingError("?"), 1, ONCE, 0.5) == RetryLater(1.0, 1)


def test_what_follows_from_a_verdict() -> None:
    error = ValueError("x")
    assert decide_after_failure(error, 1, ONCE, 0.5, action="retry") == RetryLater(1.0, 1)
    assert decide_after_failure(error, 1, ONCE, 0.5, action="dead_letter") == MoveToDeadLetters("ValueError: x", 1)
    assert decide_after_failure(error, 1, ONCE, 0.5, action="drop") == Drop("ValueError: x")
    assert decide_after_failure(error, 1, ONCE, 0.5, action="drop", final=True) == MoveToDeadLetters("ValueError: x", 1)


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"on_error": {ValueError: "ignore"}}, r"on_error\[ValueError\] cannot be 'ignore'"),
        ({"on_error": {KeyboardInterrupt: "drop"}}, "not a subclass of Exception"),
        ({"on_error": {"ValueError": "drop"}}, "not a subclass of Exception"),
        ({"on_malformed": "ignore"}, "on_malformed cannot be 'ignore'"),
        ({"on_unknown_type": "drop"}, "on_unknown_type cannot be 'drop'"),
        ({"workers": 0}, "workers must be at least 1"),
        ({"batch": 0}, "batch must be at least 1"),
        ({"prefetch": 0}, "prefetch must be at least 1"),
        ({"shutdown_timeout": 0}, "shutdown_timeout must be > 0"),
    ],
)
def test_what_cannot_be_meant_is_refused_when_the_consumer_is_made(changes: Mapping[str, Any], says: str) -> None:
    with pytest.raises(InvalidConsumerError, match=says):
        Consumer(
            "stock",
            database="sqlite://",
            broker="embedded:///nowhere",
            sources=["orders"],
            **group_consumer_arguments(dict(changes)),
        )
