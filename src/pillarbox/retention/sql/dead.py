"""Which dead and buried events may go. Only on request, only whole events, and never one that others wait behind."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db.raw import fetch, in_parts
from pillarbox.retention.sql.bounds import Bounds
from pillarbox.retention.sql.dialect import IDS_PER_STATEMENT, PruneDialect
from pillarbox.retention.sql.events import EventRow, events, existing
from pillarbox.retention.sql.heads import HoldKey, heads
from pillarbox.retention.sql.lookups import LookUp, alone
from pillarbox.retention.sql.unsent import ENDED, UNFINISHED, quoted, with_work

_KEYS_PER_STATEMENT: Final = 250
_KEY: Final = "partition_no, key_hash, id, destination_no"
_BY_KEY: Final = LookUp(_KEY, "outbox_parked", ("partition_no", "key_hash", "id", "destination_no"))


class ParkedKey(NamedTuple):
    """Primary key of a parked row."""

    partition_no: int
    key_hash: int
    id: int
    destination_no: int


class Ended(NamedTuple):
    """Events that may go, the parked rows and holds that go with them, and the number of receipts of each to remove.

    ``leftovers`` are ids whose event somebody deleted by hand: what is left of them is among the rest.
    """

    events: list[EventRow]
    parked: list[ParkedKey]
    receipts: dict[int, int]
    holds: dict[HoldKey, int]
    leftovers: list[int]


def ended_after(
    connection: Connection, dialect: PruneDialect, state: str, after: int, bounds: Bounds, limit: int
) -> list[tuple[int, bool]]:
    """Ids of the next ``limit`` parked rows in ``state``, and whether each ended long ago: the index (state, id)."""
    index = " FORCE INDEX (outbox_parked_state)" if dialect.by_key else ""
    rows = fetch(
        connection,
        f"SELECT id, CASE WHEN error_at <= '{bounds.dead_until}' THEN 1 ELSE 0 END FROM outbox_parked{index}"
        f" WHERE state = '{state}' AND id > {after:d} ORDER BY id LIMIT {limit:d}",
    )
    return [(number, bool(old)) for number, old in rows]


def removable_ended(
    connection: Connection, dialect: PruneDialect, ids: Sequence[int], bounds: Bounds, *, lock: bool
) -> Ended:
    """Of these ids, the events whose deliveries all ended: by a receipt, or dead or buried, each old enough.

    The head of a hold stays, whatever its age, while events wait behind it for a decision (replay, skip or bury).
    Locks, with ``lock``, holds, parked rows and events, in this order.
    """
    parked = _parked(connection, dialect, [number for number in ids if number < bounds.highest], bounds)
    places = {(key.partition_no, key.key_hash) for rows in parked.values() for key in rows}
    followed, free = heads(connection, dialect, places, parked, lock=lock)
    if lock:
        parked = _locked(connection, dialect, parked)
    numbers = sorted(parked)
    found = {one.id: one for one in events(connection, dialect, numbers, lock=lock)}
    busy = with_work(connection, dialect, numbers, bounds.partitions, UNFINISHED) | followed
    receipts = _old_receipts(connection, dialect, numbers, bounds)
    going = [
        number
        for number in numbers
        if number not in busy
        and number in found
        and {key.destination_no for key in parked[number]} | receipts[number] == set(range(found[number].destinations))
    ]
    missing = [number for number in numbers if number not in found and number not in busy]
    there = existing(connection, dialect, missing) if missing else set()  # locked by somebody
    leftovers = [number for number in missing if number not in there]
    all_of_them = {*going, *leftovers}
    return Ended(
        [found[number] for number in going],
        sorted(key for number in all_of_them for key in parked[number]),
        {number: max(receipts[number]) + 1 for number in all_of_them if receipts[number]},
        {hold: number for hold, number in free.items() if number in all_of_them},
        leftovers,
    )


def remove_parked(connection: Connection, dialect: PruneDialect, keys: Sequence[ParkedKey]) -> int:
    """Delete these parked rows."""
    return sum(
        connection.exec_driver_sql(_BY_KEY.delete(dialect, part)).rowcount
        for part in in_parts(keys, _KEYS_PER_STATEMENT)
    )


def _parked(
    connection: Connection, dialect: PruneDialect, ids: Sequence[int], bounds: Bounds
) -> dict[int, set[ParkedKey]]:
    """The parked rows of those ids of which no parked row is too young."""
    old = f"CASE WHEN error_at <= '{bounds.dead_until}' THEN 1 ELSE 0 END"
    by_id = LookUp(f"{_KEY}, {old}", "outbox_parked", ("id",), "outbox_parked_state")
    found: dict[int, set[ParkedKey]] = defaultdict(set)
    young: set[int] = set()
    for part in in_parts(sorted(set(ids)), IDS_PER_STATEMENT):
        for state in ENDED:
            for *key, is_old in fetch(connection, by_id.sql(dialect, alone(part), also=f"state = '{state}'")):
                row = ParkedKey(*key)
                found[row.id].add(row)
                if not is_old:
                    young.add(row.id)
    return {number: rows for number, rows in found.items() if number not in young}


def _locked(
    connection: Connection, dialect: PruneDialect, parked: dict[int, set[ParkedKey]]
) -> dict[int, set[ParkedKey]]:
    """Those ids of which every row could be locked and is still dead or buried."""
    still = f"state IN ({quoted(ENDED)})"
    got: dict[int, set[ParkedKey]] = defaultdict(set)
    for part in in_parts(sorted(key for rows in parked.values() for key in rows), _KEYS_PER_STATEMENT):
        for row in fetch(connection, _BY_KEY.sql(dialect, part, also=still, lock=True)):
            got[row[2]].add(ParkedKey(*row))
    return {number: rows for number, rows in got.items() if rows == parked[number]}


def _old_receipts(
    connection: Connection, dialect: PruneDialect, ids: Sequence[int], bounds: Bounds
) -> dict[int, set[int]]:
    """The destinations of each id that have a receipt which is old enough."""
    found: dict[int, set[int]] = defaultdict(set)
    for part in in_parts(ids, IDS_PER_STATEMENT):
        for number, destination_no in fetch(
            connection,
            f"SELECT id, destination_no FROM outbox_receipt{dialect.by_key}"
            f" WHERE {dialect.among(part)} AND sent_at <= '{bounds.sent_until}'",
        ):
            found[number].add(destination_no)
    return found
