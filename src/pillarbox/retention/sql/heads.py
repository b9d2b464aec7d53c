"""Dead letters at the head of a hold: which have events waiting behind them, and letting go of a hold that has none."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection, bindparam, text, update

from pillarbox.db import clock
from pillarbox.db.raw import fetch, in_parts
from pillarbox.db.schema import outbox_hold
from pillarbox.relay.store import EVERY_KEY
from pillarbox.retention.sql.dialect import PruneDialect
from pillarbox.retention.sql.lookups import LookUp
from pillarbox.retention.sql.unsent import UNFINISHED, quoted

_KEYS_PER_STATEMENT: Final = 250
_BACKLOG: Final = 500
"""Ready rows of a partition that are looked at."""
_PARKED: Final = (
    "EXISTS (SELECT 1 FROM outbox_parked p WHERE p.partition_no = t.partition_no AND p.key_hash = t.key_hash"
    f" AND p.destination_hash = t.destination_hash AND p.id <> t.head_id AND p.state IN ({quoted(UNFINISHED)}))"
)
_KEY: Final = ("partition_no", "key_hash", "destination_hash")
_HOLDS: Final = LookUp(
    f"{', '.join(_KEY)}, head_id, CASE WHEN {_PARKED} THEN 1 ELSE 0 END", "outbox_hold", ("partition_no", "key_hash")
)
_BY_KEY: Final = LookUp(", ".join(_KEY), "outbox_hold", _KEY)


class HoldKey(NamedTuple):
    """Primary key of a hold."""

    partition_no: int
    key_hash: int
    destination_hash: int


class Heads(NamedTuple):
    """``followed``: ids at the head of a hold that must stay. ``free``: holds behind whose head nothing waits."""

    followed: set[int]
    free: dict[HoldKey, int]


def heads(
    connection: Connection,
    dialect: PruneDialect,
    places: Collection[tuple[int, int]],
    ids: Collection[int],
    *,
    lock: bool,
) -> Heads:
    """Which of the dead ``ids``, whose partitions and keys are ``places``, head a hold; ``lock`` the free ones.

    A hold on a whole destination stays with its head: that is the matter of all its keys. Fresh events that no relay
    has looked at yet wait, too.
    """
    followed: set[int] = set()
    free: dict[HoldKey, int] = {}
    for part in in_parts(sorted({(no, one) for no, key in places for one in (key, EVERY_KEY)}), _KEYS_PER_STATEMENT):
        for *key, head, waited_for in fetch(connection, _HOLDS.sql(dialect, part)):
            hold = HoldKey(*key)
            if head in ids and (waited_for or hold.key_hash == EVERY_KEY):
                followed.add(head)
            elif head in ids:
                free[hold] = head
    if free:
        ours = _locked(connection, dialect, sorted(free)) if lock else set(free)
        ours -= _behind_fresh(connection, dialect, ours)
        followed.update(head for hold, head in free.items() if hold not in ours)
    return Heads(followed, {hold: head for hold, head in free.items() if head not in followed})


def let_go(connection: Connection, holds: Sequence[HoldKey]) -> None:
    """End these locked holds: the relay that owns the partition sends what came meanwhile, and removes them."""
    if holds:
        change = update(outbox_hold).values(mode="drain", due_at=text(clock.now(connection)))
        this = [outbox_hold.c[name] == bindparam(f"key_{name}") for name in _KEY]
        keys = [{f"key_{name}": value for name, value in zip(_KEY, hold, strict=True)} for hold in holds]
        connection.execute(change.where(*this), keys)


def _behind_fresh(connection: Connection, dialect: PruneDialect, holds: Collection[HoldKey]) -> set[HoldKey]:
    """Holds whose key has a ready row. With a long backlog that is not looked for: they stay until it is shorter."""
    if not holds:
        return set()
    numbers = sorted({hold.partition_no for hold in holds})
    looks = [
        f"SELECT * FROM (SELECT partition_no, key_hash FROM outbox_ready{dialect.by_key} WHERE partition_no = {number:d}"
        f" LIMIT {_BACKLOG:d}) AS r{number:d}"
        for number in numbers
    ]
    ready = [(row[0], row[1]) for row in fetch(connection, " UNION ALL ".join(looks))]
    long = {number for number, count in Counter(number for number, _ in ready).items() if count >= _BACKLOG}
    fresh = set(ready)
    return {hold for hold in holds if hold.partition_no in long or hold[:2] in fresh}


def _locked(connection: Connection, dialect: PruneDialect, holds: Sequence[HoldKey]) -> set[HoldKey]:
    found: set[HoldKey] = set()
    for part in in_parts(holds, _KEYS_PER_STATEMENT):
        found.update(HoldKey(*row) for row in fetch(connection, _BY_KEY.sql(dialect, part, lock=True)))
    return found
