"""A relay's journal in the database. Each write is tried once: the thread has leases to renew."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Final

from sqlalchemy import Connection, exc, insert, text

from pillarbox.db import backlog, clock, orphans
from pillarbox.db.errors import translate_error
from pillarbox.db.outages import OutageTracker
from pillarbox.db.schema import outbox_attempt, sanitize_error
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.logs import get_logger
from pillarbox.relay.journal import Attempt, RelayState
from pillarbox.relay.polling import lost_commits
from pillarbox.relay.polling.connection import Database
from pillarbox.relay.polling.lost_commits import Landmark, NewestRead

log = get_logger("pillarbox.db")

_RESTORE: Final = 900.0
"""Seconds for which a loss is reported again and again: a restore that is still running replaces the notes, too."""

_AFTER_FAILURE: Final = 5.0
_REASON: Final = 1_000


class DatabaseJournal:
    """A ports.journal.Journal. ``database`` is that of the renewals."""

    def __init__(self, database: Database, relay_id: str, newest: NewestRead, *, sqlite: bool) -> None:
        # On a server each statement commits by itself, so that no lock outlasts it.
        self._run = database.write if sqlite else database.read
        self._relay_id = relay_id
        self._newest = newest
        self._written: RelayState | None = None
        self._lost: tuple[Landmark | None, float] = (None, 0.0)
        self._swept = Landmark()
        now = time.monotonic()
        self._due = {
            "waiting": now + 10,
            "orphans": now + 10,
            "old": now + 60,
            "orphans in a quiet partition": now + 900,
        }
        self._failed: dict[str, float] = {}
        self._waiting = OutageTracker(
            log, "the relay's journal (events are sent without it)", "the database", time.monotonic
        )

    def state(self, state: RelayState) -> bool:
        """See Journal.state."""
        self._report_loss()
        if state == self._written:
            return True
        return self._try("state", lambda connection: self.write_state(connection, state))

    def write_state(self, connection: Connection, state: RelayState) -> None:
        """The time first: MySQL assigns from left to right."""
        self._written = None
        sql = (
            f"UPDATE outbox_relay SET state_since = CASE WHEN state = :state THEN state_since ELSE"
            f" {clock.now(connection)} END,"
            " state = :state, reason = :reason WHERE relay_id = :relay"
        )
        values = {"state": state.name, "reason": sanitize_error(state.reason)[:_REASON], "relay": self._relay_id}
        if connection.execute(text(sql), values).rowcount:
            self._written = state

    def forget_state(self) -> None:
        """The row may say something else than what was written last."""
        self._written = None

    def attempts(self, attempts: Sequence[tuple[Attempt, float]]) -> bool:
        """See Journal.attempts."""

        def write(connection: Connection) -> None:
            now = clock.read(connection)
            rows = [
                (
                    key.id,
                    key.destination_no,
                    now - timedelta(seconds=age),
                    self._relay_id,
                    outcome,
                    sanitize_error(error)[:_REASON],
                )
                for (key, outcome, error), age in attempts
            ]
            names = outbox_attempt.c.keys()
            unique = {row[:3]: dict(zip(names, row, strict=True)) for row in rows}
            connection.execute(insert(outbox_attempt), [*unique.values()])

        return self._try("attempts", write)

    def counts(self, sent: Mapping[str, int], dead: Mapping[str, int]) -> bool:
        """See Journal.counts."""
        return self._try("counts", lambda connection: backlog.record_counts(connection, sent, dead))

    def survey(self) -> bool:
        """See Journal.survey. One duty a call."""
        if self._is_due("waiting", 58):  # so that no minute is left out
            return self._try("waiting", backlog.record_backlog)
        if self._is_due("old", 900):
            return self._try("old", _remove_old)
        if self._newest.newest != self._swept or self._is_due("orphans in a quiet partition", 900):
            self._swept = Landmark(-1)
            return not self._is_due("orphans", 5) or self._try("orphans", self._sweep)
        return True

    def _sweep(self, connection: Connection) -> None:
        newest = self._newest.newest
        if orphans.scan_next_window(connection, self._relay_id):
            del self._due["orphans"]
        else:
            self._swept = newest

    def _report_loss(self) -> None:
        lost = self._newest.lost
        if lost is None:
            return
        if lost != self._lost[0]:
            self._lost, self._written, self._due["loss"] = (lost, float("inf")), None, 0.0
        if time.monotonic() < self._lost[1] and self._is_due("loss", 3):
            reported = self._try("loss", lambda connection: lost_commits.report(connection, lost, self._relay_id))
            self._lost = lost, min(self._lost[1], time.monotonic() + _RESTORE) if reported else float("inf")

    def _is_due(self, duty: str, every: float) -> bool:
        now = time.monotonic()
        if now < self._due.get(duty, 0.0):
            return False
        self._due[duty] = now + every
        return True

    def _try(self, duty: str, work: Callable[[Connection], object]) -> bool:
        def once(connection: Connection) -> Exception | None:
            try:
                work(connection)
            except exc.DBAPIError as error:
                if error.connection_invalidated:
                    raise
                return translate_error(error, connection.engine.url)
            return None

        if time.monotonic() < self._failed.get(duty, 0.0):
            return False
        try:
            refusal = self._run(once)
        except DatabaseUnavailableError as error:  # the relay itself says that
            log.debug("the journal is not written: %s", error)
            return False
        if refusal is not None:
            self._failed[duty] = time.monotonic() + self._waiting.record_failure(refusal, _AFTER_FAILURE)
        elif self._failed.pop(duty, None) and not self._failed:
            self._waiting.record_success()
        return refusal is None


def _remove_old(connection: Connection) -> None:
    """Also attempts whose events went without them: with a dropped partition, or before they were written."""
    backlog.delete_old_stats(connection)
    orphans.remove_resolved_incidents(connection)
    oldest = "SELECT id FROM outbox_attempt ORDER BY id LIMIT 5000"
    sql = f"SELECT DISTINCT a.id FROM ({oldest}) a LEFT JOIN outbox_event e ON e.id = a.id WHERE e.id IS NULL"
    if gone := connection.scalars(text(sql)).all():
        connection.execute(outbox_attempt.delete().where(outbox_attempt.c.id.in_(gone)))
