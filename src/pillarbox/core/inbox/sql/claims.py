"""The SQL with which a consumer process claims due holds, runs their events, and releases the holds.

A *claim* is a lease on a hold (see ``parking.py``). It stores the process's token in the hold, and moves ``due_at`` to
the future. If the process crashes, the hold therefore becomes due again. Claims only schedule work: the
inbox record still ensures that a handler's writes are committed once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from sqlalchemy import Connection

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import parking, pauses
from pillarbox.core.inbox.sql.holds import HoldSchedule, InboxHold, is_retry, lock_holds, match_shared, schedule_holds
from pillarbox.core.inbox.sql.records import find_applied, insert_records
from pillarbox.db.dialects import dialect_of
from pillarbox.db.raw_sql import decode_json, execute, placeholders
from pillarbox.db.schema import MAX_ATTEMPTS

PAGE_SIZE: Final = 100
PAGE_BYTES: Final = 1_000_000
"""The most events, and bytes, that one claim reads. A claim always reads at least one event."""

_MAX_MISSING_HANDLERS: Final = 1_000
_MAX_CORRECTIONS: Final = 5_000
_MAX_TRIES_PER_TRANSACTION: Final = 200
_CLOCK_TOLERANCE_SECONDS: Final = 5
_DUE_INDEX: Final = "pillarbox_inbox_hold_due"


class ParkedEvent(NamedTuple):
    """A parked event that was read for a claim.

    Attributes:
        attempts: The number of failed attempts so far.
        age: The seconds since it was parked.
        is_recorded: True if the inbox already has the event, so that it must not run.
        succeeded_handlers: The IDs of the handlers without a transaction that must not run again.
        fingerprint: The fingerprint of its latest `Failure`.
        seconds_early: For an early try, the seconds until the regular retry. Otherwise 0.
        is_partly_committed: True if the event's inbox record is unfinished, so that it must not run.
        seconds_conflicting: For how long all of its retries have ended in a conflict.
    """

    event_id: str
    source: str
    origin: str
    key: str | None
    headers: dict[str, str]
    body: bytes
    state: str
    attempts: int
    age: float
    is_recorded: bool
    succeeded_handlers: Sequence[str] = ()
    fingerprint: int | None = None
    seconds_early: float = 0.0
    is_partly_committed: bool = False
    seconds_conflicting: float = 0.0

    @property
    def is_retry(self) -> bool:
        return is_retry(self.state, self.attempts)

    def to_message(self) -> IncomingMessage:
        return IncomingMessage(
            self.source, self.headers, self.body, self.key, None, redelivered=True, origin=self.origin
        )


class ScheduledHold(NamedTuple):
    """A hold that is due in ``due_in`` seconds, which is negative if the hold is overdue."""

    key_hash: int
    due_in: float
    is_retry: bool
    is_shared: bool


class ClaimedHold(NamedTuple):
    """A claimed hold with its first events. ``crashes`` counts the expired claims on the first event."""

    key_hash: int
    crashes: int
    events: Sequence[ParkedEvent]


RecordState = Literal["committed", "pending", "none"]
"""The state of a finished event's inbox record.

