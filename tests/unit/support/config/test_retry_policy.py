"""A RetryPolicy shows only values that its relay or consumer uses."""

import pytest

from pillarbox import FailurePolicy, RelaySettings, RetryPolicy
from pillarbox.errors import ConfigError


@pytest.mark.parametrize("owner", [FailurePolicy, RelaySettings])
@pytest.mark.parametrize(
    "policy",
    [
        RetryPolicy(),
        RetryPolicy(base=5),
        RetryPolicy(base=900),
        RetryPolicy(cap=0.5),
        RetryPolicy(max_attempts=3, cap=None, jitter=False),
        RelaySettings().retry,
        FailurePolicy().retry,
    ],
    ids=str,
)
def test_each_value_that_a_policy_shows_is_used(owner, policy):
    used = owner(retry=policy).retry

    assert policy.model_dump(exclude_none=True).items() <= used.model_dump().items()
    assert None not in used.model_dump().values()
    assert used.base <= used.cap


def test_relays_and_consumers_fill_in_their_own_defaults():
    policy = RetryPolicy(base=5)
    assert str(policy) == "base=5.0 cap=None max_attempts=None jitter=True"
    assert str(RelaySettings(retry=policy).retry) == "base=5.0 cap=60.0 max_attempts=10 jitter=True"
    assert str(FailurePolicy(retry=policy).retry) == "base=5.0 cap=600.0 max_attempts=90 jitter=True"


def test_an_omitted_value_is_left_to_the_environment_and_the_file():
    settings = RelaySettings(retry=RetryPolicy(base=5, cap=None))
    assert settings.model_dump(exclude_unset=True) == {"retry": {"base": 5}}


def test_a_policy_does_not_calculate_with_an_omitted_value():
    with pytest.raises(ConfigError, match="needs base and cap"):
        RetryPolicy(base=5).delay(9, 0.5)
    with pytest.raises(ConfigError, match="needs max_attempts"):
        RetryPolicy(base=5).exhausted(10)
