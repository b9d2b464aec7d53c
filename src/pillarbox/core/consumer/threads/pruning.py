"""Deletes a consumer's old inbox records, in the background or at the end of ``--until-empty``.

A record is kept for ``retention.keep_inbox``, and for longer while the broker may have a copy of its event.
`InboxPruner` also keeps the records of events that are still in this database.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Final
from uuid import NAMESPACE_OID, uuid5

from sqlalchemy import Engine

from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.core.consumer.state.monitoring import event_age
from pillarbox.core.retention.inbox_pruner import InboxPruner, InboxPruneSettings
from pillarbox.core.retention.redelivery import (
    Receiver,
    UncheckedBroker,
    find_safe_period,
    find_shortest_period,
    read_receivers,
)
from pillarbox.core.retention.sql.inbox_schedule import TURN_SECONDS, save_outcome, save_position, start_scan
from pillarbox.core.retention.sql.inbox_selection import delete_history
from pillarbox.core.retention.sql.pruned_period import describe_period
from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.db.connections.sharing import Registry, database_key, shared_pool
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql.audit_log import HISTORY_SECONDS, OpenAuditEntry
from pillarbox.errors import DatabaseError, PillarboxError
from pillarbox.support.config.models import RetentionConfig
from pillarbox.support.process.periodic import repeating
from pillarbox.support.text.logs import get_logger
from pillarbox.support.text.masking import mask_text
from pillarbox.support.text.wording import age

_log = get_logger("pillarbox.retention")

_BACKGROUND_SHARE: Final = 0.1  # The fraction of the time that pruning may take from handlers and requests.
_INTERVALS_BETWEEN_SCANS: Final = 10
_SCANNED_PER_SECOND: Final = 300
"""A scan reads all of the consumer's records. The pause after it limits their average number per second to this."""

_STOP_TIMEOUT: Final = 0.2  # Seconds to wait for the current batch. It is safe to abandon the batch.


class _ScanLock:
    """Makes the consumers of a process scan a database one at a time, because each scan opens a connection."""

    def __init__(self) -> None:
        self._lock = threading.Lock()

    @contextmanager
    def hold(self, stopping: threading.Event) -> Iterator[bool]:
        """Provide True while holding the lock, or False if the consumer stops before it gets the lock."""
        while not self._lock.acquire(timeout=_STOP_TIMEOUT):
            if stopping.is_set():
                yield False
                return

        try:
            yield True
        finally:
            self._lock.release()

    def close(self) -> None:
        """Do nothing. `Registry` requires this method."""


_scan_locks: Final = Registry[_ScanLock]()


def prune_in_background(runtime: ConsumerContext, retention: RetentionConfig) -> AbstractContextManager[None]:
    """Prune periodically until the block ends."""
    pause = _INTERVALS_BETWEEN_SCANS * retention.interval

    def prune(stopping: threading.Event) -> None:
        if runtime.health().ready:
            prune_if_due(runtime, retention, stopping, share=_BACKGROUND_SHARE, min_pause=pause)

    name = f"pillarbox-pruner-{runtime.name}"
    return repeating(prune, name=name, interval=pause, first_delay=retention.interval, stop_timeout=_STOP_TIMEOUT)


def prune_if_due(
    runtime: ConsumerContext,
    retention: RetentionConfig,
    stopping: threading.Event,
    *,
    share: float = 0.5,
    min_pause: float = 0.0,
) -> None:
    """Scan the consumer's records, unless another process is doing so or has just done so. Errors are logged.

    Args:
        share: The maximum fraction of the time spent on statements.
        min_pause: The minimum number of seconds until the next scan.
    """
    if not retention.by_consumer:
        return

    try:
        database = runtime.database_for_probe()
        with _scan_locks.use(database_key(database), _ScanLock) as lock, lock.hold(stopping) as is_held:
            if not is_held:
                return

            with shared_pool(database) as pool:
                position = pool.run_periodic(partial(start_scan, consumer=runtime.name), writes=True)

            if position is None:
                return

            engine = create_own_engine(database, pool_size=1, timeouts=Timeouts(lock=1))
            try:
                scan = _Scan(runtime, retention, engine, stopping=stopping, position=position, share=share)
                scan.run(min_pause)
            finally:
                engine.dispose()
    except Exception as error:  # noqa: BLE001 - no error of pruning may stop the consumer
        _log.warning("consumer %s: old inbox records are kept for now: %s", runtime.name, _describe(error))


