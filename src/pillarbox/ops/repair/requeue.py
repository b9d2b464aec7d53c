"""Queue events again: orphans, and events that the broker lost after confirming them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.relay.sql.repair.changes import check_operator_name, requeue_deliveries
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.raw_sql import chunked
from pillarbox.db.sql import events
from pillarbox.db.sql.deliveries import DeliveryState, find_orphans_in_window, read_deliveries
from pillarbox.ops.search.reconcile.discrepancies import Discrepancy, DiscrepancyKind
from pillarbox.ops.sql.retention import count_old_events

_BATCH_SIZE: Final = 200
_MAX_EXAMPLES: Final = 10

Batches = Iterable[Sequence[DeliveryState]]


@dataclass(frozen=True, slots=True)
class RequeueResult:
    """The number of deliveries that matched, the number that were requeued, and the first few matches."""

    matched: int
    requeued: int
    examples: tuple[DeliveryState, ...]


def find_orphans(
    transactions: Transactions,
    since: datetime | None = None,
    on_progress: Callable[[int, int], None] = lambda scanned, total: None,
) -> Batches:
    """Yield all orphans, oldest first, so that events with the same key keep their order.

    `on_progress` receives the number of row IDs scanned so far and the total.
    """
    row_ids = transactions.read(partial(events.row_ids_between, since=since))
    for next_id, orphans in events.scan_oldest_first(transactions, row_ids, find_orphans_in_window):
        yield sorted(orphan for orphan in orphans if since is None or orphan.event.recorded_at >= since)
        on_progress(next_id - row_ids.start, len(row_ids))


def find_listed(transactions: Transactions, discrepancies: Iterable[Discrepancy]) -> Iterator[Sequence[DeliveryState]]:
    """Yield the deliveries listed in a `reconcile` report that are orphans or still have the receipt in the report.

    A receipt is the record that a delivery was published. Requeuing replaces the receipt, so using the same list twice
    does not publish the events twice.
    """
    batch: list[Discrepancy] = []
    for discrepancy in discrepancies:
        if len(batch) >= _BATCH_SIZE and discrepancy.event_id != batch[-1].event_id:
            yield transactions.read(partial(_read_requeueable_deliveries, discrepancies=batch))
            batch = []
        batch.append(discrepancy)
    yield transactions.read(partial(_read_requeueable_deliveries, discrepancies=batch))


def find_orphans_by_id(transactions: Transactions, event_ids: Iterable[str]) -> Batches:
    return find_listed(transactions, [Discrepancy(DiscrepancyKind.ORPHAN, event_id) for event_id in event_ids])


def find_sent_or_orphaned(transactions: Transactions, event_ids: Iterable[str]) -> Batches:
    """Yield the deliveries of these events that were published or are orphans."""
    unique_ids = list(dict.fromkeys(event_ids))
    for chunk in chunked(unique_ids, _BATCH_SIZE):
        deliveries = transactions.read(partial(_read_unerased_deliveries, event_ids=chunk))
        yield [delivery for delivery in deliveries if delivery.state in ("SENT", "ORPHAN")]


def count_old(transactions: Transactions, batches: Batches) -> int:
    """Apply `count_old_events` to the result of `find_orphans` or `find_listed`."""
    count = 0
    for batch in batches:
        if batch:
            row_ids = [delivery.event.id for delivery in batch]
            count += transactions.read(partial(count_old_events, row_ids=row_ids))
    return count


def requeue(
    transactions: Transactions, batches: Batches, *, by: str, reason: str, dry_run: bool = False
) -> RequeueResult:
    """Requeue the deliveries from `find_orphans` or `find_listed`. Record each in the audit table `pillarbox_repair`.

    It is safe to interrupt this, to repeat it, and to run it concurrently. A dry run needs only read privileges.

    Raises:
        ConfigError: `by` is empty or too long (PB-001).
        DatabaseUnavailableError: The database is unavailable (PB-004).
    """
    check_operator_name(by)

    matched = 0
    requeued = 0
    examples = tuple[DeliveryState, ...]()
    for batch in batches:
        for chunk in chunked(batch, _BATCH_SIZE):
            matched += len(chunk)
            examples = (*examples, *chunk)[:_MAX_EXAMPLES]
            if not dry_run:
                requeued += transactions.write(partial(requeue_deliveries, deliveries=chunk, by=by, reason=reason))

    return RequeueResult(matched, requeued, examples)


def _read_unerased_deliveries(connection: Connection, event_ids: Iterable[str]) -> Sequence[DeliveryState]:
    rows = events.get_by_event_ids(connection, list(event_ids))
    return read_deliveries(connection, sorted(row for row in rows if not row.is_erased))


def _read_requeueable_deliveries(connection: Connection, discrepancies: Sequence[Discrepancy]) -> list[DeliveryState]:
    receipts = {(listed.event_id, listed.destination_no, listed.sent_at) for listed in discrepancies}
    event_ids = {listed.event_id for listed in discrepancies}

    requeueable = []
    for delivery in _read_unerased_deliveries(connection, event_ids):
        receipt = (delivery.event.event_id, delivery.destination_no, delivery.at)
        has_listed_receipt = delivery.state == "SENT" and receipt in receipts
        if delivery.state == "ORPHAN" or has_listed_receipt:
            requeueable.append(delivery)
    return requeueable
