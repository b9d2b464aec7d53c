"""What becomes of dead letters by a person's word: sent again under the same id, or discarded for good; on the record.

A dead letter that goes again stays among the parked rows. If it is the head of its key's hold, that is told to go on:
the relay that owns the partition sends it first, and what waited behind it afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from sqlalchemy import Connection, and_, bindparam, insert, select, text, update

from pillarbox.db import clock
from pillarbox.db.schema import outbox_parked, outbox_replay, sanitize_text
from pillarbox.errors import ConfigError
from pillarbox.events.partitions import hash_of
from pillarbox.ops.sql import holds
from pillarbox.ops.sql.dead import PAGE, DeadFilter, DeadRow, dead_rows
from pillarbox.ops.sql.indexes import one_of, using
from pillarbox.ops.sql.orphans import take_in
from pillarbox.relay.store import OrderingKey

DEFAULT_LIMIT: Final = 1_000
DISCARDED: Final = "discarded: "
"""What the record's reason begins with when an event was discarded instead of sent again."""
REQUEUED: Final = "requeued: "
"""The same when it was no dead letter, but an orphan or lost."""

_KEY: Final = ("partition_no", "key_hash", "id", "destination_no")


def _key(row: DeadRow) -> tuple[int, int, int, int]:
    return row.partition_no, row.key_hash, row.id, row.destination_no


def replay(
    connection: Connection,
    which: DeadFilter | Sequence[str],
    *,
    by: str,
    reason: str,
    limit: int = DEFAULT_LIMIT,
    after: int = 0,
) -> int:
    """Move dead letters back to the queue in the connection's transaction; returns how many deliveries.

    ``which`` is a list of event ids (also of events whose work was deleted by hand), or a :class:`.DeadFilter`, of
    which the oldest ``limit`` behind row ``after`` are taken: call it again, in a new transaction, until it returns 0.
    An event that is not dead, because somebody else replayed it or because it is in flight, is passed over, and so is
    one whose event is gone. Each replay leaves a row in ``outbox_replay`` with ``by``,
    ``reason`` and what failed.
    Nothing happens before the caller commits. ConfigError (PB-001) when ``by`` is empty or too long.
    """
    check_name(by)
    if not isinstance(which, DeadFilter):
        take_in(connection, which)
    rows = (row for row in dead_rows(connection, which, after=after) if row.event_id is not None)
    found = list(islice(rows, limit) if isinstance(which, DeadFilter) else rows)
    return replay_rows(connection, found, by=by, reason=reason)


def replay_rows(connection: Connection, rows: Sequence[DeadRow], *, by: str, reason: str) -> int:
    """Replay those of the rows that are still as they were read."""
    found, moved = [row for row in rows if row.event_id is not None], 0
    for start in range(0, len(found), PAGE):
        page = found[start : start + PAGE]
        heads = holds.lock(connection, map(ordering_key_of, page))
        still_dead = _lock(connection, page)
        record(connection, still_dead, by, reason)
        # Due now. The due mover takes it when nothing is held; behind a hold it keeps its place by its id.
        _change(connection, still_dead, state="RETRY", due_at=text(clock.now(connection)), attempts=0, claims=0)
        holds.drain_behind(connection, heads, [(ordering_key_of(row), row.id) for row in still_dead])
        moved += len(still_dead)
    return moved


def discard(connection: Connection, event_ids: Sequence[str], *, by: str, reason: str) -> int:
    """Give dead letters up for good, in the connection's transaction; returns how many deliveries.

    They stay in the table for the record, and no replay takes them again; what waited behind them goes on. One whose
    event is gone is named ``row:<number>``. ConfigError (PB-001) when ``by`` is empty or too long.
    """
    check_name(by)
    take_in(connection, event_ids)
    return discard_rows(connection, list(dead_rows(connection, event_ids)), by=by, reason=reason)


def discard_rows(connection: Connection, found: Sequence[DeadRow], *, by: str, reason: str) -> int:
    """Discard those of the rows that are still as they were read."""
    discarded = 0
    for start in range(0, len(found), PAGE):
        page = found[start : start + PAGE]
        heads = holds.lock(connection, map(ordering_key_of, page))
        still_dead = _lock(connection, page)
        record(connection, still_dead, by, DISCARDED + reason)
        _change(connection, still_dead, state="DISCARDED", due_at=None)
        holds.drain_behind(connection, heads, [(ordering_key_of(row), row.id) for row in still_dead])
        discarded += len(still_dead)
    return discarded


def ordering_key_of(row: DeadRow) -> OrderingKey:
    """Whose order a dead letter is part of."""
    destination_hash = row.destination_hash if row.event_id is None else hash_of(row.goes_to.name)
    return OrderingKey(row.partition_no, row.key_hash, destination_hash)


def check_name(by: str) -> None:
    """ConfigError (PB-001) unless the record can say who."""
    if not by.strip() or len(by) > 255:
        raise ConfigError("The record says who asked for it: `by` takes 1 to 255 characters.", fix="Pass by='name'.")


def record(connection: Connection, rows: Sequence[DeadRow], by: str, reason: str) -> None:
    """One row for each delivery in ``outbox_replay``."""
    if rows:
        who = {"replayed_by": sanitize_text(by), "reason": sanitize_text(reason)}
        connection.execute(
            insert(outbox_replay).values(replayed_at=text(clock.now(connection)), **who),
            [
                {"id": row.id, "destination_no": row.destination_no, "attempts": row.attempts, "error": row.error}
                for row in rows
            ],
        )


def _lock(connection: Connection, rows: Sequence[DeadRow]) -> list[DeadRow]:
    """Lock what is still dead, and not dead again, in key order; two replays at once move each letter once."""
    columns = [outbox_parked.c[name] for name in _KEY]
    locked = connection.execute(
        using(select(*columns, outbox_parked.c.error_at), outbox_parked, "outbox_parked_state")
        .where(outbox_parked.c.state == "DEAD", one_of(outbox_parked.c.id, {row.id for row in rows}))
        .order_by(columns[0] + 0, *columns[1:])  # or PostgreSQL walks all of the primary key, to save a sort
        .with_for_update()
    )
    there = {tuple(one) for one in locked}
    return [row for row in rows if (*_key(row), row.error_at) in there]


def _change(connection: Connection, rows: Sequence[DeadRow], **values: Any) -> None:
    if rows:
        change = update(outbox_parked).where(_THIS).values(destination_hash=bindparam("its_target"), **values)
        keys = [{f"key_{name}": value for name, value in zip(_KEY, _key(row), strict=True)} for row in rows]
        each = zip(keys, rows, strict=True)
        connection.execute(change, [{**key, "its_target": ordering_key_of(row).destination_hash} for key, row in each])


_THIS: Final = and_(*(outbox_parked.c[name] == bindparam(f"key_{name}") for name in _KEY))
