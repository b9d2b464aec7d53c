"""What a handler does outside the database: payments, mails, calls of other services.

No database can roll them back, so their record is kept beside the inbox: begun, done with its answer, or in doubt.
"""

from pillarbox.effects.effects import Effects, Steps
from pillarbox.effects.idempotency import idempotency_key
from pillarbox.effects.in_doubt import ASK, SAME_KEY, InDoubt, Lookup
from pillarbox.errors import EffectInDoubt, EffectPending
from pillarbox.errors import EffectNotDone as NotDone
from pillarbox.errors import EffectRefused as Refused

__all__ = [
    "ASK",
    "SAME_KEY",
    "EffectInDoubt",
    "EffectPending",
    "Effects",
    "InDoubt",
    "Lookup",
    "NotDone",
    "Refused",
    "Steps",
    "idempotency_key",
]
