"""List and resolve external effects that are in doubt, and correct the results that operators have entered."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass
from typing import Literal

from sqlalchemy import Connection

from pillarbox.db.inspection import has_table
from pillarbox.db.schema import inbox_effect
from pillarbox.effects.sql import records as effects_sql
from pillarbox.effects.sql.records import Effect, EffectDetails, Resolution, in_doubt
from pillarbox.errors import ConfigError, EffectNotFoundError, InvalidEventError
from pillarbox.ops.sql.consumer_states import read_consumer_states

__all__ = ["Decision", "Effect", "EffectDetails", "Resolution", "in_doubt", "read_details", "resolve"]


@dataclass(frozen=True, slots=True)
class Decision:
    """An operator's decision about an effect in doubt.

    Attributes:
        kind: "done" if the call took effect. Otherwise "not_done", which lets the handler call again when the event is
            redelivered, or "refused", which forbids another call.
        by: The operator's name, for the audit log.
        reason: The reason, for the audit log.
        answer: For "done", the result that the handler receives, as JSON text. It is required, and can be `null`.
    """

    kind: Literal["done", "refused", "not_done"]
    by: str
    reason: str
    answer: str | None = None

    def __post_init__(self) -> None:
        if self.kind not in ("done", "refused", "not_done"):
            raise ConfigError(f"Unknown decision {self.kind!r}.", fix="Choose done, refused or not_done.")
        if not self.by or not self.reason:
            raise ConfigError("A decision needs the operator's name and a reason.", fix="Pass --by and --reason.")
        if self.kind == "done" and not self.answer:
            raise InvalidEventError("The handler needs the call's result.", fix="If the call returns none, write null.")

        try:
            json.dumps(json.loads(self.answer or "null"), allow_nan=False)  # Python alone accepts NaN and Infinity.
        except (ValueError, RecursionError) as error:
            fix = 'Write it like {"id": 7} or "paid", with the double quotes.'
            raise InvalidEventError(f"The result is not valid JSON: {error}.", fix=fix) from error


def read_details(connection: Connection, effect_id: str) -> EffectDetails:
    """Return the details of an effect. Raises EffectNotFoundError (PB-047) if it does not exist."""
    effect = effects_sql.read_effect_details(connection, effect_id)
    if effect is None:
        raise EffectNotFoundError(f"There is no effect {effect_id!r}.")
    return effect


def find_correctable(connection: Connection, effect_id: str) -> EffectDetails | None:
    """Return the effect if an operator has entered its result, and its event is unfinished."""
    has_inbox = has_table(connection, inbox_effect.name)
    details = effects_sql.read_effect_details(connection, effect_id) if has_inbox else None
    if details is None or not details.resolutions or details.resolutions[-1].verdict != "done":
        return None

    # `Effects` can have another name than the consumer that uses it.
    states = read_consumer_states(connection, [details.effect.event_id])
    states = [state for state in states if state.consumer == details.effect.consumer] or states
    is_finished = states and all(state.code in ("HANDLED", "DISCARDED") for state in states)
    return None if is_finished else details


def resolve(connection: Connection, effect_id: str, decision: Decision, *, force: bool = False) -> Effect:
    """Apply and record an operator's decision, and return the effect as it was before.

    Args:
        force: Also resolve an effect in the state "started", whose call must no longer be running. With the decision
            "done", also replace a result that `find_correctable` accepts.

    Raises:
        EffectNotFoundError: The effect does not exist, or is neither in doubt nor correctable (PB-047).
    """
    effect = read_details(connection, effect_id).effect
    is_correction = decision.kind == "done" and find_correctable(connection, effect_id) is not None
    needs_force = is_correction or effect.state == "started"
    if effect.state != "unknown" and not (needs_force and force):
        fix = "If its process has stopped, pass --force." if effect.state == "started" else "No action is needed."
        raise EffectNotFoundError(
            f"The effect {effect_id} is not in doubt: its state is {effect.state}.",
            fix="To correct its result, pass --force." if is_correction else fix,
        )

    changed = effects_sql.resolve(
        connection,
        effect_id,
        effect.state,
        decision.kind,
        token=secrets.token_hex(16),  # A new token stops the earlier attempt from marking the effect as failed.
        answer=decision.answer if decision.kind == "done" else None,
        refusal=decision.reason if decision.kind == "refused" else None,
        by=decision.by,
        reason=decision.reason,
    )
    if not changed:
        raise EffectNotFoundError(f"The effect {effect_id} was resolved in the meantime.", fix="Check its state again.")
    return effect
