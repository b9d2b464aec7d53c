"""Call an external service, and repeat the call only when that is safe.

Such a call is an *effect*. A handler can make several calls for one event, so each has a *step* name, such as "charge".
The database records the effect as started before the call is made, and records its outcome afterwards. The outcome is
either a result or a *refusal* (a permanent rejection).

If the process crashes in between, or the response is lost, the effect is *in doubt*. The user chooses what happens
then, because that depends on what the external service supports.
"""

from __future__ import annotations

import inspect
import json
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, TypeVar
from uuid import UUID, uuid5

from sqlalchemy import Connection, Engine

from pillarbox.db import clock
from pillarbox.db.connections.credentials import Database
from pillarbox.db.connections.engines import relay_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of
from pillarbox.effects import sql
from pillarbox.effects.sql import EffectKey, EffectRecord, EffectState
from pillarbox.errors import (
    ConfigError,
    DatabaseBusyError,
    EffectInDoubtError,
    EffectNotDoneError,
    EffectPendingError,
    EffectRefusedError,
    InvalidEventError,
    PillarboxError,
)
from pillarbox.events.codec import encode, error_text
from pillarbox.events.limits import check_name
from pillarbox.support import faultpoints
from pillarbox.support.introspection import signature_of
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.inbox")

T = TypeVar("T")

MAX_NAME_LENGTH: Final = 100
MAX_STEP_LENGTH: Final = 90
"""Leaves room in the ``step`` column for a prefix: the call that undoes "charge" is stored as ":undo charge"."""

INTERNAL_PREFIX: Final = ":"
"""Step names that start with this are reserved for Pillarbox."""

_KEY_NAMESPACE: Final = UUID("6f1c7c1e-5f0e-5a52-9c58-0d2f8f2f7a55")


# Idempotency keys


class HasId(Protocol):
    """A ``Received`` event, or any other object with an event ID."""

    @property
    def id(self) -> str: ...


EventOrId = HasId | UUID | str


def idempotency_key(consumer: str, event_id: str, step: str) -> str:
    """Return the idempotency key that ``Effects`` passes to a step. It is the same in every delivery of the event.

    Args:
        consumer: The consumer's name.
        event_id: The event's ID.
        step: The step's name.

    Returns:
        A version 5 UUID of the JSON array ``[consumer, event_id, step]``, as 36 characters.

    Example:
        >>> idempotency_key("billing", "e-1", "charge")
        '4bf28e28-753a-5f3c-90ca-56f6c1b25a98'
    """
    name = json.dumps([consumer, event_id, step], ensure_ascii=False, separators=(",", ":"))
    return str(uuid5(_KEY_NAMESPACE, name))


def make_effect_key(consumer: str, event: EventOrId, step: str, *, internal: bool = False) -> EffectKey:
    """Identify a step of an event. Raise InvalidEventError (PB-010) if the event ID or the step's name is invalid."""
    event_id = event if isinstance(event, str) else str(event if isinstance(event, UUID) else event.id)
    check_name("event id", event_id, max_length=MAX_NAME_LENGTH)
    check_name("step", step, max_length=MAX_NAME_LENGTH if internal else MAX_STEP_LENGTH)
    if step.startswith(INTERNAL_PREFIX) and not internal:
        raise InvalidEventError(
            f"The step name {step!r} starts with a colon, which is reserved.", fix="Use a name such as 'charge'."
        )
    return EffectKey(idempotency_key(consumer, event_id, step), consumer, event_id, step)


# Strategies for an effect in doubt


@dataclass(frozen=True, slots=True)
class SameKey:
    """The type of ``SAME_KEY``."""


@dataclass(frozen=True, slots=True)
class Manual:
    """The type of ``MANUAL``."""


@dataclass(frozen=True, slots=True)
class Lookup:
    """Ask the external service about a call in doubt, and repeat the call only if the service has no record of it.

    Args:
        find: Takes the idempotency key. Returns the result of the earlier call, or None if the service has no record.
        wait: If ``find`` returns None, the call is not repeated until the last attempt is this many seconds old.
            A request sent just before a crash may still be in transit, so make this longer than the call's timeout
            plus any delay in the network. Defaults to 60.

    Raises:
        ConfigError: ``find`` is not callable, or ``wait`` is not between 0 and 86,400 (PB-001).

    Example:
        find_charge = Lookup(lambda key: bank.find_charge(order_id), wait=30)
        effects.call(event, "charge", charge, in_doubt=find_charge)
    """

    find: Callable[[str], Any]
    wait: float = 60.0

    def __post_init__(self) -> None:
        if not callable(self.find) or not 0 <= self.wait <= 86_400:
            raise ConfigError("Lookup takes a function and a wait of 0 to 86400 seconds.", fix="Pass Lookup(function).")