* ``committed``: The handlers' transaction has committed it. The release checks that a failover has not lost it.
* ``pending``: The handlers ran without a transaction, so the release inserts it.
* ``none``: The event gets no record, for example because it was dropped.
"""


class Release(NamedTuple):
    """The result of a claim.

    Attributes:
        finished: The IDs of the events to delete, each with the state of its inbox record.
        failed: The ID of the event that failed, and its failure.
        delay: The seconds until the hold is due again. With 0, the hold's next event decides.
    """

    key_hash: int
    finished: Mapping[str, RecordState] = {}
    failed: tuple[str, Failure] | None = None
    delay: float = 0.0

    def list_ids(self, record_state: RecordState) -> list[str]:
        """Return the IDs of the finished events whose inbox record has this state."""
        return [event_id for event_id, actual in self.finished.items() if actual == record_state]


@dataclass(frozen=True, slots=True)
class Claimant:
    """One process of a consumer. Each method runs in the caller's transaction, which must be READ COMMITTED.

    Attributes:
        token: A random value that identifies this process's claims.
        lease: The duration of a claim in seconds.
        skip_locked: Whether the server supports ``FOR UPDATE SKIP LOCKED``.
        ignore_failures_since: For ``--until-empty``, the result of `read_clock` when the run began. Events that fail
            after that are left to the next run. Otherwise, slow failures would always leave some retry due.
    """

    consumer: str
    sources: Sequence[str]
    token: str
    lease: float
    skip_locked: bool
    ignore_failures_since: object = None

    @property
    def grace_period(self) -> float:
        """The last part of a lease. Other processes measure it with their own clocks (``db/expiry_watch.py``)."""
        return self.lease / 3

    @property
    def lease_schedule(self) -> HoldSchedule:
        return HoldSchedule(self.lease - self.grace_period, self.token)

    def find_next(self, connection: Connection, limit: int, excluded: Collection[int]) -> list[ScheduledHold]:
        """Return up to ``limit`` holds that wait for a retry, and as many others, ordered by their due time."""
        dialect = dialect_of(connection)

        unless_failed = self._unless_failed_sql(connection)
        unless_excluded = f"AND NOT {dialect.id_in(excluded, 'key_hash')}" if excluded else ""
        sql = f"""
            SELECT * FROM (
                SELECT key_hash, {dialect.seconds_since("due_at")} AS overdue, is_retry, is_shared
                FROM pillarbox_inbox_hold{dialect.force_index(_DUE_INDEX)}
                WHERE consumer = ? AND is_retry IN (false) AND due_at IS NOT NULL
                    AND source IN ({placeholders(self.sources)}) {unless_failed} {unless_excluded}
                ORDER BY due_at
                LIMIT {limit:d}
            ) AS retry_false
            UNION ALL
            SELECT * FROM (
                SELECT key_hash, {dialect.seconds_since("due_at")} AS overdue, is_retry, is_shared
                FROM pillarbox_inbox_hold{dialect.force_index(_DUE_INDEX)}
                WHERE consumer = ? AND is_retry IN (true) AND due_at IS NOT NULL
                    AND source IN ({placeholders(self.sources)}) {unless_failed} {unless_excluded}
                ORDER BY due_at
                LIMIT {limit:d}
            ) AS retry_true
            ORDER BY 2 DESC
            LIMIT {2 * limit:d}
        """
        parameters = self._scope_parameters()
        rows = execute(connection, sql, *parameters, *parameters)
        return [
            ScheduledHold(key_hash, due_in=-float(overdue), is_retry=bool(is_retry), is_shared=bool(is_shared))
            for key_hash, overdue, is_retry, is_shared in rows
        ]

    def has_work(self, connection: Connection) -> bool:
        """Return whether a hold is due, is claimed by this process, is shared, or was postponed after a crash."""
        dialect = dialect_of(connection)
        now = dialect.now_plus("0")
        soon = dialect.now_plus(f"{self.lease:.3f}")
        sql = f"""
            SELECT key_hash
            FROM pillarbox_inbox_hold{dialect.force_index(_DUE_INDEX)}
            WHERE consumer = ? AND is_retry IN (false, true) AND due_at IS NOT NULL
                AND source IN ({placeholders(self.sources)}) {self._unless_failed_sql(connection)}
                AND (
                    due_at <= {now}
                    OR claim = ?
                    OR (crashes > 0 AND due_at <= {soon})
                    OR ({match_shared(connection)})
                )
            LIMIT 1
        """
        return bool(self._select_scheduled(connection, sql, self.token))

    def count_shared_events(self, connection: Connection, most_per_key: int) -> int:
        """Count the events of the holds in `match_shared`. This reads two parked rows for each hold."""
        dialect = dialect_of(connection)

        last_position = parking.select_position(connection, "DESC")
        first_position = parking.select_position(connection, "ASC")
        sql = f"""
            SELECT SUM(LEAST({last_position} - {first_position} + 1, {most_per_key:d}))
            FROM pillarbox_inbox_hold{dialect.force_index(_DUE_INDEX)}
            WHERE consumer = ? AND is_retry IN (false) AND due_at IS NOT NULL
                AND source IN ({placeholders(self.sources)}) {self._unless_failed_sql(connection)}
                AND {match_shared(connection)}
        """
        return int(execute(connection, sql, *self._scope_parameters()).scalar() or 0)

    def find_missing_handlers(self, connection: Connection) -> list[str]:
        """Return the event types and tasks for which events wait, because some process had no handler for them."""
        sql = f"""
            SELECT DISTINCT missing_handler
            FROM pillarbox_inbox_hold{dialect_of(connection).force_index(_DUE_INDEX)}
            WHERE consumer = ? AND is_retry IN (false, true) AND due_at IS NOT NULL
                AND source IN ({placeholders(self.sources)}) {self._unless_failed_sql(connection)}
                AND missing_handler IS NOT NULL
            LIMIT {_MAX_MISSING_HANDLERS}
        """
        return [name for (name,) in self._select_scheduled(connection, sql)]

    def find_waiting_for(self, connection: Connection, names: Sequence[str], limit: int) -> list[int]:
        """Return the hashes of the holds that wait for a handler of these event types or tasks."""
        sql = f"""
            SELECT key_hash
            FROM pillarbox_inbox_hold{dialect_of(connection).force_index(_DUE_INDEX)}
            WHERE consumer = ? AND is_retry IN (false, true) AND due_at IS NOT NULL
                AND source IN ({placeholders(self.sources)}) {self._unless_failed_sql(connection)}
                AND missing_handler IN ({placeholders(names)})
            LIMIT {limit:d}
        """
        return [key_hash for (key_hash,) in self._select_scheduled(connection, sql, *names)]

    def correct_schedules(self, connection: Connection, hashes: Collection[int]) -> None:
        """Start the delays and leases of the holds from `find_scheduled_in_future` again, at the current time."""
        dialect = dialect_of(connection)
        holds = lock_holds(connection, self.consumer, hashes, skip_locked=self.skip_locked)
        if not holds:
            return

        delay = f"{dialect.seconds_since('scheduled_at')} - {dialect.seconds_since('due_at')}"
        sql = f"""
            UPDATE pillarbox_inbox_hold{dialect.force_index()}
            SET due_at = {dialect.now_plus(delay)}, scheduled_at = {dialect.now}
            WHERE {dialect.id_in(holds, "key_hash")} AND consumer = ?
        """
        execute(connection, sql, self.consumer)

    def find_scheduled_in_future(self, connection: Connection) -> list[int]:
        """Return the hashes of holds that would be due too late, because the database's clock was set back."""
        dialect = dialect_of(connection)
        sql = f"""
            SELECT key_hash
            FROM pillarbox_inbox_hold{dialect.force_index(_DUE_INDEX)}
            WHERE consumer = ? AND is_retry IN (false, true) AND due_at IS NOT NULL
                AND source IN ({placeholders(self.sources)}) {self._unless_failed_sql(connection)}
                AND scheduled_at > (SELECT {dialect.now_plus(str(_CLOCK_TOLERANCE_SECONDS))})
            LIMIT {_MAX_CORRECTIONS}
        """
        return [key_hash for (key_hash,) in self._select_scheduled(connection, sql)]

    def _select_scheduled(self, connection: Connection, sql: str, *parameters: object) -> Sequence[Any]:
        """Run a query for this process's scheduled holds. ``parameters`` follow those of `_scope_parameters`."""
        return list(execute(connection, sql, *self._scope_parameters(), *parameters).all())

    def _scope_parameters(self) -> list[object]:
        """Return the parameters for ``consumer = ?``, ``source IN (...)`` and `_unless_failed_sql`."""
        if self.ignore_failures_since is None:
            return [self.consumer, *self.sources]
        return [self.consumer, *self.sources, self.ignore_failures_since]

    def _unless_failed_sql(self, connection: Connection) -> str:
        """Return SQL that excludes the holds whose first event has failed since ``ignore_failures_since``, if set."""
        if self.ignore_failures_since is None:
            return ""

        dialect = dialect_of(connection)
        return f"""AND (
            SELECT p.attempts > 0 AND p.failed_at BETWEEN ? AND {dialect.now_plus("1")}
            FROM pillarbox_inbox_parked AS p{dialect.force_index()}
            WHERE p.key_hash = pillarbox_inbox_hold.key_hash AND p.consumer = pillarbox_inbox_hold.consumer
            ORDER BY p.key_hash, p.consumer, p.key_position
            LIMIT 1
        ) IS NOT TRUE"""

    def claim(
        self,
        connection: Connection,
        hashes: Collection[int],
        delay_of: Callable[[InboxHold], float | None],
        page_size: int,
    ) -> list[ClaimedHold]:
        """Claim these holds, and read their first events. An expired claim counts as a crash and as an attempt.

        Args:
            delay_of: Decides for each locked hold, whose ``crashes`` include an expired claim. It returns 0 to claim
                the hold, a number of seconds to postpone it, or None to leave it unchanged.
            page_size: The most events to read for one hold. Only one is read if that event has failed before.
        """
        crash_counts: dict[int, int] = {}
        holds = lock_holds(connection, self.consumer, hashes, skip_locked=self.skip_locked)
        for hold in holds.values():
            has_crashed = hold.claim not in ("", self.token)
            delay = delay_of(hold._replace(crashes=hold.crashes + has_crashed))
            if delay is None:
                continue

            crashes = self._count_crash(connection, hold) if has_crashed else hold.crashes
            if delay and crashes:
                schedule_holds(connection, self.consumer, [hold.key_hash], HoldSchedule(delay), crashes="crashes")
            else:
                crash_counts[hold.key_hash] = crashes

        columns = f"{_select_has_successor(connection)}, {self._event_columns(connection)}"
        heads = parking.read_first_events(connection, self.consumer, crash_counts, columns)

        claimed = []
        for key_hash, (has_successor, *row) in heads.items():
            events = [_to_event(row)]
            crashes = crash_counts[key_hash]
            if page_size > 1 and has_successor and events[0].state == "HELD" and not crashes:
                events = self._read_page(connection, key_hash, page_size)
            if events[0].state != "DEAD":
                claimed.append(ClaimedHold(key_hash, crashes, events))

        claimed_hashes = {hold.key_hash for hold in claimed}
        schedule_holds(connection, self.consumer, claimed_hashes, self.lease_schedule, crashes="crashes")
        parking.advance_holds(connection, self.consumer, crash_counts.keys() - claimed_hashes)
        return claimed

    def _count_crash(self, connection: Connection, hold: InboxHold) -> int:
        """Delete the events that the crashed process has finished. Return the crashes of the next event."""
        key_hash = hold.key_hash
        event_ids = [event_id for (event_id,) in self._select_events(connection, key_hash, "event_id", PAGE_SIZE + 1)]
        recorded = find_applied(connection, self.consumer, event_ids)
        parking.delete_events(connection, self.consumer, list(recorded))

        unfinished = [event_id for event_id in event_ids if event_id not in recorded]
        # After a crash, a claim has only one event. If that event is finished, the next one has not started.
        next_has_not_started = not unfinished or (hold.crashes and event_ids[0] in recorded)
        crashes = 0 if next_has_not_started else hold.crashes + 1
        if crashes:
            sql = """
                UPDATE pillarbox_inbox_parked
                SET attempts = attempts + 1
                WHERE event_id = ? AND consumer = ? AND attempts < ?
            """
            execute(connection, sql, unfinished[0], self.consumer, MAX_ATTEMPTS)

        schedule_holds(connection, self.consumer, [key_hash], HoldSchedule(), crashes=f"{crashes:d}")
        return crashes

    def _read_page(self, connection: Connection, key_hash: int, page_size: int) -> list[ParkedEvent]:
        """Read the first events of a hold, up to the first one that has failed before."""
        summaries = self._select_events(connection, key_hash, "size, state", page_size)
        count = 0
        total_size = 0
        for size, state in summaries:
            total_size += size
            if total_size > PAGE_BYTES or state != "HELD":
                break
            count += 1

        rows = self._select_events(connection, key_hash, self._event_columns(connection), limit=max(1, count))
        return [_to_event(row) for row in rows]

    def _select_events(self, connection: Connection, key_hash: int, columns: str, limit: int) -> Sequence[Any]:
        sql = f"""
            SELECT {columns}
            FROM pillarbox_inbox_parked AS p{dialect_of(connection).force_index()}
            WHERE key_hash = {key_hash:d} AND consumer = ?
            ORDER BY key_position
            LIMIT {limit:d}
        """
        return list(execute(connection, sql, self.consumer).all())

    @staticmethod
    def _event_columns(connection: Connection) -> str:
        """Return the list of columns that `_to_event` expects."""
        dialect = dialect_of(connection)
        return f"""
            p.event_id, p.source, p.origin, p.message_key, p.headers, p.payload, p.state, p.attempts,
            {dialect.seconds_since("p.parked_at")},
            (
                SELECT e.applied_at IS NOT NULL
                FROM pillarbox_inbox_event AS e
                WHERE e.consumer = p.consumer AND e.event_id = p.event_id
            ),
            p.succeeded_handlers, p.fingerprint,
            {dialect.seconds_since("p.regular_retry_at")},
            {dialect.seconds_since("p.conflicting_since")}
        """

    def renew(self, connection: Connection, hashes: Collection[int]) -> tuple[set[int], set[int]]:
        """Extend the leases of these claims. Return the hashes of the renewed ones, and of those that were lost."""
        holds = lock_holds(connection, self.consumer, hashes, skip_locked=self.skip_locked)
        own = {key_hash for key_hash, hold in holds.items() if hold.claim == self.token}
        schedule_holds(connection, self.consumer, own, self.lease_schedule, crashes="crashes")
        return own, holds.keys() - own

    def resume(self, connection: Connection, hashes: Collection[int]) -> set[str]:
        """Renew those of the holds that this process has claimed, and return the IDs of their first events."""
        lock_holds(connection, self.consumer, hashes)  # `renew` would skip a locked hold.
        own, _ = self.renew(connection, hashes)
        heads = parking.read_first_events(connection, self.consumer, own, "p.event_id")
        return {event_id for (event_id,) in heads.values()}

    def release(
        self, connection: Connection, releases: Sequence[Release], *, ascii_only: bool = False
    ) -> tuple[set[str], float]:
        """Store the results of claims and end them.

        Return the IDs of the events whose failure was stored, and the seconds until one of the holds is due.

        If a claim was lost, its hold and events are left to the new owner. The inbox records are still written, so
        that the new owner does not start a handler that has already succeeded.
        """
        holds = lock_holds(connection, self.consumer, [release.key_hash for release in releases])
        own_hashes = {key_hash for key_hash, hold in holds.items() if hold.claim == self.token}
        own = [release for release in releases if release.key_hash in own_hashes]

        unrecorded = [event_id for release in releases for event_id in release.list_ids("pending")]
        if unrecorded:
            insert_records(connection, self.consumer, unrecorded)

        # A failover can lose a handler's commit and keep the claim. Such an event stays parked, and runs again.
        recorded = {event_id for release in own for event_id in release.list_ids("committed")}
        rolled_back = recorded - find_applied(connection, self.consumer, recorded)
        finished = [event_id for release in own for event_id in release.finished if event_id not in rolled_back]

        failures: dict[str, Failure] = {}
        for release in own:
            if release.failed is None:
                continue

            key_hash = release.key_hash
            event_id, failure = release.failed
            if find_applied(connection, self.consumer, [event_id]):  # Only the response to the commit was lost.
                finished.append(event_id)
            elif parking.record_failure(connection, self.consumer, key_hash, event_id, failure, ascii_only=ascii_only):
                failures[event_id] = failure

        used = {release.key_hash for release in own if release.finished or release.failed}
        remaining = parking.finish_events(connection, self.consumer, finished, used)
        due_in = parking.advance_holds(connection, self.consumer, remaining, failures)
        for release in own:
            if release.delay or release.key_hash not in used:  # An unused claim keeps its count of crashes.
                schedule = HoldSchedule(release.delay)
                schedule_holds(connection, self.consumer, [release.key_hash], schedule, crashes="crashes")

        return set(failures), due_in


