"""What happens to a job after a worker has processed it, and whether a failed event is retried or dead-lettered."""

from __future__ import annotations

import traceback
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from pillarbox.consumer.settings import ErrorAction, FailurePolicy
from pillarbox.errors import EffectInDoubtError, EffectPendingError, EffectRefusedError, RetryLaterError
from pillarbox.events.codec import error_text
from pillarbox.inbox.parking import Failure, FailureCause
from pillarbox.text.masking import mask_text

MAX_REASON_LENGTH: Final = 2_000
MAX_TRACEBACK_LENGTH: Final = 10_000
"""The maximum number of characters in a stored error, and in its traceback."""

_DEFAULT_ACTIONS: Final[Mapping[type[Exception], ErrorAction]] = MappingProxyType(
    {EffectInDoubtError: "dead_letter", EffectRefusedError: "dead_letter", EffectPendingError: "retry"}
)
"""The actions for failed calls to external services. A retry cannot help if a call needs an operator or was refused."""


class Finished(NamedTuple):
    """The event needs no further processing: it is recorded in the inbox, or the failure policy drops it."""


class Succeeded(NamedTuple):
    """The handlers ran without a transaction, so the event still needs its inbox record."""


class Park(NamedTuple):
    """Store the event in the database, or update it there.

    Attributes:
        failure: Why the event failed. None if it has not run, because its key has a hold.
        during_outage: Replaces ``failure`` if the database had an outage while the handlers ran.
    """

    failure: Failure | None = None
    during_outage: Failure | None = None


class WaitForDatabase(NamedTuple):
    """The database is unavailable. All events wait in memory for ``seconds``, and no attempt is counted."""

    seconds: float


class NotAttempted(NamedTuple):
    """The event was not tried. A worker can take it again immediately."""


class Postpone(NamedTuple):
    """The event waits in memory for ``seconds``, and no attempt is counted. Health checks report ``problem``."""

    seconds: float
    problem: str = ""


class Crashed(NamedTuple):
    """An error is ending the consumer. The event is not acknowledged, and its claim expires as after a real crash."""


NextStep = Finished | Succeeded | Park | WaitForDatabase | NotAttempted | Postpone | Crashed
"""The action to take for a job after a worker has processed it."""


def choose_error_action(error: BaseException, on_error: Mapping[type[Exception], ErrorAction]) -> ErrorAction:
    """Return the action for the most specific matching class. The user's ``on_error`` overrides the defaults.

    >>> choose_error_action(FileNotFoundError(), {OSError: "retry", FileNotFoundError: "dead_letter"})
    'dead_letter'
    >>> declined = EffectRefusedError("card declined")
    >>> choose_error_action(declined, {}), choose_error_action(declined, {Exception: "retry"})
    ('dead_letter', 'retry')
    """
    if isinstance(error, RetryLaterError):
        return "retry"
    for actions in (on_error, _DEFAULT_ACTIONS):
        for error_class in type(error).__mro__:
            if error_class in actions:
                return actions[error_class]
    return "retry"


def decide_after_failure(error: BaseException, attempts: int, policy: FailurePolicy, *, retry: bool = True) -> Failure:
    """Return what happens to an event that has failed ``attempts`` times. Without ``retry``, it is a dead letter."""
    delay: float | None = policy.retry.delay(attempts, policy.rng())
    if not retry or policy.retry.exhausted(attempts):
        delay = None
    elif isinstance(error, RetryLaterError):
        delay = error.seconds
    elif isinstance(error, EffectPendingError):  # A retry before the earlier call times out would waste an attempt.
        delay = max(delay or 0.0, error.seconds)
    # A refused call can never succeed, so the key would wait forever.
    is_refused = delay is None and isinstance(error, EffectRefusedError)
    holds_key = policy.on_failure == "hold" and not is_refused
    cause: FailureCause | None = "effect-in-doubt" if isinstance(error, EffectInDoubtError) else None
    return Failure(format_reason(error), attempts, delay, format_traceback(error), holds_key, cause=cause)


def format_reason(error: BaseException) -> str:
    """Format an error as one line that is safe to log and to store."""
    text = f"{type(error).__name__}: {error_text(error)}" if str(error) else type(error).__name__
    line = _make_storable(" ".join(mask_text(text).split()))
    return line if len(line) <= MAX_REASON_LENGTH else line[: MAX_REASON_LENGTH - 1] + "…"


def format_traceback(error: BaseException) -> str:
    """Format the end of an error's traceback, without the credentials of any URL in it."""
    parts = (mask_text(part, MAX_REASON_LENGTH) for part in traceback.format_exception(error)[-200:])
    return _make_storable("\n".join(part.rstrip("\n") for part in parts))[-MAX_TRACEBACK_LENGTH:]


def _make_storable(text: str) -> str:
    return text.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")
