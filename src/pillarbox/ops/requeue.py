"""Putting events back into the queue: those without work or receipt, and those that were lost after they were sent."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.raw_sql import chunked
from pillarbox.db.transactions import Transactions
from pillarbox.ops.discrepancies import Discrepancy
from pillarbox.ops.sql import events
from pillarbox.ops.sql.deliveries import DeliveryState, deliveries_of
from pillarbox.ops.sql.replay import check_name
from pillarbox.ops.sql.requeue import orphans_in, put_back
from pillarbox.ops.windows import oldest_first

BATCH: Final = 200
"""Deliveries in one transaction."""
_EXAMPLES: Final = 10

Batches = Iterable[Sequence[DeliveryState]]
Progress = Callable[[int, int], None]
"""Hears how much is done, of how much."""


@dataclass(frozen=True, slots=True)
class Requeued:
    """Deliveries that were found, those of them that were put back, and the first few."""

    matched: int
    requeued: int
    examples: tuple[DeliveryState, ...]


def orphans(tables: Transactions, since: datetime | None = None, told: Progress = lambda done, of: None) -> Batches:
    """All deliveries without work or receipt, the oldest first, so that those of one key keep their order."""
    ids = tables.read(lambda c: events.ids_between(c, since))
    for reached, found in oldest_first(tables, ids, orphans_in):
        yield sorted(one for one in found if since is None or one.event.recorded_at >= since)
        told(reached - ids.start, len(ids))


def listed(tables: Transactions, lines: Iterable[Discrepancy]) -> Iterator[Sequence[DeliveryState]]:
    """What these lines name, if it is an orphan or still has the receipt that was judged: a file works once."""
    batch: list[Discrepancy] = []
    for line in lines:
        if len(batch) >= BATCH and line.event_id != batch[-1].event_id:
            yield tables.read(partial(_unchanged, lines=batch))
            batch = []
        batch.append(line)
    yield tables.read(partial(_unchanged, lines=batch))


def requeue(tables: Transactions, found: Batches, *, by: str, reason: str, dry_run: bool = False) -> Requeued:
    """Put back what :func:`orphans` or :func:`listed` finds, each with a row in ``outbox_replay``.

    It may be ended at any time, run again, and run by two at once. A dry run needs the right to read only.
    Raises ConfigError (PB-001) when ``by`` is empty or too long, DatabaseUnavailableError (PB-004).
    """
    check_name(by)
    done = Requeued(0, 0, ())
    for part in (part for batch in found for part in chunked(batch, BATCH)):
        moved = 0 if dry_run else tables.write(partial(put_back, seen=part, by=by, reason=reason))
        done = Requeued(done.matched + len(part), done.requeued + moved, (*done.examples, *part)[:_EXAMPLES])
    return done


def _unchanged(connection: Connection, lines: Sequence[Discrepancy]) -> list[DeliveryState]:
    judged = {(one.event_id, one.destination_no, one.sent_at) for one in lines}
    return [
        one
        for one in deliveries_of(connection, sorted(events.named(connection, [*{one.event_id for one in lines}])))
        if one.state == "ORPHAN" or (one.state == "SENT" and (one.event.event_id, one.destination_no, one.at) in judged)
    ]
