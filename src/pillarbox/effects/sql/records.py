"""The SQL for ``pillarbox_inbox_effect``, which records external effects.

Each function runs in the caller's transaction.

============  ========================================================================================================
state         meaning
============  ========================================================================================================
``started``   The call is running, or its process has crashed.
``done``      The call has a result (``answer``) or was permanently refused (``refusal``).
``unknown``   An attempt failed or was interrupted, and may or may not have taken effect.
``not_done``  No attempt has had an effect, so the call may be repeated.
============  ========================================================================================================

Each attempt has a random token. Only the attempt whose token is in the row may update that row. There is one
exception: any caller that has a result may set the row to ``done``, and the first outcome is kept.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final, Literal, NamedTuple

from sqlalchemy import Connection, Row, delete, exists, func, insert, select, text, update
from sqlalchemy.exc import IntegrityError

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.schema import inbox_audit, inbox_effect, inbox_parked
from pillarbox.db.sql.audit_log import OpenAuditEntry
from pillarbox.support.text.masking import error_class, mask_text

EffectState = Literal["started", "done", "unknown", "not_done"]

IN_DOUBT: Final = ("unknown", "started")  # the states in which the call may or may not have taken effect
MAX_ERROR_LENGTH: Final = 4_000

_columns: Final = inbox_effect.c

WILL_BE_RETRIED: Final = exists().where(
    inbox_parked.c.event_id == _columns.event_id,
    inbox_parked.c.consumer == _columns.consumer,
    inbox_parked.c.state != "DEAD",
)
"""The effect's event will run again, which can end the doubt. Uses ``pillarbox_inbox_parked_event``."""


@dataclass(frozen=True, slots=True)
class EffectKey:
    """Identifies a call that a consumer makes for an event. ``step`` names the call. ``id`` is its idempotency key."""

    id: str
    consumer: str
    event_id: str
    step: str
    aggregate_hash: str | None = field(default=None, compare=False)


def hash_aggregate(aggregate_type: str, aggregate_id: str) -> str:
    """Return the value of the column ``aggregate_hash``. Stored rows depend on it, so it must never change."""
    return hashlib.sha256(json.dumps([aggregate_type, aggregate_id]).encode()).hexdigest()


class EffectRecord(NamedTuple):
    """The stored state of an effect. ``age`` is the number of seconds since its last attempt started."""

    state: str
    attempts: int
    token: str
    answer: str | None
    refusal: str | None
    error: str | None
    age: float


def _now_sql(connection: Connection) -> Any:
    return text(dialect_of(connection).now)


# Calls


def find_effect(connection: Connection, effect_id: str) -> EffectRecord | None:
    """Return the effect's stored state, or None if the effect has never started."""
    columns = _columns["state", "attempts", "token", "answer", "refusal", "error"]
    age = text(dialect_of(connection).seconds_since("started_at"))
    query = select(*columns, age).where(_columns.effect_id == effect_id)
    row = connection.execute(query).one_or_none()
    if row is None:
        return None

    record = EffectRecord._make(row)
    return record._replace(age=float(record.age))


def find_steps_in_doubt(connection: Connection, consumer: str, event_id: str) -> list[EffectKey]:
    """Return the event's calls that may or may not have taken effect. Uses ``pillarbox_inbox_effect_event``."""
    query = select(*_columns["effect_id", "consumer", "step", "state"]).where(_columns.event_id == event_id)
    return [
        EffectKey(effect_id, consumer, event_id, step)
        for effect_id, name, step, state in connection.execute(query)
        if name == consumer and state in IN_DOUBT
    ]


def find_states(connection: Connection, consumer: str, event_id: str) -> dict[str, str]:
    """Return the state of each of the event's steps, or "refused". Uses ``pillarbox_inbox_effect_event``."""
    query = select(*_columns["consumer", "step", "state", "refusal"]).where(_columns.event_id == event_id)
    rows = connection.execute(query).all()
    return {row.step: "refused" if row.refusal is not None else row.state for row in rows if row.consumer == consumer}


def start_effect(connection: Connection, effect: EffectKey, token: str) -> EffectRecord | None:
    """Insert the effect as ``started`` and return None, or return the row of an earlier attempt. Safe to retry."""
    existing = find_effect(connection, effect.id)
    if existing is not None:
        is_this_attempt = existing.token == token and existing.state == "started"
        return None if is_this_attempt else existing

    key = {"effect_id": effect.id, "consumer": effect.consumer, "event_id": effect.event_id, "step": effect.step}
    values = {**key, "state": "started", "attempts": 1, "token": token, "started_at": _now_sql(connection)}
    try:
        with connection.begin_nested():
            connection.execute(insert(inbox_effect).values(**values, aggregate_hash=effect.aggregate_hash))
    except IntegrityError:
        existing = find_effect(connection, effect.id)
        if existing is None:
            raise
        return existing

    return None


