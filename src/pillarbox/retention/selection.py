"""How far a run may go: a moment by the database's clock, and an id."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection, bindparam, text, update

from pillarbox.db import clock
from pillarbox.db.event_rows import (
    ENDED,
    IDS_PER_STATEMENT,
    UNFINISHED,
    EventRow,
    LookUp,
    PruneDialect,
    alone,
    events,
    existing,
    quoted,
    with_work,
)
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import outbox_hold
from pillarbox.relay.store import EVERY_KEY
from pillarbox.retention.policy import Keep


class Bounds(NamedTuple):
    """Receipts up to ``sent_until`` are old enough, dead ends up to ``dead_until`` (None: none are).

    Only ids below ``highest`` may go: after a restart MySQL 5.7 and old MariaDB hand out the id after the highest one
    in the table, and an id must not come twice. Ids from ``end`` on are too young to have an old receipt.
    """

    sent_until: str
    dead_until: str | None
    highest: int
    end: int
    partitions: int
    ranges: bool = False  # some events were sent from the log, and have no receipts yet


def bounds(connection: Connection, dialect: PruneDialect, keep: Keep) -> Bounds:
    """The bounds of a run that begins now."""
    sent_until = _text(connection, dialect.moment(keep.sent))
    dead_until = None if keep.dead is None else _text(connection, dialect.moment(keep.dead))
    highest = fetch(connection, "SELECT MAX(id) FROM outbox_event")[0][0] or 0
    partitions = fetch(connection, "SELECT partitions FROM outbox_meta WHERE singleton = 1")[0][0]
    young = f"recorded_at > '{sent_until}' AND recorded_at <= '{_text(connection, dialect.moment(0.0))}'"
    ranges = has_table(connection, "outbox_range") and bool(fetch(connection, "SELECT 1 FROM outbox_range LIMIT 1"))
    return Bounds(sent_until, dead_until, highest, _first(connection, young, highest), partitions, ranges)


def _first(connection: Connection, young: str, highest: int) -> int:
    """The first id recorded after the moment, by bisection: there is no index on the time, and about 25 look-ups do.

    Nothing recorded later can have been sent earlier. Ids and times go up together only nearly (slow transactions), and
    what that leaves out is a matter of some seconds. Times in the future, of a clock that was wrong, are passed over.
    """
    low, high = 0, highest
    while low < high:
        middle = (low + high) // 2
        found = fetch(
            connection,
            f"SELECT id, CASE WHEN {young} THEN 1 ELSE 0 END FROM outbox_event"
            f" WHERE id > {middle:d} ORDER BY id LIMIT 1",
        )
        if found and not found[0][1]:
            low = max(middle + 1, min(found[0][0], high))
        else:
            high = middle
    return min(highest, low + 1)


def _text(connection: Connection, sql: str) -> str:
    found = fetch(connection, sql)[0][0]
    return found.decode("ascii") if isinstance(found, bytes) else str(found)


# JOINED Which sent events may go. SENT is what receipts say: one for each destination, each old enough, and no work left.


class Receipts(NamedTuple):
    """What receipts say about one event: how many, for destinations without a gap or not, all old enough or not."""

    id: int
    receipts: int
    gapless: bool
    old: bool


class Removable(NamedTuple):
    """Events that may go with their receipts, and numbers of receipts by id whose event is gone already."""

    events: list[EventRow]
    leftovers: dict[int, int]


def receipts_after(
    connection: Connection, dialect: PruneDialect, after: int, bounds: Bounds, limit: int
) -> list[Receipts]:
    """The receipts of the next ``limit`` events that have any, in order: one range of the primary key (id, destination_no)."""
    rows = fetch(
        connection,
        "SELECT id, COUNT(*), CASE WHEN MIN(destination_no) = 0 AND MAX(destination_no) = COUNT(*) - 1 THEN 1 ELSE 0 END,"
        f" CASE WHEN MAX(sent_at) <= '{bounds.sent_until}' THEN 1 ELSE 0 END FROM outbox_receipt{dialect.by_key}"
        f" WHERE id > {after:d} AND id < {bounds.end:d} GROUP BY id ORDER BY id LIMIT {limit:d}",
    )
    return [Receipts(number, count, bool(gapless), bool(old)) for number, count, gapless, old in rows]


def removable(
    connection: Connection, dialect: PruneDialect, candidates: Sequence[Receipts], bounds: Bounds, *, lock: bool
) -> Removable:
    """Of ``candidates``, those that may go now; with ``lock`` their events stay locked until the transaction ends.

    Events that somebody else holds are left for another time.
    """
    wanted = {one.id: one.receipts for one in candidates if one.old and one.gapless and one.id < bounds.highest}
    found = events(connection, dialect, sorted(wanted), lock=lock)
    busy = with_work(connection, dialect, sorted(wanted), bounds.partitions)
    missing = sorted(wanted.keys() - {one.id for one in found})
    gone = set(missing) - existing(connection, dialect, missing) - busy if missing else set()
    going = [one for one in found if one.destinations == wanted[one.id] and one.id not in busy]
    return Removable(going, {number: wanted[number] for number in sorted(gone)})


# JOINED Dead letters at the head of a hold: which have events waiting behind them, and letting go of a hold that has none.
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
    for part in chunked(sorted({(no, one) for no, key in places for one in (key, EVERY_KEY)}), _KEYS_PER_STATEMENT):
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
    for part in chunked(holds, _KEYS_PER_STATEMENT):
        found.update(HoldKey(*row) for row in fetch(connection, _BY_KEY.sql(dialect, part, lock=True)))
    return found


# JOINED Which dead and discarded events may go. Only on request, only whole events, and never one that others wait behind.
_KEYS_PER_STATEMENT_PARKED: Final = 250
_KEY_PARKED: Final = "partition_no, key_hash, id, destination_no"
_BY_KEY_PARKED: Final = LookUp(_KEY_PARKED, "outbox_parked", ("partition_no", "key_hash", "id", "destination_no"))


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
    """Of these ids, the events whose deliveries all ended: by a receipt, or dead or discarded, each old enough.

    The head of a hold stays, whatever its age, while events wait behind it for a decision (replay, skip or discard).
    Locks, with ``lock``, holds, parked rows and events, in this order.
    """
    parked = _parked(connection, dialect, [number for number in ids if number < bounds.highest], bounds)
    places = {(key.partition_no, key.key_hash) for rows in parked.values() for key in rows}
    followed, free = heads(connection, dialect, places, parked, lock=lock)
    if lock:
        parked = _locked_parked(connection, dialect, parked)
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
        connection.exec_driver_sql(_BY_KEY_PARKED.delete(dialect, part)).rowcount
        for part in chunked(keys, _KEYS_PER_STATEMENT_PARKED)
    )


def _parked(
    connection: Connection, dialect: PruneDialect, ids: Sequence[int], bounds: Bounds
) -> dict[int, set[ParkedKey]]:
    """The parked rows of those ids of which no parked row is too young."""
    old = f"CASE WHEN error_at <= '{bounds.dead_until}' THEN 1 ELSE 0 END"
    by_id = LookUp(f"{_KEY_PARKED}, {old}", "outbox_parked", ("id",), "outbox_parked_state")
    found: dict[int, set[ParkedKey]] = defaultdict(set)
    young: set[int] = set()
    for part in chunked(sorted(set(ids)), IDS_PER_STATEMENT):
        for state in ENDED:
            for *key, is_old in fetch(connection, by_id.sql(dialect, alone(part), also=f"state = '{state}'")):
                row = ParkedKey(*key)
                found[row.id].add(row)
                if not is_old:
                    young.add(row.id)
    return {number: rows for number, rows in found.items() if number not in young}


def _locked_parked(
    connection: Connection, dialect: PruneDialect, parked: dict[int, set[ParkedKey]]
) -> dict[int, set[ParkedKey]]:
    """Those ids of which every row could be locked and is still dead or discarded."""
    still = f"state IN ({quoted(ENDED)})"
    got: dict[int, set[ParkedKey]] = defaultdict(set)
    for part in chunked(sorted(key for rows in parked.values() for key in rows), _KEYS_PER_STATEMENT_PARKED):
        for row in fetch(connection, _BY_KEY_PARKED.sql(dialect, part, also=still, lock=True)):
            got[row[2]].add(ParkedKey(*row))
    return {number: rows for number, rows in got.items() if rows == parked[number]}


def _old_receipts(
    connection: Connection, dialect: PruneDialect, ids: Sequence[int], bounds: Bounds
) -> dict[int, set[int]]:
    """The destinations of each id that have a receipt which is old enough."""
    found: dict[int, set[int]] = defaultdict(set)
    for part in chunked(ids, IDS_PER_STATEMENT):
        for number, destination_no in fetch(
            connection,
            f"SELECT id, destination_no FROM outbox_receipt{dialect.by_key}"
            f" WHERE {dialect.among(part)} AND sent_at <= '{bounds.sent_until}'",
        ):
            found[number].add(destination_no)
    return found
