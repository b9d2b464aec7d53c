"""Bad input is counted by reason, with its latest example. It never stops what came with it."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.dialects.mysql import insert

from .tables import rejections


class Rejection(NamedTuple):
    """``reason`` is one of a few; ``detail`` says what to mend."""

    reason: str
    detail: str


def count_rejections(connection: Connection, outcomes: Iterable[object]) -> None:
    """Count those of the outcomes that are rejections, in the caller's transaction."""
    rejected = [one for one in outcomes if isinstance(one, Rejection)]
    latest = dict(rejected)
    for reason, times in sorted(Counter(one.reason for one in rejected).items()):
        new = insert(rejections).values(reason=reason, times=times, latest=latest[reason][:500])
        connection.execute(new.on_duplicate_key_update(times=rejections.c.times + times, latest=new.inserted.latest))
