"""State in the inbox's audit log which records a pruner deletes, and read from it how far they may be missing.

Every release has written these entries, while a separate marker would know nothing about earlier prunes.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from sqlalchemy import Connection, case, func, select

from pillarbox.db import clock
from pillarbox.db.schema import inbox_audit
from pillarbox.support.text.wording import age

_PREFIX: Final = "inbox records older than "
_UNIT_SECONDS: Final = {"s": 1, "minute": 60, "hour": 3_600, "day": 86_400}
_ENTRY_DURATION: Final = timedelta(days=1)  # An entry has the time of its first batch, and counts a day's batches.


def describe_period(keep: float) -> str:
    """Return the subject of a pruner's audit entry. Later releases read it, so its format must not change."""
    return _PREFIX + age(keep)


def read_pruned_until(connection: Connection, consumer: str) -> datetime | None:
    """Return a time after which no record of the consumer was pruned, or None if none was ever pruned."""
    entry = inbox_audit.c
    # A consumer prunes its own records. An entry of `pillarbox prune` names the consumer, unless it is for all.
    pruned_consumer = case((entry.reason == "retention", entry.acted_by), else_=func.coalesce(entry.detail, consumer))

    # A handler that has moved here brings only those records that its old consumer had not pruned.
    is_arrival = (entry.action == "move-handlers") & entry.subject.contains(f" to {consumer}:", autoescape=True)
    moved_at = select(func.max(entry.acted_at)).where(is_arrival).correlate(None).scalar_subquery()
    concerns_consumer = (pruned_consumer == consumer) | (entry.acted_at <= moved_at)

    query = select(entry.subject, func.max(entry.acted_at)).group_by(entry.subject)
    query = query.where(entry.action == "prune", entry.affected > 0, concerns_consumer)

    now = clock.read(connection)
    cutoffs = []
    for subject, acted_at in connection.execute(query.where(entry.subject.startswith(_PREFIX))):
        period = _parse_period(subject)
        cutoff = clock.aware(acted_at) + _ENTRY_DURATION - period
        # A fixed time keeps a preview valid. Only after a forced, very short period would it be in the future.
        cutoffs.append(cutoff if cutoff < now else now - period)

    return max(cutoffs, default=None)


def _parse_period(subject: str) -> timedelta:
    number, unit = subject.removeprefix(_PREFIX).split()
    unrounded = float(number) - 0.05  # `age` may have rounded up.
    return timedelta(seconds=unrounded * _UNIT_SECONDS[unit.removesuffix("s") or "s"])