def restart_effect(connection: Connection, effect_id: str, previous_token: str, token: str) -> bool:
    """Start another attempt. Return False if the effect is done or someone else restarted it. Safe to retry."""
    result = connection.execute(
        update(inbox_effect)
        .where(_columns.effect_id == effect_id, _columns.token == previous_token, _columns.state != "done")
        .values(
            state="started", token=token, attempts=_columns.attempts + 1, started_at=_now_sql(connection), error=None
        )
    )
    if result.rowcount:
        return True

    record = find_effect(connection, effect_id)
    return record is not None and record.token == token and record.state == "started"


def reset_start_time(connection: Connection, effect_id: str) -> None:
    """Replace a start time that is in the future, because the clock was set back, with the current time."""
    is_in_future = text(clock.is_in_future(connection, "started_at"))
    query = update(inbox_effect).where(_columns.effect_id == effect_id, is_in_future)
    connection.execute(query.values(started_at=_now_sql(connection)))


def complete_effect(
    connection: Connection, effect_id: str, *, answer: str | None = None, refusal: str | None = None
) -> EffectRecord:
    """Store the outcome and its time (``finished_at``) unless the effect already has an outcome. Return the row."""
    return _finish(connection, effect_id, answer=answer, refusal=refusal)


def refuse_attempt(connection: Connection, effect_id: str, token: str, refusal: str) -> EffectRecord:
    """Store a refusal, unless the effect is done or a later attempt may have had an effect. Return the row."""
    return _finish(connection, effect_id, _columns.token == token, refusal=refusal)


def _finish(connection: Connection, effect_id: str, *conditions: Any, **outcome: str | None) -> EffectRecord:
    connection.execute(
        update(inbox_effect)
        .where(_columns.effect_id == effect_id, *conditions, _columns.state != "done")
        .values(state="done", error=None, finished_at=_now_sql(connection), **outcome)
    )
    record = find_effect(connection, effect_id)
    assert record is not None
    return record


def fail_attempt(connection: Connection, effect_id: str, token: str, state: EffectState, error: str) -> None:
    """Mark the effect as ``unknown`` or ``not_done``, unless it is done or another attempt has started."""
    connection.execute(
        update(inbox_effect)
        .where(_columns.effect_id == effect_id, _columns.token == token, _columns.state != "done")
        .values(state=state, error=mask_text(error, MAX_ERROR_LENGTH))
    )


# Inspection and manual resolution


class Effect(NamedTuple):
    """The summary of an effect. It omits the error's message, which may contain personal data."""

    id: str
    consumer: str
    event_id: str
    step: str
    state: str
    attempts: int
    started_at: datetime
    error_type: str


class Resolution(NamedTuple):
    """An operator's decision about an effect. ``error`` is the class of the error that had left it in doubt."""

    resolved_at: datetime
    resolved_by: str
    reason: str
    previous_state: str
    verdict: str
    error: str | None = None


class EffectDetails(NamedTuple):
    """An effect with its full error message, its result as JSON, and all decisions about it."""

    effect: Effect
    error: str | None
    answer: str | None
    refusal: str | None
    resolutions: list[Resolution]


def in_doubt(
    connection: Connection,
    *,
    consumer: str | None = None,
    older_than: float = 0.0,
    limit: int = 50,
    states: Sequence[str] = IN_DOUBT,
    include_retried: bool = True,
) -> list[Effect]:
    """Return the effects with an unknown outcome that started at least ``older_than`` seconds ago, oldest first.

    An effect in the state "started" may still be running. Without ``include_retried``, the result has only the effects
    that need an operator, because their event will not run again by itself.
    """
    is_old = f"started_at <= {clock.ago(connection, older_than)}"
    query = select(inbox_effect).where(text(f"({is_old} OR {clock.is_in_future(connection, 'started_at')})"))
    if consumer is not None:
        query = query.where(_columns.consumer == consumer)
    if not include_retried:
        query = query.where(~WILL_BE_RETRIED)

    effects: list[Effect] = []
    for state in states:  # one query for each state, so that each query reads a single range of the index
        rows = connection.execute(query.where(_columns.state == state).order_by(_columns.started_at).limit(limit))
        effects += map(_summarize, rows)

    return sorted(effects, key=lambda effect: effect.started_at)[:limit]