class _Scan:
    """One turn at the scan of a consumer's records."""

    def __init__(
        self,
        runtime: ConsumerContext,
        retention: RetentionConfig,
        engine: Engine,
        stopping: threading.Event,
        position: str,
        share: float,
    ) -> None:
        self._runtime = runtime
        self._name = runtime.name
        self._engine = engine
        self._database = Transactions(engine, tries=2)
        self._stopping = stopping
        self._position = position
        self._scanned = 0
        keep = find_shortest_period(retention.keep_inbox, outbox_keep=retention.keep)
        self._settings = InboxPruneSettings(retention, keep, runtime.name, share=share)

    def run(self, min_pause: float) -> None:
        try:
            problem = ""
            if self._skip_to_expired():
                problem = self._delete_expired()

            delete = partial(delete_history, keep=max(HISTORY_SECONDS, self._settings.keep), limit=self._settings.batch)
            while not self._stopping.is_set() and self._database.write(delete):
                self._stopping.wait(0.1)
        except Exception as error:
            with suppress(DatabaseError):  # The caller logs the first error.
                self._save_position(pause=0)  # Another process of the consumer may succeed.
                self._database.write(partial(save_outcome, consumer=self._name, problem=_describe(error)))
            raise

        if self._stopping.is_set():
            self._save_position(pause=0)
            return

        self._position = ""
        self._save_position(max(min_pause, self._scanned // _SCANNED_PER_SECOND))
        self._database.write(partial(save_outcome, consumer=self._name, problem=problem))

    def _skip_to_expired(self) -> bool:
        """Advance to the first batch that could be deleted. Without one, there is no need to connect to the broker."""
        pruner = InboxPruner(self._engine, self._settings, dry_run=True, after=self._position)
        return any(self._run_steps(pruner))

    def _delete_expired(self) -> str:
        """Delete the expired records. Return why nothing was deleted, or an empty string."""
        broker = self._runtime.broker
        own = Receiver(self._name, broker.scheme, self._runtime.sources, received_ages=self._read_received_ages())
        # The consumer's other processes may read other sources, and they share its records.
        others = self._database.read(partial(read_receivers, consumer=self._name))

        period = find_safe_period(
            self._database,
            [own, *others],
            {broker.scheme: [broker]},
            keep=self._settings.keep,
            outbox_keep=self._settings.retention.keep,
        )
        if isinstance(period, UncheckedBroker):
            return f"Its process {period.receiver.instance} reads another broker ({period.receiver.scheme})."

        settings = replace(self._settings, keep=period.keep)
        subject = describe_period(settings.keep)
        # One audit entry counts a day's batches, unless the period changes.
        entry_id = str(uuid5(NAMESPACE_OID, f"{self._name} {datetime.now(UTC):%F} {subject}"))
        action = OpenAuditEntry("prune", subject, self._name, "retention", entry_id)
        pruner = InboxPruner(self._engine, settings, action=action, after=self._position)
        deleted = sum(self._run_steps(pruner))
        if deleted:
            return ""

        return f"The broker can still deliver messages that are up to {age(period.message_age)} old."

    def _run_steps(self, pruner: InboxPruner) -> Iterator[int]:
        """Yield the number of records in each batch, and then advance the position past it."""
        while not self._stopping.is_set():
            scanned_before = pruner.scanned
            step = pruner.step()
            self._scanned += pruner.scanned - scanned_before
            yield step.removed
            if step.finished:
                break

            self._position = pruner.position
            self._save_position(TURN_SECONDS + step.pause)
            self._stopping.wait(step.pause)

    def _read_received_ages(self) -> dict[str, float]:
        received_ages = dict[str, float]()
        for message in self._runtime.loop_state().buffered:
            if message.payload is not None:  # Another producer's message may have only the time at which it was parsed.
                continue

            seconds = event_age(message, datetime.now(UTC))
            if seconds > received_ages.get(message.source, 0.0):
                received_ages[message.source] = seconds

        return received_ages

    def _save_position(self, pause: float) -> None:
        self._database.write(partial(save_position, consumer=self._name, position=self._position, pause=pause))


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, PillarboxError) else mask_text(repr(error))
