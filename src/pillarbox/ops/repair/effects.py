"""List and resolve external effects that are in doubt."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass
from typing import Literal

from sqlalchemy import Connection

from pillarbox.effects.sql import records as effects_sql
from pillarbox.effects.sql.records import IN_DOUBT, Effect, EffectDetails, Resolution, in_doubt
from pillarbox.errors import ConfigError, EffectNotFoundError, InvalidEventError

__all__ = ["Decision", "Effect", "EffectDetails", "Resolution", "in_doubt", "read_details", "resolve"]


@dataclass(frozen=True, slots=True)
class Decision:
    """An operator's decision about an effect in doubt.

    Attributes:
        kind: "done" if the call took effect. Otherwise "not_done", which lets the handler call again when the event is
            redelivered, or "refused", which forbids another call.
        by: The operator's name, for the audit log.
        reason: The reason, for the audit log.
        answer: For "done", the result that the handler receives, as JSON text. None stands for `null`.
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

        try:
            json.dumps(json.loads(self.answer or "null"), allow_nan=False)  # Python alone accepts NaN and Infinity.
        except (ValueError, RecursionError) as error:
            fix = 'Write it like {"id": 7} or "paid". In a shell, enclose it in single quotes.'
            raise InvalidEventError(f"The result is not valid JSON: {error}.", fix=fix) from error


def read_details(connection: Connection, effect_id: str) -> EffectDetails:
    """Return the details of an effect. Raises EffectNotFoundError (PB-047) if it does not exist."""
    effect = effects_sql.read_effect_details(connection, effect_id)
    if effect is None:
        raise EffectNotFoundError(f"There is no effect {effect_id!r}.")
    return effect


def resolve(connection: Connection, effect_id: str, decision: Decision, *, started: bool = False) -> Effect:
    """Apply and record an operator's decision, and return the effect as it was before.

    Args:
        started: Also resolve an effect whose call has begun but has no recorded result (the state "started"). The
            caller must be sure that the call is no longer running.

    Raises:
        EffectNotFoundError: The effect does not exist or is not in doubt (PB-047).
    """
    effect = read_details(connection, effect_id).effect
    if effect.state not in IN_DOUBT or (effect.state == "started" and not started):
        raise EffectNotFoundError(
            f"The effect {effect_id} is not in doubt: its state is {effect.state}.",
            fix="If its process has stopped, pass --force." if effect.state == "started" else "No action is needed.",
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
