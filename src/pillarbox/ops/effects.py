"""A person's word on effects in doubt, for the record."""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from sqlalchemy import Connection

from pillarbox.errors import ConfigError, EffectNotFoundError, InvalidEventError
from pillarbox.inbox import effects_sql as effects
from pillarbox.inbox.effects_sql import IN_DOUBT, Effect, EffectDetails, Resolution

__all__ = ["Decision", "Effect", "EffectDetails", "Resolution", "details", "in_doubt", "resolve"]


@dataclass(frozen=True, slots=True)
class Decision:
    """``done``: it was done, with this answer (JSON text; None: an answer of null). ``refused``: it was not done and
    must not be. ``not_done``: it was not, and the next delivery may call again. ``by`` and ``reason`` are kept."""

    kind: Literal["done", "refused", "not_done"]
    by: str
    reason: str
    answer: str | None = None

    def __post_init__(self) -> None:
        if self.kind not in ("done", "refused", "not_done"):
            raise ConfigError(f"There is no verdict {self.kind!r}.", fix="Choose done, refused or not_done.")
        if not self.by or not self.reason:
            raise ConfigError("Who decides, and why, must be given.", fix="Pass --by and --reason.")
        try:
            json.loads(self.answer or "null")
        except (ValueError, RecursionError) as error:
            fix = 'Write it like {"id": 7} or "paid". In a shell, put single quotes around that.'
            raise InvalidEventError(f"The answer is no JSON: {error}.", fix=fix) from error


def in_doubt(
    connection: Connection,
    *,
    consumer: str | None = None,
    older_than: float = 0.0,
    limit: int = 50,
    states: Sequence[str] = IN_DOUBT,
) -> list[Effect]:
    """Effects whose outcome is not known, begun more than ``older_than`` seconds ago, the oldest first. Those that are
    ``started`` may be at work."""
    return effects.in_doubt(connection, states, consumer=consumer, older_than=older_than, limit=limit)


def details(connection: Connection, effect_id: str) -> EffectDetails:
    """One effect; EffectNotFoundError (PB-047)."""
    found = effects.details(connection, effect_id)
    if found is None:
        raise EffectNotFoundError(f"There is no effect {effect_id!r}.")
    return found


def resolve(connection: Connection, effect_id: str, decision: Decision, *, started: bool = False) -> Effect:
    """Settle it by a person's word, and keep that; returns what it was.

    One that is ``started`` may be at work this very moment: ``started`` says that it is not. What is done is not
    touched. Raises EffectNotFoundError (PB-047).
    """
    found = details(connection, effect_id).effect
    if found.state not in IN_DOUBT or (found.state == "started" and not started):
        raise EffectNotFoundError(
            f"The effect {effect_id} is not in doubt but {found.state}.",
            fix="If you know that its process is gone: --force." if found.state == "started" else "Nothing to do.",
        )
    changed = effects.resolve(
        connection,
        effect_id,
        found.state,
        decision.kind,
        claim=secrets.token_hex(16),
        answer=decision.answer if decision.kind == "done" else None,
        refusal=decision.reason if decision.kind == "refused" else None,
        by=decision.by,
        reason=decision.reason,
    )
    if not changed:
        raise EffectNotFoundError(f"The effect {effect_id} has just been settled.", fix="Look again.")
    return found