def schedule_similar(
    connection: Connection, claimant: Claimant, fingerprint: int, max_attempts: int, count: int
) -> None:
    """Schedule early tries for up to ``count`` events, beginning with those that may run first."""
    dialect = dialect_of(connection)
    consumer = claimant.consumer

    sql = (
        f"SELECT key_hash, event_id FROM pillarbox_inbox_parked{dialect.force_index('pillarbox_inbox_parked_similar')}"
        f" WHERE fingerprint = {fingerprint:d} AND consumer = ? AND min_delay >= 0 AND attempts <= {max_attempts:d}"
        f" ORDER BY min_delay, failed_at LIMIT {min(count, _MAX_TRIES_PER_TRANSACTION):d}"
    )
    events = [(row.key_hash, row.event_id) for row in execute(connection, sql, consumer)]
    _make_due(connection, claimant, fingerprint, events)


def _make_due(connection: Connection, claimant: Claimant, fingerprint: int, events: Sequence[tuple[int, str]]) -> None:
    """Make each event, given by its hash and ID, due when its minimum delay ends."""
    dialect = dialect_of(connection)
    consumer = claimant.consumer
    hashes = {key_hash for key_hash, _ in events}
    holds = lock_holds(connection, consumer, hashes, skip_locked=claimant.skip_locked)
    columns = f"p.event_id, p.fingerprint, p.min_delay - {dialect.seconds_since('p.failed_at')}"
    heads = parking.read_first_events(connection, consumer, holds, columns)

    for key_hash, event_id in events:
        if key_hash not in heads:
            continue

        hold = holds[key_hash]
        first_id, first_fingerprint, remaining = heads[key_hash]
        if first_id == event_id and (first_fingerprint != fingerprint or remaining is None):
            continue  # Another process changed the event before this transaction got the lock.

        delay = max(0.0, float(remaining or 0))
        regular_retry_at = "NULL"
        is_waiting = first_id == event_id and not hold.claim and not hold.crashes
        if is_waiting and hold.due_in is not None and hold.due_in > delay:
            schedule_holds(connection, consumer, [key_hash], HoldSchedule(delay))
            regular_retry_at = dialect.now_plus(f"{hold.due_in:.3f}")

        # Any other event cannot run earlier. It also loses its `min_delay`, so that the next search skips it.
        sql = (
            f"UPDATE pillarbox_inbox_parked SET min_delay = NULL, regular_retry_at = {regular_retry_at}"
            " WHERE event_id = ? AND consumer = ?"
        )
        execute(connection, sql, event_id, consumer)


