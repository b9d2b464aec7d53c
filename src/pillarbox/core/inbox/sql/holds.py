"""The SQL that creates, finds, locks and schedules a consumer's holds. ``parking.py`` has the terms and the rules."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from sqlalchemy import Connection

from pillarbox.core.inbox.failures import Failure
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.raw_sql import chunked, execute

_HOLDS_PER_INSERT: Final = 100


class HoldSchedule(NamedTuple):
    """The values of a hold. It is due in ``delay`` seconds, or never if that is None.

    ``is_retry`` is None to keep the stored value, because the hold's first event has not changed.
    """

    delay: float | None = 0.0
    claim: str = ""
    missing_handler: str | None = None
    is_retry: bool | None = None

    @classmethod
    def after(cls, failure: Failure | None) -> HoldSchedule:
        if failure is None:
            return cls()
        return cls(
            delay=failure.delay,
            missing_handler=failure.missing_handler,
            is_retry=is_retry(failure.state, failure.attempts),
        )


def is_retry(state: str, attempts: int) -> bool:
    """Return whether a parked event's next run follows a failed attempt. A replay or a mere wait does not."""
    return state == "RETRY" and attempts > 0


def insert_holds(
    connection: Connection, consumer: str, holds: Mapping[int, tuple[str, HoldSchedule]], *, is_shared: bool = False
) -> None:
    """Create the missing holds, each with its source and schedule, and lock the existing ones in sorted order."""
    dialect = dialect_of(connection)
    # Updating an existing hold locks it.
    updated_column = "is_shared" if is_shared else "source"
    on_conflict_update = dialect.on_conflict_update(connection, "key_hash, consumer", [updated_column])

    if dialect is POSTGRES:
        records = []
        for key_hash in sorted(holds):
            source, schedule = holds[key_hash]
            records.append({"key_hash": key_hash, "source": source, **schedule._asdict()})

        sql = f"""
            INSERT INTO pillarbox_inbox_hold (
                key_hash, consumer, source, claim, missing_handler, is_retry,
                due_at, crashes, since, scheduled_at, is_shared
            )
            SELECT
                key_hash, CAST(? AS varchar), source, claim, missing_handler, is_retry IS TRUE,
                {dialect.now_plus("delay")}, 0, {dialect.now}, {dialect.now}, {is_shared}
            FROM json_to_recordset(CAST(CAST(? AS text) AS json))
                AS v(key_hash bigint, source text, claim text, missing_handler text, is_retry bool, delay float8)
            {on_conflict_update}
        """
        execute(connection, sql, consumer, to_json(records))
        return

    for hashes in chunked(sorted(holds), _HOLDS_PER_INSERT):
        rows = []
        parameters = list[object]()
        for key_hash in hashes:
            source, schedule = holds[key_hash]
            due_at = _due_sql(connection, schedule.delay)
            rows.append(f"({key_hash:d}, ?, ?, ?, ?, ?, {due_at}, 0, {dialect.now}, {dialect.now}, {is_shared})")
            parameters += (consumer, source, schedule.claim, schedule.missing_handler, bool(schedule.is_retry))

        sql = f"""
            INSERT INTO pillarbox_inbox_hold (
                key_hash, consumer, source, claim, missing_handler, is_retry,
                due_at, crashes, since, scheduled_at, is_shared
            )
            VALUES {", ".join(rows)}
            {on_conflict_update}
        """
        execute(connection, sql, *parameters)


def to_json(records: Sequence[object]) -> str:
    """Encode rows as one parameter. psycopg would spend more time on placeholders than on everything else."""
    return msgspec.json.encode(records).decode()


class InboxHold(NamedTuple):
    """A stored hold. ``due_in`` is negative if the hold is overdue, and None behind a dead letter."""

    key_hash: int
    claim: str
    crashes: int
    missing_handler: str | None
    due_in: float | None
    scheduled_at: object = None


def find_holds(
    connection: Connection, consumer: str, hashes: Collection[int], *, only_shared: bool = False
) -> set[int]:
    """Return the hashes that have a hold, or one in `match_shared`. This neither takes nor waits for a lock."""
    if not hashes:
        return set()

    dialect = dialect_of(connection)
    if_shared = f"AND {match_shared(connection)}" if only_shared else ""
    sql = f"""
        SELECT key_hash
        FROM pillarbox_inbox_hold{dialect.force_index()}
        WHERE {dialect.id_in(hashes, "key_hash")} AND consumer = ? {if_shared}
        LIMIT {len(hashes)}
    """
    return set(execute(connection, sql, consumer).scalars())


def lock_holds(
    connection: Connection, consumer: str, hashes: Collection[int], *, skip_locked: bool = False
) -> dict[int, InboxHold]:
    """Lock the holds that exist, in the order of their hashes, and return them by hash."""
    if not hashes:
        return {}

    dialect = dialect_of(connection)
    sql = f"""
        SELECT key_hash, claim, crashes, missing_handler, {dialect.seconds_since("due_at")}, scheduled_at
        FROM pillarbox_inbox_hold{dialect.force_index()}
        WHERE {dialect.id_in(hashes, "key_hash")} AND consumer = ?
        ORDER BY key_hash
        LIMIT {len(hashes)}
        {dialect.for_update(skip_locked=skip_locked)}
    """

    holds = {}
    for key_hash, claim, crashes, missing_handler, overdue, scheduled_at in execute(connection, sql, consumer):
        due_in = None if overdue is None else -float(overdue)
        # The arguments are positional, because this runs for each parked event.
        holds[key_hash] = InboxHold(key_hash, claim, crashes, missing_handler, due_in, scheduled_at)
    return holds


def find_locked_holds(connection: Connection, consumer: str, hashes: set[int]) -> set[int]:
    """Lock the holds that are free, and return those that other transactions have locked. Needs ``SKIP LOCKED``."""
    existing = find_holds(connection, consumer, hashes)
    return existing - lock_holds(connection, consumer, existing, skip_locked=True).keys()


def schedule_holds(
    connection: Connection, consumer: str, hashes: Collection[int], schedule: HoldSchedule, *, crashes: str = "0"
) -> None:
    """Update locked holds. ``crashes`` is a SQL expression."""
    if not hashes:
        return

    dialect = dialect_of(connection)
    retry_sql = "is_retry" if schedule.is_retry is None else str(schedule.is_retry)
    sql = f"""
        UPDATE pillarbox_inbox_hold{dialect.force_index()}
        SET due_at = {_due_sql(connection, schedule.delay)}, claim = ?, missing_handler = ?, crashes = {crashes},
            scheduled_at = {dialect.now}, is_retry = {retry_sql}
        WHERE {dialect.id_in(hashes, "key_hash")} AND consumer = ?
    """
    execute(connection, sql, schedule.claim, schedule.missing_handler, consumer)


def check_writable(connection: Connection) -> None:
    """Run a write that changes nothing, but fails on a read-only server."""
    execute(connection, "UPDATE pillarbox_inbox_hold SET crashes = 0 WHERE 1 = 0")


def match_shared(connection: Connection) -> str:
    """Return a condition for the shared holds whose events are running or wait only for a worker."""
    return f"is_shared AND NOT is_retry AND (claim <> '' OR due_at <= {dialect_of(connection).now})"


def _due_sql(connection: Connection, delay: float | None) -> str:
    return "NULL" if delay is None else dialect_of(connection).now_plus(f"{delay:.3f}")
