"""``keep = 0``: what is settled goes with its settlement, event and all, and leaves no receipt.

Two writes for each event instead of three now and two more later: its ready row, and the event itself. That it is gone
says as much as a receipt.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from sqlalchemy import Connection

from pillarbox.db.event_rows import PruneDialect, dialect_of, events, remove_events, remove_receipts, with_work
from pillarbox.db.inspection import detect_capabilities
from pillarbox.db.raw_sql import fetch


def remove_sent(
    connection: Connection, dialect: PruneDialect, sent: Iterable[tuple[int, int]], partitions: int
) -> set[int]:
    """Remove the events of which these deliveries, (id, destination_no), were the last: returns their ids.

    To be called in the settlement's transaction, after the ready rows of ``sent`` were deleted under its fence and
    before receipts are written: those of the returned ids need none, all others do. What stays: the highest id (until a
    later one is settled with :mod:`.sent`), an event with another delivery open or parked, one of which another
    delivery is just being settled elsewhere. A pruner with ``keep = 0`` takes those later, by their receipts.

    Three statements, or six when events with several destinations are among them; all by primary key, in the order
    ready, event, receipt. ``dialect`` comes from :func:`.dialect_of`, ``partitions`` from outbox_meta.

    A settlement that runs again, because its commit went through unheard, finds neither ready row nor event: with its
    fence intact, that is its own trace.
    """
    settled: dict[int, set[int]] = defaultdict(set)
    for number, destination_no in sent:
        settled[number].add(destination_no)
    highest = fetch(connection, "SELECT MAX(id) FROM outbox_event")[0][0] or 0
    ids = sorted(number for number in settled if number < highest)
    if not ids:
        return set()
    found = events(connection, dialect, ids, lock=True)
    single = {one.id for one in found if one.destinations == 1}
    several = {one.id: one.destinations for one in found if one.destinations > 1}
    complete = _complete(connection, dialect, several, settled, partitions) if several else {}
    going = sorted(single | complete.keys())
    remove_events(connection, dialect, going)
    remove_receipts(connection, dialect, complete)
    return set(going)


def _complete(
    connection: Connection,
    dialect: PruneDialect,
    several: dict[int, int],
    settled: dict[int, set[int]],
    partitions: int,
) -> dict[int, int]:
    """Of the events with several destinations, those whose others have receipts and no work."""
    ids = sorted(several)
    busy = with_work(connection, dialect, ids, partitions)
    receipts: dict[int, set[int]] = defaultdict(set)
    for number, destination_no in fetch(
        connection, f"SELECT id, destination_no FROM outbox_receipt{dialect.by_key} WHERE {dialect.among(ids)}"
    ):
        receipts[number].add(destination_no)
    return {
        number: count
        for number, count in several.items()
        if number not in busy and receipts[number] | settled[number] == set(range(count))
    }


Receipt = tuple[int, int, int, int | None, int | None]
"""EventRow row id, destination, and the rest of a receipt."""


class AtOnce:
    """Removes events in the transaction that settles their last delivery."""

    def __init__(self) -> None:
        self._server: tuple[PruneDialect, int] | None = None

    def remove(self, connection: Connection, receipts: Sequence[Receipt]) -> list[Receipt]:
        """Remove the events that are sent everywhere; returns the receipts that are still needed.

        The highest id stays, and so does an event with another delivery. An event that is not there any more went with
        a commit of ours that was not heard of.
        """
        if not receipts:
            return []
        dialect, partitions = self._server = self._server or _look_at(connection)
        gone = remove_sent(
            connection, dialect, [(number, destination_no) for number, destination_no, *_ in receipts], partitions
        )
        left = [one for one in receipts if one[0] not in gone]
        if not left:
            return []
        ids = dialect.among(sorted({one[0] for one in left}))
        there = {row[0] for row in fetch(connection, f"SELECT id FROM outbox_event{dialect.by_key} WHERE {ids}")}
        return [one for one in left if one[0] in there]


def _look_at(connection: Connection) -> tuple[PruneDialect, int]:
    partitions = int(fetch(connection, "SELECT partitions FROM outbox_meta WHERE singleton = 1")[0][0])
    return dialect_of(detect_capabilities(connection)), partitions
