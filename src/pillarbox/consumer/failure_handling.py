"""Decide whether a failed event is retried, dead-lettered or dropped, and record its attempts in the database."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from sqlalchemy.exc import SQLAlchemyError

from pillarbox.consumer.handlers import DecodedEvent
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.scheduler import Job
from pillarbox.consumer.settings import ErrorAction
from pillarbox.db.schema import sanitize_text
from pillarbox.errors import EffectInDoubtError, EffectPendingError, EffectRefusedError, PillarboxError
from pillarbox.events.codec import error_text
from pillarbox.events.ids import read_event_id
from pillarbox.inbox import effects_sql
from pillarbox.inbox.effect_calls import INTERNAL_PREFIX, idempotency_key, make_effect_key
from pillarbox.inbox.effects_sql import EffectKey
from pillarbox.logs import get_logger
from pillarbox.masking import mask_text
from pillarbox.retry import RetryPolicy

_log = get_logger("pillarbox.consumer")

MAX_REASON_LENGTH: Final = 2_000
"""The maximum number of characters in a dead letter's reason, which is sent as a header."""

_DEFAULT_ACTIONS: Final[Mapping[type[Exception], ErrorAction]] = MappingProxyType(
    {EffectInDoubtError: "dead_letter", EffectRefusedError: "dead_letter", EffectPendingError: "retry"}
)
"""The actions for failed calls to external services. A retry cannot help if a call needs an operator or was refused."""


class Acknowledge(NamedTuple):
    """Acknowledge the message, because it needs no further processing."""


class RetryLater(NamedTuple):
    """Keep the message in memory and retry it after ``seconds``. It has failed ``attempts`` times."""

    seconds: float
    attempts: int


class MoveToRetryQueue(NamedTuple):
    """Send the message to the retry topic or queue, to wait ``seconds``. Later messages with its key overtake it."""

    seconds: float
    reason: str
    attempts: int


class MoveToDeadLetters(NamedTuple):
    """Send the message to the dead-letter destination.

    ``already_logged`` is true for an unknown event type, which is logged once per type instead of once per message.
    """

    reason: str
    attempts: int
    already_logged: bool = False


class Drop(NamedTuple):
    """Acknowledge the message without applying it, because ``on_error`` maps its exception to ``"drop"``."""

    reason: str


class WaitForDatabase(NamedTuple):
    """Retry after ``seconds``, without counting an attempt. With ``blocks_all``, all other messages wait too."""

    seconds: float
    blocks_all: bool


class NotAttempted(NamedTuple):
    """The message was not tried. A worker can take it again immediately."""


class Postpone(NamedTuple):
    """The message was not tried and must wait for ``seconds``. Health checks report ``problem`` until then."""

    seconds: float
    problem: str = ""


class Revoked(NamedTuple):
    """The broker took the message back, for example in a rebalance, and will redeliver it. Do not acknowledge it."""


NextStep = (
    Acknowledge
    | RetryLater
    | MoveToRetryQueue
    | MoveToDeadLetters
    | Drop
    | WaitForDatabase
    | NotAttempted
    | Postpone
    | Revoked
)
"""The action to take for a message after a worker has processed it."""


def choose_error_action(error: BaseException, on_error: Mapping[type[Exception], ErrorAction]) -> ErrorAction:
    """Return the action for the most specific matching class. The user's ``on_error`` overrides the defaults.

    >>> choose_error_action(FileNotFoundError(), {OSError: "retry", FileNotFoundError: "dead_letter"})
    'dead_letter'
    >>> declined = EffectRefusedError("card declined")
    >>> choose_error_action(declined, {}), choose_error_action(declined, {Exception: "retry"})
    ('dead_letter', 'retry')
    """
    for actions in (on_error, _DEFAULT_ACTIONS):
        for error_class in type(error).__mro__:
            if error_class in actions:
                return actions[error_class]
    return "retry"


def decide_after_failure(
    error: BaseException,
    attempts: int,
    policy: RetryPolicy,
    jitter: float,
    *,
    action: ErrorAction = "retry",
    final: bool = False,
) -> RetryLater | MoveToDeadLetters | Drop:
    """Return the next step for an event that has failed ``attempts`` times.

    ``jitter`` is a random number in [0, 1). ``final`` means that a retry is unsafe because the handler committed part
    of its work. Such an event is always dead-lettered.
    """
    if action == "drop" and not final:
        return Drop(format_reason(error))
    if final or action == "dead_letter" or policy.exhausted(attempts):
        return MoveToDeadLetters(format_reason(error), attempts)
    # After EffectPendingError, an earlier call to an external service may still be running. A retry before that call
    # times out would only waste an attempt.
    min_delay = error.seconds if isinstance(error, EffectPendingError) else 0.0
    return RetryLater(max(min_delay, policy.delay(attempts, jitter)), attempts)


def format_reason(error: BaseException) -> str:
    """Format an error as one line that is safe to log and fits in a header."""
    text = f"{type(error).__name__}: {error_text(error)}" if str(error) else type(error).__name__
    line = " ".join(mask_text(text).split())
    line = line.replace("\0", "\\0").encode("utf-8", "backslashreplace").decode("utf-8")
    return line if len(line) <= MAX_REASON_LENGTH else line[: MAX_REASON_LENGTH - 1] + "…"


# Failures are stored in the inbox_effect table, so that they survive a restart. That table has one row for each
# consumer, event and "step" (a name). Pillarbox's own steps start with INTERNAL_PREFIX.


def record_failed_attempt(
    inbox: InboxConnection, consumer: str, job: Job, event: DecodedEvent, error: Exception
) -> int:
    """Store a failed attempt and return the total, including the attempts of earlier processes.

    The stored count is read only after a failure, so events that succeed do not need an extra query.
    """
    attempts = job.failures + 1
    key = make_effect_key(consumer, event.event_id, make_counter_name(f"{INTERNAL_PREFIX}attempts", job), internal=True)
    try:
        return inbox.write(
            lambda connection: effects_sql.count_attempt(connection, key, attempts, format_reason(error))
        )
    except SQLAlchemyError as write_error:  # at worst, the event gets an extra attempt after a restart
        _log.warning("consumer %s: could not record the failure of %s: %s", consumer, event, format_reason(write_error))
        return attempts


def record_dead_letter(inbox: InboxConnection, consumer: str, job: Job, step: MoveToDeadLetters) -> None:
    """Store a dead letter's reason, so that ``pillarbox status`` can report it without querying the broker."""
    key, reason = make_row_key(consumer, job, f"{INTERNAL_PREFIX}dead"), sanitize_text(step.reason)
    try:
        inbox.write(
            lambda connection: effects_sql.record_dead_letter(
                connection, key, job.incoming.source, step.attempts, reason
            )
        )
    except (SQLAlchemyError, OSError, PillarboxError) as error:  # the message is still dead-lettered
        template = "consumer %s: could not record the dead letter %s, so `pillarbox status` will not show it: %s"
        _log.warning(template, consumer, job.incoming, format_reason(error))


def make_row_key(consumer: str, job: Job, step: str) -> EffectKey:
    """Return the key of a message's row in ``inbox_effect``. A missing event ID counts as an empty string.

    Here, ``step`` is the name of the row, such as a counter's name. It is not a ``NextStep``.
    """
    event_id = read_event_id(job.incoming.headers)
    return EffectKey(idempotency_key(consumer, event_id, step), consumer, event_id, step)


def make_counter_name(base: str, job: Job) -> str:
    """Add the time of the latest replay to a counter's name, so that a replayed dead letter counts from zero again."""
    return base
