"""Count invalid input by reason and keep the latest example, without failing the rest of the batch."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.dialects.mysql import insert

from .tables import rejections


class Rejection(NamedTuple):
    """An invalid message. ``reason`` comes from a small fixed set, and ``detail`` explains what to fix."""

    reason: str
    detail: str


def count_rejections(connection: Connection, outcomes: Iterable[object]) -> None:
    """Record the rejections among ``outcomes`` in the caller's transaction."""
    rejected = [outcome for outcome in outcomes if isinstance(outcome, Rejection)]
    latest = {rejection.reason: rejection.detail for rejection in rejected}
    counts = Counter(rejection.reason for rejection in rejected)

    for reason, times in sorted(counts.items()):
        statement = insert(rejections).values(reason=reason, times=times, latest=latest[reason][:500])
        upsert = statement.on_duplicate_key_update(times=rejections.c.times + times, latest=statement.inserted.latest)
        connection.execute(upsert)
