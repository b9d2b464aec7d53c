"""What follows from an attempt: retry, dead letter, drop. Pure: chance and counters come in as arguments."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from pillarbox.consumer.settings import ErrorAction
from pillarbox.errors import EffectInDoubtError, EffectPendingError, EffectRefusedError
from pillarbox.events.codec import error_text
from pillarbox.masking import mask_url
from pillarbox.retry import RetryPolicy

MAX_REASON: Final = 2_000
"""Characters of a dead letter's reason: it travels as a header."""

MAX_BREAKS: Final = 10
"""How often in a row one event's handlers may lose a database that was there just before. After that it is the event:
a statement larger than the server's packet, or longer than its idle time-out, ends the connection each time."""

_OF_EFFECTS: Final[Mapping[type[Exception], ErrorAction]] = MappingProxyType(
    {EffectInDoubtError: "dead_letter", EffectRefusedError: "dead_letter", EffectPendingError: "retry"}
)
"""For errors that the user says nothing about: what a person has to decide, and an answer that stays the same, come out
no better in the next attempt."""


class Finish(NamedTuple):
    """It is done and will be acknowledged."""


class RetryLater(NamedTuple):
    """Try again in ``seconds``; ``attempts`` have failed so far."""

    seconds: float
    attempts: int


class WaitOut(NamedTuple):
    """The database is away: again in ``seconds``, charged to nobody; ``everybody``: no other event has a chance now."""

    seconds: float
    everybody: bool


class SetAside(NamedTuple):
    """Give the event up: into the dead-letter destination, with this reason. ``told``: the log has one line for all of
    its kind."""

    reason: str
    attempts: int
    told: bool = False


class PutBack(NamedTuple):
    """Through the consumer's own retry topic or queue: it comes again in ``seconds``, and its key does not wait."""

    seconds: float
    reason: str
    attempts: int


class Discard(NamedTuple):
    """Acknowledge it as if it had not been there: its error is of a class that the user wants dropped."""

    reason: str


class Untouched(NamedTuple):
    """Nothing was tried: it stays where it is."""


class Postponed(NamedTuple):
    """Nothing was tried, and nothing will be for ``seconds``."""

    seconds: float


class Gone(NamedTuple):
    """The broker took it back: it is not acknowledged, and comes again."""


Step = Finish | RetryLater | WaitOut | SetAside | PutBack | Discard | Untouched | Postponed | Gone


def verdict_on(error: BaseException, classes: Mapping[type[Exception], ErrorAction]) -> ErrorAction:
    """The verdict of the most specific class that the user named, else ours on effects, else ``retry``.

    >>> verdict_on(FileNotFoundError(), {OSError: "retry", FileNotFoundError: "dead_letter"})
    'dead_letter'
    >>> verdict_on(EffectRefusedError("card declined"), {}), verdict_on(EffectRefusedError("no"), {Exception: "retry"})
    ('dead_letter', 'retry')
    """
    for named in (classes, _OF_EFFECTS):
        for kind in type(error).__mro__:
            if kind in named:
                return named[kind]
    return "retry"


def after_failure(
    error: BaseException,
    attempts: int,
    policy: RetryPolicy,
    chance: float,
    *,
    verdict: ErrorAction = "retry",
    final: bool = False,
) -> RetryLater | SetAside | Discard:
    """Decide on a failed attempt, the ``attempts``-th (from 1); ``final`` ones must not be repeated.

    An effect that will be known in a while is waited for that long: attempts before it would be used up for nothing.
    """
    if verdict == "drop" and not final:
        return Discard(reason_of(error))
    if final or verdict == "dead_letter" or policy.exhausted(attempts):
        return SetAside(reason_of(error), attempts)
    pause = error.seconds if isinstance(error, EffectPendingError) else 0.0
    return RetryLater(max(pause, policy.delay(attempts, chance)), attempts)


def reason_of(error: BaseException) -> str:
    """An error as one readable line that fits a header."""
    text = f"{type(error).__name__}: {error_text(error)}" if str(error) else type(error).__name__
    line = " ".join(mask_url(text).split())
    clean = line.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")
    return clean if len(clean) <= MAX_REASON else clean[: MAX_REASON - 1] + "…"
