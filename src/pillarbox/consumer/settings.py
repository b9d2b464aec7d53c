"""What a user chose for a consumer, checked."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, Literal, get_args

from pillarbox.errors import InvalidConsumerError
from pillarbox.retry import RetryPolicy

Verdict = Literal["retry", "give up", "drop"]
"""Try again until ``retry`` is exhausted; set aside at once; acknowledge as if nothing had been there."""

Policy = Literal["set aside", "skip", "raise"]
"""Into the dead letters; acknowledged and counted; or the consumer ends with the error, and the message stays."""

RetryIn = Literal["place", "broker"]
"""A failed event waits here, and its key with it; or in a retry topic or queue, while its key goes on."""

NO_CLASSES: Final[Mapping[type[Exception], Verdict]] = MappingProxyType({})

DEFAULT_RETRY: Final = RetryPolicy(base=1.0, cap=30.0, max_attempts=5)
"""Half a minute at most. While one event waits, the events of its key wait, too: order is kept."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerSettings:
    """See :class:`~.consumer.Consumer`. Raises InvalidConsumerError (PB-041)."""

    retry: RetryPolicy
    drain: float
    workers: int
    batch: int
    ahead: int
    ahead_bytes: int
    on_error: Mapping[type[Exception], Verdict]
    foreign: Policy
    unknown: Policy
    newer: Policy
    handler_timeout: float | None
    retry_in: RetryIn

    def __post_init__(self) -> None:
        for name in ("drain", "handler_timeout"):
            seconds = getattr(self, name)
            if seconds is not None and seconds <= 0:
                raise InvalidConsumerError(f"{name} must be > 0 seconds, got {seconds}.", fix="Correct it.")
        for name in ("workers", "batch", "ahead", "ahead_bytes"):
            if getattr(self, name) < 1:
                raise InvalidConsumerError(f"{name} must be at least 1, got {getattr(self, name)}.", fix="Correct it.")
        for name, allowed in (("retry_in", RetryIn), ("foreign", Policy), ("unknown", Policy), ("newer", Policy)):
            if getattr(self, name) not in get_args(allowed):
                fix = f"Say {' or '.join(map(repr, get_args(allowed)))}."
                raise InvalidConsumerError(f"{name} is {getattr(self, name)!r}.", fix=fix)
        object.__setattr__(self, "on_error", _checked_classes(self.on_error))

    @property
    def in_hand(self) -> int:
        """The most messages fetched and not finished: at least what all workers need, and as much again."""
        return max(self.ahead, 2 * self.workers * self.batch)


def _checked_classes(given: Mapping[Any, Any]) -> Mapping[type[Exception], Verdict]:
    for kind, verdict in given.items():
        if not isinstance(kind, type) or not issubclass(kind, Exception):
            raise InvalidConsumerError(
                f"on_error names {kind!r}, which is no class of exceptions.", fix="Name exception classes."
            )
        if verdict not in get_args(Verdict):
            raise InvalidConsumerError(
                f"on_error says {verdict!r} about {kind.__name__}.", fix="Say 'retry', 'give up' or 'drop'."
            )
    return MappingProxyType(dict(given))
