"""What a handler does outside the database: payments, mails, calls of other services.

No database can roll them back, so their record is kept beside the inbox: begun, done with its answer, or in doubt.
"""

from pillarbox.errors import EffectInDoubtError, EffectPendingError
from pillarbox.errors import EffectNotDoneError as NotDone
from pillarbox.errors import EffectRefusedError as Refused
from pillarbox.inbox.effects.effects import Effects, Steps
from pillarbox.inbox.effects.idempotency import idempotency_key
from pillarbox.inbox.effects.in_doubt import ASK, SAME_KEY, InDoubt, Lookup

__all__ = [
    "ASK",
    "SAME_KEY",
    "EffectInDoubtError",
    "EffectPendingError",
    "Effects",
    "InDoubt",
    "Lookup",
    "NotDone",
    "Refused",
    "Steps",
    "idempotency_key",
]