def read_effect_details(connection: Connection, effect_id: str) -> EffectDetails | None:
    """Return an effect with its history, or None if it does not exist."""
    row = connection.execute(select(inbox_effect).where(_columns.effect_id == effect_id)).one_or_none()
    if row is None:
        return None

    columns = inbox_audit.c["acted_at", "acted_by", "reason", "previous_state", "verdict", "error"]
    entries = connection.execute(select(*columns).where(inbox_audit.c.effect_id == effect_id))
    # With ORDER BY, PostgreSQL would read the whole log through the index on the time.
    history = sorted(entries, key=lambda entry: entry.acted_at)
    resolutions = [Resolution(clock.aware(resolved_at), *other_values) for resolved_at, *other_values in history]
    return EffectDetails(
        effect=_summarize(row), error=row.error, answer=row.answer, refusal=row.refusal, resolutions=resolutions
    )


def resolve(
    connection: Connection,
    effect_id: str,
    expected_state: str,
    verdict: str,
    *,
    token: str,
    answer: str | None,
    refusal: str | None,
    by: str,
    reason: str,
) -> bool:
    """Apply an operator's verdict (``done``, ``refused`` or ``not_done``), and record it in ``pillarbox_inbox_audit``.

    Return False, and change nothing, if the effect is no longer in ``expected_state``.
    """
    now = _now_sql(connection)
    error = connection.execute(select(_columns.error).where(_columns.effect_id == effect_id)).scalar_one_or_none()
    if verdict == "not_done":
        state = "not_done"
        finished_at = None
    else:
        state = "done"
        finished_at = now

    result = connection.execute(
        update(inbox_effect)
        .where(_columns.effect_id == effect_id, _columns.state == expected_state)
        .values(state=state, token=token, answer=answer, refusal=refusal, finished_at=finished_at)
    )
    if not result.rowcount:
        return False

    OpenAuditEntry("resolve", effect_id, by, reason).insert(
        connection,
        inbox_audit,
        affected=1,
        effect_id=effect_id,
        previous_state=expected_state,
        verdict=verdict,
        error=error and error_class(error),
    )
    return True


def _summarize(row: Row[Any]) -> Effect:
    started_at = clock.aware(row.started_at)
    error_type = (row.error or "").partition(":")[0]
    return Effect(
        id=row.effect_id,
        consumer=row.consumer,
        event_id=row.event_id,
        step=row.step,
        state=row.state,
        attempts=row.attempts,
        started_at=started_at,
        error_type=error_type,
    )


# Pruning


def delete_expired_effects(connection: Connection, keep: float, limit: int) -> int:
    """Delete up to ``limit`` finished effects that started more than ``keep`` seconds ago. Return how many.

    The effects of a parked event are kept. Otherwise a late replay would repeat its calls.
    """
    query = select(_columns.effect_id).where(*_expiry_conditions(connection, keep))
    ids = connection.scalars(query.order_by(_columns.state, _columns.started_at).limit(limit)).all()
    return delete_effects(connection, ids)


def delete_effects(connection: Connection, ids: Sequence[str]) -> int:
    """Delete these finished effects and their audit entries. Return their number."""
    if not ids:
        return 0

    # Only resolutions have an effect ID. Without the action, MySQL scans the whole log for 200 or more IDs.
    is_resolution = inbox_audit.c.action == "resolve"
    connection.execute(delete(inbox_audit).where(is_resolution, inbox_audit.c.effect_id.in_(ids)))

    # The concatenation keeps SQLite from reading all finished effects through the index on the state.
    is_done = _columns.state + "" == "done"
    connection.execute(delete(inbox_effect).where(_columns.effect_id.in_(ids), is_done))
    return len(ids)


def count_expired_effects(connection: Connection, keep: float) -> int:
    """Return the number of effects that ``delete_expired_effects`` would delete without a limit."""
    return connection.scalars(select(func.count()).where(*_expiry_conditions(connection, keep))).one()


def _expiry_conditions(connection: Connection, keep: float) -> tuple[Any, ...]:
    # Match the event ID alone, because `Effects` can have another name than the consumer that uses it.
    is_parked = select(inbox_parked.c.event_id).where(inbox_parked.c.event_id == _columns.event_id).exists()
    return _columns.state == "done", text(f"started_at < {clock.ago(connection, keep)}"), ~is_parked