def read_clock(connection: Connection) -> object:
    """Return the database's time, in the form that the driver accepts as a parameter."""
    return execute(connection, f"SELECT {dialect_of(connection).now}").scalar_one()


def _select_has_successor(connection: Connection) -> str:
    """Return a subquery that is NULL if the parked event ``p`` is the last one of its hold."""
    return f"""(
        SELECT n.key_position
        FROM pillarbox_inbox_parked AS n{dialect_of(connection).force_index()}
        WHERE n.key_hash = p.key_hash AND n.consumer = p.consumer AND n.key_position > p.key_position
        ORDER BY n.key_hash, n.consumer, n.key_position
        LIMIT 1
    )"""


def find_holds_and_pauses(
    connection: Connection, consumers: Sequence[tuple[str, Sequence[str]]]
) -> tuple[list[bool], bool]:
    """Check several consumers, each given with its sources. Idle processes repeat this, so it is one statement.

    Returns:
        For each consumer, whether it has a hold that is not behind a dead letter. Then whether any of them is paused.
    """
    dialect = dialect_of(connection)
    hold_columns = []
    parameters: list[str] = []
    for name, sources in consumers:
        hold_columns.append(f"""EXISTS (
            SELECT 1
            FROM pillarbox_inbox_hold{dialect.force_index(_DUE_INDEX)}
            WHERE consumer = ? AND is_retry IN (false, true) AND due_at IS NOT NULL
                AND source IN ({placeholders(sources)})
        )""")
        parameters += (name, *sources)

    pause_keys = [pauses.derive_key(name) for name, _ in consumers]
    sql = f"""
        SELECT
            {", ".join(hold_columns)},
            EXISTS (SELECT 1 FROM pillarbox_inbox_audit WHERE action_id IN ({placeholders(pause_keys)}))
    """
    *has_holds, is_any_paused = execute(connection, sql, *parameters, *pause_keys).one()
    return [bool(has_hold) for has_hold in has_holds], bool(is_any_paused)


def _to_event(row: Sequence[Any]) -> ParkedEvent:
    event_id, source, origin, key, headers, body, state, attempts, age, is_recorded, *retry_columns = row
    handlers, fingerprint, seconds_late, seconds_conflicting = retry_columns
    succeeded_handlers = decode_json(handlers) if handlers else ()
    seconds_early = 0.0 if seconds_late is None else max(0.0, -float(seconds_late))

    return ParkedEvent(
        event_id=event_id,
        source=source,
        origin=origin,
        key=decode_json(key),
        headers=decode_json(headers),
        body=bytes(body),
        state=state,
        attempts=attempts,
        age=float(age),
        seconds_conflicting=float(seconds_conflicting or 0),
        is_recorded=bool(is_recorded),
        is_partly_committed=is_recorded is not None and not is_recorded,  # The value is NULL without a record.
        succeeded_handlers=succeeded_handlers,
        fingerprint=fingerprint,
        seconds_early=seconds_early,
    )
