"""Delete inbox records and completed external effects once the broker can no longer redeliver their events.

An *inbox record* marks an event as processed. An *external effect* records a handler's call to another system.

``inbox_event.applied_at`` has no index, because an index would slow down every insert and pruning runs rarely. The
pruner scans the primary key instead. Pillarbox's event IDs are ordered by time, so old records are adjacent.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

from sqlalchemy import Connection, Engine, delete, select, text

from pillarbox.brokers.consuming import TopicReader
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import dialect_of
from pillarbox.db.queries.audit_log import Action
from pillarbox.db.schema import inbox_erasure, inbox_parked, inbox_repair
from pillarbox.errors import ConfigError, DatabaseBusyError, SourceMissingError
from pillarbox.inbox.effects_sql import count_expired_effects, delete_expired_effects
from pillarbox.retention.policy import Throttle
from pillarbox.retention.pruner import StepResult
from pillarbox.text.logs import get_logger
from pillarbox.text.wording import age

log = get_logger("pillarbox.retention")

DAY: Final = 86_400.0
DEFAULT_KEEP: Final = 30 * DAY
REDELIVERY_WINDOW: Final = 7 * DAY
"""The shortest time for which an event is assumed to be redeliverable: Kafka's and the outbox's default retention."""

MAX_BATCH: Final = 1_000
_PAGE_SIZE: Final = 1_000
_PAGES_PER_STEP: Final = 20


@dataclass(frozen=True, slots=True)
class InboxPruneSettings:
    """Settings for an `InboxPruner`.

    If an event is redelivered after its inbox record was deleted, the consumer processes it a second time.

    Args:
        keep: Seconds to keep a record. Check it with `check_keep`. Defaults to 30 days.
        consumer: Delete only this consumer's records, and keep all external effects. Defaults to all consumers.
        batch: The maximum number of records per transaction, up to 1,000. Defaults to 500.
        rate: The maximum number of records deleted per second. Defaults to 0, which means no limit.
        share: The maximum fraction of the time spent deleting. Defaults to 0.5.

    Raises:
        ConfigError: ``batch`` is too large (PB-001).

    Example:
        >>> settings = InboxPruneSettings(keep=14 * DAY, consumer="billing")
    """

    keep: float = DEFAULT_KEEP
    consumer: str | None = None
    batch: int = 500
    rate: float = 0.0
    share: float = 0.5

    def __post_init__(self) -> None:
        if self.batch > MAX_BATCH:
            raise ConfigError(
                f"A batch can have at most {MAX_BATCH} inbox records, got {self.batch}.", fix="Use a smaller batch."
            )


def check_keep(keep: float, outbox_keep: float, reader: TopicReader | None = None, topics: Iterable[str] = ()) -> None:
    """Raise ConfigError (PB-001) if an event may be delivered again after its inbox record was deleted.

    That can happen while the outbox or the broker has the event. The broker's oldest records are checked instead of its
    settings, because it often keeps records for longer than its retention period.

    Args:
        keep: Seconds to keep an inbox record.
        outbox_keep: Seconds for which the outbox keeps a published event, which an operator can requeue.
        reader: The broker, if it keeps messages after they are consumed.
        topics: The topics to check.
    """
    fix = "Pass a longer --keep. If you accept that such events are processed twice, pass --force."
    if keep <= (window := max(REDELIVERY_WINDOW, outbox_keep)):
        raise ConfigError(
            f"Inbox records would be kept for {age(keep)}, but an event may be delivered again for {age(window)}.",
            fix=fix,
        )
    cutoff = datetime.now(UTC) - timedelta(seconds=min(keep, time.time()))
    for topic in topics:
        try:
            stored, recent = (reader.offsets(topic), reader.offsets(topic, cutoff)) if reader else ({}, {})
        except SourceMissingError:
            continue  # A topic that does not exist cannot redeliver anything.
        if any(offsets and recent[number].start > offsets.start for number, offsets in stored.items()):
            raise ConfigError(
                f"The broker still has messages in {topic!r} that are older than {age(keep)}, and can deliver them"
                " again.",
                fix=fix,
            )


class InboxPruner:
    """Deletes old inbox records and then old completed effects, one batch per call of `step`.

    It also deletes the old audit entries about parked events, and the old IDs of erased events. The effects and audit
    entries of an event that is still parked are kept.

    A step is one short transaction and never sleeps. The process can stop at any time without losing data. An instance
    is not thread-safe, and goes through the inbox only once. Concurrent pruners are safe, but repeat each other's work.

    Args:
        engine: An engine for the inbox's database, with a short lock timeout.
        settings: What to delete, and how fast.
        dry_run: Only count what would be deleted. Defaults to False.
        action: The entry in the audit log that counts the deleted rows. Defaults to none.

    Attributes:
        removed: The number of inbox records deleted so far, by consumer.
        effects_removed: The number of external effects deleted so far.

    Example:
        pruner = InboxPruner(engine, InboxPruneSettings(keep=30 * 86_400))
        while not (result := pruner.step()).finished:
            time.sleep(result.pause)
    """

    def __init__(
        self, engine: Engine, settings: InboxPruneSettings, *, dry_run: bool = False, action: Action | None = None
    ) -> None:
        self._action = action
        self.removed: dict[str, int] = {}
        self.effects_removed = 0
        self._settings = settings
        self._database = Transactions(engine, tries=2)
        rate, share = (0.0, 1.0) if dry_run else (settings.rate, settings.share)
        self._throttle = Throttle(batch=settings.batch, rate=rate, share=share)
        self._dry_run = dry_run
        self._consumer = settings.consumer
        self._after_event_id = ""  # The event ID that the scan of this consumer's records has reached.
        self._records_finished = False
        self._finished = False

    def step(self) -> StepResult:
        """Delete one batch. A lock conflict only results in a longer pause.

        Returns:
            The number of deleted rows, the seconds to wait before the next step, and whether the run is complete.

        Raises:
            DatabaseUnavailableError: The database cannot be reached (PB-004).
            AccessDeniedError: The user lacks a privilege (PB-008).
        """
        started_at = time.monotonic()
        try:
            removed = self._prune_effects() if self._records_finished else self._prune_records()
        except DatabaseBusyError as error:
            log.info("the database is busy, pausing: %s", error.message)
            return StepResult(0, self._throttle.record_conflict())
        pause = self._throttle.record_batch(removed, time.monotonic() - started_at)
        return StepResult(removed, pause, self._finished)

    def _prune_records(self) -> int:
        consumer = self._consumer or self._move_to_next_consumer("")
        if consumer is None:
            return 0
        event_ids, next_after = self._database.read(partial(self._find_expired, consumer=consumer))
        count = len(event_ids)
        if event_ids and not self._dry_run:
            count = self._database.write(partial(self._delete_records, consumer=consumer, event_ids=event_ids))
        self.removed[consumer] = self.removed.get(consumer, 0) + count
        if next_after is not None:
            self._after_event_id = next_after
        else:
            self._move_to_next_consumer(consumer)
        return count

    def _find_expired(self, connection: Connection, consumer: str) -> tuple[list[str], str | None]:
        """Return up to one batch of expired event IDs, and the ID after which to continue (None at the end)."""
        query = text(
            f"SELECT event_id, CASE WHEN applied_at < {self._cutoff(connection)} THEN 1 ELSE 0 END FROM inbox_event"
            " WHERE consumer = :consumer AND event_id > :after ORDER BY event_id LIMIT :limit"
        )
        after, batch_size = self._after_event_id, self._throttle.batch
        for _ in range(_PAGES_PER_STEP):
            rows = connection.execute(query, {"consumer": consumer, "after": after, "limit": _PAGE_SIZE}).all()
            expired = [event_id for event_id, is_expired in rows if is_expired]
            if len(expired) > batch_size:
                return expired[:batch_size], expired[batch_size - 1]
            if len(rows) < _PAGE_SIZE:
                return expired, None
            after = rows[-1][0]
            if expired:
                return expired, after
        return [], after

    def _delete_records(self, connection: Connection, consumer: str, event_ids: list[str]) -> int:
        count = dialect_of(connection).delete_inbox_records(connection, consumer, event_ids, self._cutoff(connection))
        return self._audit(connection, count)

    def _audit(self, connection: Connection, count: int) -> int:
        if count and self._action is not None:
            self._action.record_in_inbox(connection, count)
        return count

    def _cutoff(self, connection: Connection) -> str:
        """Return SQL for the time before which records have expired."""
        return dialect_of(connection).now_plus(f"{-self._settings.keep:.3f}")

    def _move_to_next_consumer(self, current: str) -> str | None:
        """Start on the next consumer and return its name. If none is left, mark the records as finished."""
        self._after_event_id = ""
        self._consumer = None
        if self._settings.consumer is None:
            self._consumer = self._database.read(partial(next_consumer, after=current))
        self._records_finished = self._consumer is None
        # A run for a single consumer does not delete external effects, so the run ends here.
        self._finished = self._settings.consumer is not None
        return self._consumer

    def _prune_effects(self) -> int:
        if self._finished:
            return 0
        keep = self._settings.keep
        if self._dry_run:
            removed = self._database.read(lambda connection: count_expired_effects(connection, keep))
        else:
            removed = self._database.write(
                lambda conn: self._audit(conn, delete_expired_effects(conn, keep, self._throttle.batch))
            )
        self.effects_removed += removed
        if not (removed or self._dry_run):
            removed = self._database.write(self._delete_history)
        self._finished = self._dry_run or removed == 0
        return removed

    def _delete_history(self, connection: Connection) -> int:
        """Delete one batch of ``inbox_repair`` or ``inbox_erasure``."""
        replay, erasure, cutoff = inbox_repair.c, inbox_erasure.c, text(self._cutoff(connection))
        is_parked = select(inbox_parked.c.event_id).where(inbox_parked.c.event_id == replay.event_id).exists()
        expiries = (replay.seq, (replay.acted_at < cutoff) & ~is_parked), (erasure.event_id, erasure.erased_at < cutoff)
        for key, is_expired in expiries:
            if keys := connection.scalars(select(key).where(is_expired).limit(self._throttle.batch)).all():
                connection.execute(delete(key.table).where(key.in_(keys)))
                return self._audit(connection, len(keys))
        return 0


def next_consumer(connection: Connection, after: str) -> str | None:
    """Return the name of the first consumer in the inbox that sorts after ``after``, or None."""
    query = text("SELECT MIN(consumer) FROM inbox_event WHERE consumer > :after")
    consumer: str | None = connection.execute(query, {"after": after}).scalar()
    return consumer
