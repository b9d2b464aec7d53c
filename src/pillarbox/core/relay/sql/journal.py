"""The journal: the state, failed attempts and statistics that a relay records for operators.

Publishing never depends on the journal. The main thread buffers the entries, and the heartbeat thread writes them to
`pillarbox_relay`, `pillarbox_attempt` and `pillarbox_stats`. That thread also has to renew the leases, so each write is
tried only once. The statistics count deliveries, not events.

The journal also reports orphans and rewinds.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, Literal, NamedTuple

from sqlalchemy import Connection, delete, exc, insert, text

from pillarbox.core.relay.batch import Batch, Decision
from pillarbox.core.relay.sql.lost_commits import RewindDetector, SeenEvent, report_rewind
from pillarbox.core.relay.store import Attempt, Delivery
from pillarbox.db import clock
from pillarbox.db.error_translation import translate_error
from pillarbox.db.outages import OutageTracker
from pillarbox.db.schema import outbox_attempt, outbox_audit, sanitize_error
from pillarbox.db.sql import audit_log, backlog, orphans
from pillarbox.errors import DatabaseError
from pillarbox.support.text.logs import get_logger

db_log = get_logger("pillarbox.db")
log = get_logger("pillarbox.relay")

_REWIND_REPORT_PERIOD: Final = 900.0
"""Seconds for which a rewind's report is rewritten. The report is a database row, so a running restore may erase it."""

_MIN_DELAY_AFTER_FAILURE: Final = 5.0
_MAX_ERROR_LENGTH: Final = 1_000
_COUNTS_INTERVAL: Final = 10.0
_MAX_BUFFERED_ATTEMPTS: Final = 20_000
_ATTEMPTS_PER_WRITE: Final = 2_000


class RelayState(NamedTuple):
    """The state of a relay, with the server's error message if there is one.

    ``refused`` means that the database denied access. ``name`` is stored in a column of 16 characters.
    """

    name: Literal["working", "standby", "broker-outage", "database-outage", "refused", "stalled", "wrong-broker"]
    reason: str = ""
    cause: str | None = None  # See `OutageTracker.cause`. "one-broker" means that the relay uses its other brokers.