InDoubt = SameKey | Manual | Lookup
"""The strategy for a call whose outcome is unknown: ``SAME_KEY``, ``MANUAL`` or a ``Lookup``."""

SAME_KEY: Final = SameKey()
"""Repeat the call with the same idempotency key.

The service must still remember the key when the event is delivered again, however late that happens.
"""

MANUAL: Final = Manual()
"""Do not repeat the call. Dead-letter the event until an operator resolves the effect with ``pillarbox effects``."""


# Calls


class EffectCaller:
    """Makes the external calls of one consumer, and records each change of state in a separate transaction."""

    def __init__(self, consumer: str, database: Database) -> None:
        self.consumer = check_name("consumer name", consumer, max_length=MAX_NAME_LENGTH)
        engine = database if isinstance(database, Engine) else relay_engine(database)
        engine = engine.execution_options(schema_translate_map=None)  # ignore the application's schema mapping
        self._single_writer = not dialect_of(engine).has_row_locks
        if not self._single_writer:
            engine = engine.execution_options(isolation_level="READ COMMITTED")
        self._transactions = Transactions(engine)

    def call(
        self,
        effect: EffectKey,
        function: Callable[[str], object],
        in_doubt: InDoubt,
        *,
        not_done: tuple[type[Exception], ...] = (),
        max_attempts: int | None = None,
    ) -> Any:
        """Implement ``Effects.call``. ``not_done`` lists the exceptions which prove that the call had no effect."""
        _check_strategy(in_doubt)
        _check_function(function, effect.step)
        faultpoints.reach("effect.before-start")
        claim = secrets.token_hex(16)  # a random token that marks the effect's row as owned by this attempt
        earlier_outcome = self._start_attempt(effect, claim, in_doubt)
        if earlier_outcome is not None:
            return _result_or_raise_refusal(earlier_outcome)
        faultpoints.reach("effect.started")
        not_done_errors: tuple[type[Exception], ...] = (EffectNotDoneError, *not_done)
        try:
            result = function(effect.id)
        except EffectRefusedError as refusal:
            return _result_or_raise_refusal(self._complete(effect, refusal=refusal.message))
        except not_done_errors as error:
            self._record_not_done(effect, claim, error, max_attempts)
            raise
        except Exception as error:
            self._record_failure(effect, claim, "unknown", _format_error(error))
            raise
        faultpoints.reach("effect.called")
        try:
            result_json = encode(result, event_type=effect.step).decode()
        except PillarboxError as error:
            self._record_failure(effect, claim, "unknown", _format_error(error))
            raise
        record = self._complete(effect, answer=result_json)
        faultpoints.reach("effect.done")
        return _result_or_raise_refusal(record)

    def find(self, effect: EffectKey) -> EffectRecord | None:
        """Return the effect's stored state, or None if the effect has never started."""
        return self._transactions.read(partial(sql.find_effect, effect_id=effect.id))

    def record_refusal(self, effect: EffectKey, reason: str) -> None:
        """Store a refusal without making a call, unless the effect already has an outcome."""
        claim = secrets.token_hex(16)

        def start_and_refuse(connection: Connection) -> None:
            sql.start_effect(connection, effect, claim)
            sql.complete_effect(connection, effect.id, refusal=reason)

        self._write(start_and_refuse)

    def _start_attempt(self, effect: EffectKey, claim: str, in_doubt: InDoubt) -> EffectRecord | None:
        """Start an attempt and return None. If the effect already has an outcome, return that outcome instead."""
        previous = self._write(partial(sql.start_effect, effect=effect, claim=claim))
        if previous is None or previous.state == "done":
            return previous
        if previous.state != "not_done":
            outcome = self._resolve_doubt(effect, previous, in_doubt)
            if outcome is not None:
                return outcome
        if self._write(lambda connection: sql.restart_effect(connection, effect.id, previous.claim, claim)):
            return None
        raise EffectPendingError(f"Another worker is running the step {effect.step!r} of event {effect.event_id}.")

    def _resolve_doubt(self, effect: EffectKey, previous: EffectRecord, in_doubt: InDoubt) -> EffectRecord | None:
        """Return the outcome of the previous attempt, or None if the call should be repeated."""
        if isinstance(in_doubt, Manual):
            cause = previous.error or "crashed or interrupted"
            self._record_failure(effect, previous.claim, "unknown", cause)
            raise EffectInDoubtError(
                f"The outcome of the step {effect.step!r} of event {effect.event_id} is unknown ({cause}).",
                fix=(
                    f"Check the service. If the call had no effect, run `pillarbox effects resolve {effect.id}"
                    " --not-done --reason TEXT`. Otherwise, use `--done JSON`. Then replay the event."
                ),
            )
        if isinstance(in_doubt, SameKey):
            return None
        result = in_doubt.find(effect.id)
        if result is not None:
            return self._complete(effect, answer=encode(result, event_type=effect.step).decode())
        if previous.age < -clock.TOLERANCE:  # The true age is unknown, so wait for the whole period again.
            self._write(partial(sql.reset_start_time, effect_id=effect.id))
            previous = previous._replace(age=0.0)
        if previous.age < in_doubt.wait:
            raise EffectPendingError(
                f"The step {effect.step!r} of event {effect.event_id} started {previous.age:.1f} s ago, and the lookup "
                f"has not found it yet. It counts as not done after {in_doubt.wait:g} s.",
                seconds=in_doubt.wait - previous.age,
            )
        return None

    def _complete(self, effect: EffectKey, *, answer: str | None = None, refusal: str | None = None) -> EffectRecord:
        record = self._write(partial(sql.complete_effect, effect_id=effect.id, answer=answer, refusal=refusal))
        if (record.answer, record.refusal) != (answer, refusal):
            _log.warning("effect %s (%s) already has a different outcome, which is kept", effect.id, effect.step)
        return record

    def _record_not_done(self, effect: EffectKey, claim: str, error: Exception, max_attempts: int | None) -> None:
        record = self.find(effect)
        if max_attempts is not None and record and record.claim == claim and record.attempts >= max_attempts:
            reason = f"not done in {record.attempts} attempts: {_format_error(error)}"
            self._complete(effect, refusal=reason)
            raise EffectRefusedError(reason) from error
        self._record_failure(effect, claim, "not_done", _format_error(error))

    def _record_failure(self, effect: EffectKey, claim: str, state: EffectState, error: str) -> None:
        try:
            self._write(partial(sql.fail_attempt, effect_id=effect.id, claim=claim, state=state, error=error))
        except PillarboxError as write_error:  # the effect stays "started", which also counts as in doubt
            _log.error("could not record the failure of effect %s (%s): %s", effect.id, effect.step, write_error)

    def _write(self, work: Callable[[Connection], T]) -> T:
        try:
            return self._transactions.write(work)
        except DatabaseBusyError as error:
            if not self._single_writer:
                raise
            raise ConfigError(
                "The effects database is locked, probably by the handler's transaction. SQLite allows only one writer.",
                fix="Give Effects a separate SQLite file (`pillarbox init --part inbox`).",
            ) from error


