"""Invalid calls of `Effects.call()` are rejected before the effect can be left in doubt."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from pillarbox import install, sqlite_engine
from pillarbox.effects import MANUAL, SAME_KEY, Effects, Lookup
from pillarbox.errors import ConfigError, EffectInDoubtError, RetryLaterError

EVENT = "0195d3c1-7d6e-7c6b-8f0a-3f1f3c1f8a11"


@pytest.fixture
def effects(tmp_path: Path) -> Effects:
    engine = sqlite_engine(f"sqlite:///{tmp_path / 'effects.db'}")
    install(engine, ["inbox"])
    return Effects("billing", engine)


@pytest.mark.parametrize("choice", ["ask", None, Lookup, type(MANUAL)])
def test_invalid_in_doubt_option_is_rejected(effects: Effects, choice: Any) -> None:
    called = list[str]()
    with pytest.raises(ConfigError, match="SAME_KEY, MANUAL or Lookup"):
        effects.call(EVENT, "charge", called.append, in_doubt=choice)
    assert called == []


def test_async_function_is_rejected_before_the_effect_starts(effects: Effects) -> None:
    async def charge(key: str) -> int:
        return 7

    with pytest.raises(ConfigError, match="call_async"):
        effects.call(EVENT, "charge", charge)
    assert effects.call(EVENT, "charge", lambda key: 7, in_doubt=MANUAL) == 7
    assert effects.call(EVENT, "charge", lambda key: 8, in_doubt=SAME_KEY) == 7


def test_function_without_a_key_parameter_is_rejected_before_the_effect_starts(effects: Effects) -> None:
    with pytest.raises(ConfigError, match=r"cannot be called with the key.*\n?.*lambda key"):
        effects.call(EVENT, "charge", lambda: 7)  # type: ignore[arg-type, misc]
    assert effects.call(EVENT, "charge", lambda key: 8, in_doubt=MANUAL) == 8


def test_retry_later_inside_an_effect_names_the_option_that_allows_the_retry(sqlite_url: str) -> None:
    install(sqlite_url, ["inbox"])
    effects = Effects("billing", sqlite_url)

    def get_429(key: str) -> None:
        raise RetryLaterError("The provider is busy.", seconds=1)

    for error_class in (RetryLaterError, EffectInDoubtError):
        with pytest.raises(error_class, match=r"not_done=\(RetryLaterError,\)") as caught:
            effects.call("event-1", "charge", get_429)
        assert "No action is needed" not in str(caught.value)

    with pytest.raises(RetryLaterError):
        effects.call("event-2", "charge", get_429, not_done=(RetryLaterError,))
    assert effects.call("event-2", "charge", lambda key: "receipt") == "receipt"