@dataclass(eq=False)
class Journal:
    """The journal of one relay. The `record_` methods return False if their write failed.

    Args:
        run: Runs a function on the heartbeat's connection and commits.
        relay_id: The relay's ID.
        rewind_detector: The source of the rewinds to report.
    """

    run: Callable[[Callable[[Connection], Exception | None]], Exception | None]
    relay_id: str
    rewind_detector: RewindDetector

    def __post_init__(self) -> None:
        self._has_failed = False

        self._lock = threading.Lock()  # Guards the buffer: the next five attributes.
        self._attempts: list[tuple[Attempt, float]] = []  # Each attempt with the monotonic time of its failure.
        self._dropped_attempts = 0
        self._sent: Counter[str] = Counter()
        self._dead: Counter[str] = Counter()
        self._destinations: set[str] = set()

        self._counts_due_at = 0.0
        self._stored_state: RelayState | None = None
        self._reported_rewind: SeenEvent | None = None
        self._report_rewind_until = 0.0
        # The newest event that the relay had read before the final step of the last orphan scan. None during a scan.
        self._scanned_up_to: SeenEvent | None = SeenEvent()

        now = time.monotonic()
        self._due_at = {"backlog": now + 10, "orphans": now + 10, "prune": now + 60, "orphans_while_idle": now + 900}
        self._retry_at: dict[str, float] = {}
        self._outage = OutageTracker(
            db_log, "the relay's journal (events are published without it)", "the database", time.monotonic
        )

    def add(self, batch: Batch, decision: Decision) -> None:
        """Buffer the counts and failed attempts of a published batch."""
        if self._has_failed:
            return

        sent = batch.deliveries
        dead = []
        # `decision.sent_parked` lists deliveries that were sent from `pillarbox_parked`. `decision.parked` lists
        # deliveries that were not sent and now belong in that table.
        if len(decision.sent) + len(decision.sent_parked) != len(sent):  # Not every delivery was sent.
            sent_keys = {row.key for row in decision.sent}
            sent_keys.update(row.key for row in decision.sent_parked)
            dead_keys = {row.key for row in decision.parked if row.state == "DEAD"}
            sent = [delivery for delivery in batch.deliveries if delivery.key in sent_keys]
            dead = [delivery for delivery in batch.deliveries if delivery.key in dead_keys]

        now = time.monotonic()
        with self._lock:
            self._count(self._sent, sent)
            self._count(self._dead, dead)
            capacity = _MAX_BUFFERED_ATTEMPTS - len(self._attempts)
            self._attempts += [(attempt, now) for attempt in decision.attempts[:capacity]]
            self._dropped_attempts += len(decision.attempts[capacity:])

    def flush(self, state: RelayState, *, is_leader: bool, is_final: bool) -> None:
        """Write the entries that are due, or all entries if the relay is stopping (``is_final``)."""
        if self._has_failed:
            return

        try:
            self.record_state(state)

            has_written = self._write_attempts()
            while has_written and is_final:  # Only the final flush writes more than one chunk.
                has_written = self._write_attempts()

            if is_final or time.monotonic() >= self._counts_due_at:
                self._write_counts()
            if is_leader and not is_final:
                self.run_leader_tasks()
        except Exception:
            self._has_failed = True
            log.exception("the relay continues without its journal after an unexpected error")

    def _count(self, counts: Counter[str], deliveries: Sequence[Delivery]) -> None:
        for name, count in Counter([delivery.message.destination for delivery in deliveries]).items():
            if len(self._destinations) < backlog.MAX_DESTINATIONS:
                self._destinations.add(name)

            if name in self._destinations:
                counts[name] += count
            else:
                counts[backlog.OTHER_DESTINATIONS] += count

    def _write_attempts(self) -> bool:
        now = time.monotonic()
        chunk = self._attempts[:_ATTEMPTS_PER_WRITE]
        if not chunk:
            return False

        attempts_with_age = [(attempt, now - failed_at) for attempt, failed_at in chunk]
        if not self.record_attempts(attempts_with_age):
            return False

        with self._lock:
            del self._attempts[: len(chunk)]
            dropped = self._dropped_attempts
            self._dropped_attempts = 0

        if dropped:
            log.warning(
                "%d failed attempts are not in pillarbox_attempt, because the journal could not keep up", dropped
            )

        return True

    def _write_counts(self) -> None:
        with self._lock:
            sent = self._sent.copy()
            dead = self._dead.copy()

        if (sent or dead) and self.record_counts(sent, dead):
            self._counts_due_at = time.monotonic() + _COUNTS_INTERVAL
            with self._lock:
                self._sent -= sent
                self._dead -= dead

    def record_state(self, state: RelayState) -> bool:
        """Store the relay's state if it has changed, and report a rewind if one was detected."""
        self._report_rewind()
        if state == self._stored_state:
            return True
        return self._try_write("state", lambda connection: self.write_state(connection, state))

    def write_state(self, connection: Connection, state: RelayState) -> None:
        self._stored_state = None
        # MySQL evaluates assignments from left to right, so state_since must come first to see the old state.
        sql = (
            "UPDATE pillarbox_relay"
            f" SET state_since = CASE WHEN state = :state THEN state_since ELSE {clock.now(connection)} END,"
            " state = :state, reason = :reason, cause = :cause WHERE relay_id = :relay"
        )
        reason = sanitize_error(state.reason)[:_MAX_ERROR_LENGTH]
        values = {"state": state.name, "reason": reason, "cause": state.cause, "relay": self.relay_id}
        if connection.execute(text(sql), values).rowcount:
            self._stored_state = state

    def invalidate_state(self) -> None:
        """Force the next ``record_state`` call to write, because the relay's row may have been replaced."""
        self._stored_state = None

    def record_attempts(self, attempts: Sequence[tuple[Attempt, float]]) -> bool:
        """Store failed attempts. Each attempt comes with its age in seconds."""

        def write(connection: Connection) -> None:
            now = clock.read(connection)
            rows = {}  # Keyed by the table's primary key, to remove duplicates.
            for (key, outcome, error), age in attempts:
                primary_key = (key.id, key.destination_no, now - timedelta(seconds=age))
                values = (*primary_key, self.relay_id, outcome, sanitize_error(error)[:_MAX_ERROR_LENGTH])
                rows[primary_key] = dict(zip(outbox_attempt.c.keys(), values, strict=True))

            connection.execute(insert(outbox_attempt), list(rows.values()))

        return self._try_write("attempts", write)

    def record_counts(self, sent: Mapping[str, int], dead: Mapping[str, int]) -> bool:
        return self._try_write("counts", lambda connection: backlog.record_counts(connection, sent, dead))

    def run_leader_tasks(self) -> bool:
        """Run at most one of the periodic tasks that a single relay runs for the whole outbox."""
        if self._reschedule_if_due("backlog", 58):  # Below 60 s, so that every minute gets a sample.
            return self._try_write("backlog", backlog.record_backlog)
        if self._reschedule_if_due("prune", 900):
            return self._try_write("prune", prune_journal)

        # Scan for orphans after this relay has read new events. Also scan every 15 minutes, because other relays may
        # have read events that this one has not.
        if self.rewind_detector.newest != self._scanned_up_to or self._reschedule_if_due("orphans_while_idle", 900):
            self._scanned_up_to = None
            if self._reschedule_if_due("orphans", 5):
                return self._try_write("orphans", self._scan_for_orphans)

        return True

    def _scan_for_orphans(self, connection: Connection) -> None:
        newest = self.rewind_detector.newest
        if orphans.scan_next_window(connection, self.relay_id):
            del self._due_at["orphans"]  # More rows remain, so continue at the next call without a delay.
        else:
            self._scanned_up_to = newest

    def _report_rewind(self) -> None:
        lost = self.rewind_detector.lost
        if lost is None:
            return

        if lost != self._reported_rewind:
            # The reporting period has no end until a report has been written successfully.
            self._reported_rewind = lost
            self._report_rewind_until = float("inf")
            self._stored_state = None
            self._due_at["rewind"] = 0.0

        if time.monotonic() < self._report_rewind_until and self._reschedule_if_due("rewind", 3):
            if self._try_write("rewind", lambda connection: report_rewind(connection, lost, self.relay_id)):
                self._report_rewind_until = min(self._report_rewind_until, time.monotonic() + _REWIND_REPORT_PERIOD)
            else:
                self._report_rewind_until = float("inf")

    def _reschedule_if_due(self, task: str, interval: float) -> bool:
        """If the task is due, schedule its next run and return True. The caller then runs the task."""
        now = time.monotonic()
        if now < self._due_at.get(task, 0.0):
            return False

        self._due_at[task] = now + interval
        return True

    def _try_write(self, task: str, work: Callable[[Connection], object]) -> bool:
        """Run ``work`` once and return True if it succeeded. After a failure, the task is skipped for a while."""

        def run_and_return_error(connection: Connection) -> Exception | None:
            try:
                work(connection)
            except exc.DBAPIError as error:
                if error.connection_invalidated:
                    raise
                return translate_error(error, connection.engine.url)

            return None

        if time.monotonic() < self._retry_at.get(task, 0.0):
            return False

        try:
            failure = self.run(run_and_return_error)
        except DatabaseError as error:  # The relay's loop reports the outage.
            db_log.debug("could not write the journal: %s", error)
            return False

        if failure is not None:
            self._retry_at[task] = time.monotonic() + self._outage.record_failure(failure, _MIN_DELAY_AFTER_FAILURE)
            return False

        was_failing = bool(self._retry_at.pop(task, None))
        if was_failing and not self._retry_at:
            self._outage.record_success()
        return True


def prune_journal(connection: Connection) -> None:
    """Delete expired statistics and history, resolved reports about orphans, and attempts without an event.

    Such attempts exist if the event was deleted before the journal wrote the attempt.
    """
    backlog.delete_old_stats(connection)
    audit_log.delete_old_entries(connection, outbox_audit)
    audit_log.delete_old_repairs(connection)
    audit_log.delete_old_incidents(connection)
    orphans.remove_resolved_incidents(connection)

    sql = (
        f"SELECT DISTINCT a.id FROM (SELECT id FROM pillarbox_attempt ORDER BY id LIMIT {audit_log.CLEANUP_WINDOW}) a"
        " LEFT JOIN pillarbox_event e ON e.id = a.id WHERE e.id IS NULL"
    )
    row_ids = connection.scalars(text(sql)).all()
    if row_ids:
        connection.execute(delete(outbox_attempt).where(outbox_attempt.c.id.in_(row_ids)))