def _result_or_raise_refusal(record: EffectRecord) -> Any:
    if record.refusal is not None:
        raise EffectRefusedError(record.refusal)
    return None if record.answer is None else json.loads(record.answer)


def _format_error(error: Exception) -> str:
    return f"{type(error).__name__}: {error_text(error)}"


def _check_strategy(in_doubt: object) -> None:
    """Reject an unknown strategy. Guessing a strategy could, for example, charge a customer twice."""
    if not isinstance(in_doubt, InDoubt):
        raise ConfigError(
            f"in_doubt cannot be {in_doubt!r}.", fix="Use SAME_KEY, MANUAL or Lookup(find) from pillarbox.effects."
        )


def _check_function(function: object, step: str) -> None:
    """Reject an unusable function before the call is recorded as started. Failing later would leave it in doubt."""
    if not callable(function) or inspect.iscoroutinefunction(function):
        problem = "is async, so it would never run" if callable(function) else "is not callable"
        raise ConfigError(
            f"The function of step {step!r} {problem}.",
            fix="Pass a plain function. In an async handler, await asyncio.to_thread(effects.call, …).",
        )
    try:
        signature_of(function).bind("key")
    except TypeError as error:
        raise ConfigError(
            f"The function of step {step!r} cannot be called with the key: {error}.", fix="Write lambda key: …"
        ) from error
    except ValueError:  # a function written in C may have no signature
        return
