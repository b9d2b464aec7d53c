"""How often an event has failed, kept in the inbox's database: a consumer that starts again goes on counting."""

from __future__ import annotations

from typing import Final

from sqlalchemy.exc import SQLAlchemyError

from pillarbox.brokers import dead_letters
from pillarbox.consumer.decisions import SetAside, reason_of
from pillarbox.consumer.handlers import Prepared
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.scheduler import Job
from pillarbox.db.schema import sanitize_text
from pillarbox.errors import PillarboxError
from pillarbox.events.ids import read_event_id
from pillarbox.inbox.effects.idempotency import OURS, effect_of, idempotency_key
from pillarbox.inbox.sql.effects import EffectKey, count_attempt, note_dead
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

_STEP: Final = f"{OURS}attempts"
_DEAD: Final = f"{OURS}dead"


def failed_attempts(inbox: InboxConnection, consumer: str, job: Job, event: Prepared, error: Exception) -> int:
    """Count the attempt that has just failed; returns how many there were, by this process and those before it.

    Nothing is read before an event fails. One that was replayed begins again at none: its delivery has another name.
    """
    known = job.failures + 1
    effect = effect_of(consumer, event.event_id, of_this_delivery(_STEP, job), ours=True)
    try:
        return inbox.write(lambda connection: count_attempt(connection, effect, known, reason_of(error)))
    except SQLAlchemyError as failure:  # the event is no less failed; after a restart it may be tried once more
        _log.warning("consumer %s: the failure of %s is not recorded: %s", consumer, event, reason_of(failure))
        return known


def note_set_aside(inbox: InboxConnection, consumer: str, job: Job, step: SetAside) -> None:
    """So that `pillarbox status` knows of it without asking a broker."""
    effect = key_of(consumer, job, _DEAD)
    try:
        inbox.write(lambda c: note_dead(c, effect, job.incoming.source, step.attempts, sanitize_text(step.reason)))
    except (SQLAlchemyError, OSError, PillarboxError) as failure:  # it is set aside all the same
        _log.warning("consumer %s: `status` will not know of %s: %s", consumer, job.incoming, reason_of(failure))


def key_of(consumer: str, job: Job, step: str) -> EffectKey:
    """Of a row about a message that may not be readable. Messages without an id share one."""
    event_id = read_event_id(job.incoming.headers)
    return EffectKey(idempotency_key(consumer, event_id, step), consumer, event_id, step)


def of_this_delivery(step: str, job: Job) -> str:
    """The name of a count that begins again when the event is replayed."""
    return f"{step} {sanitize_text(replayed)}" if (replayed := _replayed(job)) else step


def _replayed(job: Job) -> str:
    """When it was set aside or sent again, by our tools or by hand; empty for one that comes from its source."""
    again = job.incoming.headers.get(dead_letters.AT, "")[:40]
    return f"{job.incoming.due:.6f}" if job.incoming.due else again
