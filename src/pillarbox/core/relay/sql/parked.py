"""Queries on ``pillarbox_parked``, the deliveries that cannot be published now, and on ``pillarbox_hold``.

Parked rows that become due move to ``pillarbox_ready`` to be published.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection, text

from pillarbox.core.relay.sql.statements import HOLDS, PARKED, Statements, sql_list
from pillarbox.core.relay.store import EVERY_KEY, Hold, OrderingKey
from pillarbox.db import clock
from pillarbox.db.dialects import SQLITE, Dialect, dialect_of
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.sql.event_rows import detect_lock_clause

SCAN_PAGE_SIZE: Final = 100
"""The number of rows per partition that `LostHoldScanner` reads in one scan, however many rows are parked."""

_DUE_STATES: Final = ("RETRY", "SCHEDULED")
_HOLDS_PER_STATEMENT: Final = 100
_KEYS_PER_STATEMENT: Final = 250


# Holds


def load_holds(connection: Connection, partition_nos: Sequence[int], *, drain_only: bool = False) -> list[Hold]:
    """Load the holds of these partitions. With ``drain_only``, load only those in mode "drain" (cause resolved).

    If the clock was set back to before a hold began, the hold is due now, because its stored due time is too late.
    """
    if not partition_nos:
        return []

    dialect = dialect_of(connection)
    hint = ""
    mode_filter = ""
    if drain_only:
        hint = dialect.force_index("pillarbox_hold_mode")
        mode_filter = " AND mode = 'drain'"

    sql = (
        "SELECT partition_no, key_hash, destination_hash, mode, head_id,"
        f" CASE WHEN due_at IS NULL THEN NULL WHEN {clock.is_in_future(connection, 'since')} THEN 0"
        f" ELSE -{dialect.seconds_since('due_at')} END, destination, reason, cause"
        f" FROM pillarbox_hold{hint} WHERE partition_no IN ({sql_list(partition_nos)}){mode_filter}"
        " ORDER BY partition_no, key_hash, destination_hash"
    )

    holds = []
    for *key, mode, head_id, seconds_until_due, destination, reason, cause in connection.execute(text(sql)):
        due_in = None if seconds_until_due is None else max(0.0, float(seconds_until_due))
        hold = Hold(
            ordering_key=OrderingKey(*key),
            mode=mode,
            head_id=head_id,
            due_in=due_in,
            destination=destination,
            reason=reason,
            cause=cause,
        )
        holds.append(hold)

    return holds


def remove_empty_holds(
    connection: Connection, statements: Statements, ordering_keys: Sequence[OrderingKey]
) -> list[OrderingKey]:
    """Delete the given holds unless they still have HELD or RETRY rows. Return the holds that remain."""
    kept: list[OrderingKey] = []
    for chunk in chunked(ordering_keys, _HOLDS_PER_STATEMENT):
        selects = [
            f"SELECT {index} FROM (SELECT 1 AS dummy) x{index} WHERE EXISTS ({_held_rows_sql(statements.dialect, key)})"
            for index, key in enumerate(chunk)
        ]
        in_use = {int(index) for (index,) in fetch(connection, " UNION ALL ".join(selects))}

        empty: list[tuple[int, ...]] = []
        for index, key in enumerate(chunk):
            if index in in_use:
                kept.append(key)
            else:
                empty.append(tuple(key))
        statements.delete_rows(connection, HOLDS, empty)

    return kept


def _held_rows_sql(dialect: Dialect, ordering_key: OrderingKey) -> str:
    """Return a query for the rows that a hold blocks.

    For a hold on a whole destination, the query excludes the rows of keys that have their own hold.
    """
    partition_no, key_hash, destination_hash = ordering_key
    hint = dialect.force_index()
    condition = (
        f"p.partition_no = {partition_no:d} AND p.destination_hash = {destination_hash:d}"
        " AND p.state IN ('HELD', 'RETRY')"
    )
    if key_hash != EVERY_KEY:
        return f"SELECT 1 FROM pillarbox_parked p{hint} WHERE {condition} AND p.key_hash = {key_hash:d}"

    return (
        f"SELECT 1 FROM pillarbox_parked p{hint} LEFT JOIN pillarbox_hold h{hint} ON h.partition_no = p.partition_no"
        f" AND h.key_hash = p.key_hash AND h.destination_hash = p.destination_hash WHERE {condition}"
        " AND h.key_hash IS NULL"
    )


def _join_holds(dialect: Dialect) -> str:
    """Return joins from parked rows ``p`` to the hold on their key (``h``) and on their destination (``d``)."""
    # With a plain constant, PostgreSQL may search all holds for it, instead of looking up the primary key.
    every_key = f"p.key_hash * 0 + {EVERY_KEY}"
    return "".join(
        f" LEFT JOIN pillarbox_hold {alias}{dialect.force_index()} ON {alias}.partition_no = p.partition_no"
        f" AND {alias}.key_hash = {key_hash} AND {alias}.destination_hash = p.destination_hash"
        for alias, key_hash in (("h", "p.key_hash"), ("d", every_key))
    )


# Due retries and scheduled events


def any_due_sql(dialect: Dialect, partition_nos: Sequence[int]) -> str:
    """Return a condition that is true if these partitions have a due row that no hold blocks."""
    return " OR ".join(
        f"EXISTS (SELECT 1 FROM {_due_rows_sql(dialect, state, partition_nos)})" for state in _DUE_STATES
    )


def any_due(connection: Connection, partition_nos: Sequence[int]) -> bool:
    """Return True if `move_due` would move a row. This takes no locks."""
    condition = any_due_sql(dialect_of(connection), partition_nos)
    return bool(connection.scalar(text(f"SELECT CASE WHEN {condition} THEN 1 ELSE 0 END")))


def move_due(
    connection: Connection, statements: Statements, partition_nos: Sequence[int], limit: int
) -> dict[int, int]:
    """Move up to ``limit`` due retries, and as many scheduled rows, to ``pillarbox_ready``.

    Each state has its own limit, because scheduled events would otherwise wait for the end of a large replay.

    A relay reads only the row IDs above a partition's ``low_watermark``, so this function lowers the watermark to
    include the moved rows. The caller must have locked the leases of the partitions. Return the lowest moved row ID of
    each partition.
    """
    if not partition_nos:
        return {}

    dialect = statements.dialect
    columns = (*PARKED.columns, "attempts", "isolated_attempts")
    rows: list[tuple[int, ...]] = []
    for state in _DUE_STATES:
        select = (
            f"SELECT{dialect.straight_join} {', '.join(f'p.{name}' for name in columns)}"
            f" FROM {_due_rows_sql(dialect, state, partition_nos)} ORDER BY p.state, p.due_at, p.partition_no, p.id"
            f" LIMIT {limit:d}"
        )
        due_rows = [tuple(row) for row in connection.execute(text(select))]
        rows += _lock_due(connection, state, due_rows)

    if not rows:
        return {}

    rows.sort()
    insert = (
        f"INSERT INTO pillarbox_ready ({', '.join(columns)}) VALUES ({', '.join(f':{name}' for name in columns)})"
        f"{dialect.on_conflict_ignore('key_hash')}"
    )
    connection.execute(text(insert), [dict(zip(columns, row, strict=True)) for row in rows])
    statements.delete_rows(connection, PARKED, [row[: len(PARKED.columns)] for row in rows])

    lowest_ids: dict[int, int] = {}
    for partition_no, _, row_id, *_ in rows:
        lowest_ids[partition_no] = min(row_id, lowest_ids.get(partition_no, row_id))

    lower_watermark = text(
        "UPDATE pillarbox_partition SET low_watermark = :watermark"
        " WHERE partition_no = :partition_no AND low_watermark > :watermark"
    )
    for partition_no, row_id in sorted(lowest_ids.items()):
        connection.execute(lower_watermark, {"watermark": row_id - 1, "partition_no": partition_no})

    return lowest_ids


def _lock_due(connection: Connection, state: str, rows: Sequence[tuple[int, ...]]) -> list[tuple[int, ...]]:
    """Lock and return the rows that still have this state. Each row starts with its primary key.

    An application that cancels an event locks its row until the application commits. Waiting for that lock would stop
    the relay, so a locked scheduled row is left for a later call. Rows are locked by primary key, because on MySQL a
    locking scan of the due retries would also wait for the first scheduled row.
    """
    skips_locked = bool(rows) and state == "SCHEDULED"
    lock = detect_lock_clause(connection) if skips_locked else dialect_of(connection).for_update()

    key_length = len(PARKED.columns)
    locked: set[tuple[int, ...]] = set()
    for keys in chunked(sorted(row[:key_length] for row in rows), _KEYS_PER_STATEMENT):
        sql = dialect_of(connection).select_by_keys(
            PARKED, ", ".join(PARKED.columns), keys, where=f"state = '{state}'", lock=lock
        )
        locked.update(map(tuple, fetch(connection, sql)))

    return [row for row in rows if row[:key_length] in locked]


def _due_rows_sql(dialect: Dialect, state: str, partition_nos: Sequence[int]) -> str:
    """Return the SQL after FROM for due rows ``p`` without a hold. The index scan stops at the current time."""
    # The plus sign keeps SQLite from reading a whole partition through the primary key.
    partition_no = "+p.partition_no" if dialect is SQLITE else "p.partition_no"
    return (
        f"pillarbox_parked p{dialect.force_index('pillarbox_parked_due')}{_join_holds(dialect)}"
        f" WHERE p.state = '{state}' AND p.due_at <= {dialect.as_index_bound(dialect.now)}"
        f" AND {partition_no} IN ({sql_list(partition_nos)}) AND h.key_hash IS NULL AND d.key_hash IS NULL"
    )


def has_retries_from_the_future(connection: Connection) -> bool:
    """Return True if the clock was set back after the retry with the latest due time had failed. This reads one row."""
    sql = (
        f"SELECT CASE WHEN due_at > {clock.now(connection)} AND {clock.is_in_future(connection, 'error_at')}"
        f" THEN 1 ELSE 0 END FROM pillarbox_parked{dialect_of(connection).force_index('pillarbox_parked_due')}"
        " WHERE state = 'RETRY' AND due_at IS NOT NULL ORDER BY state DESC, due_at DESC LIMIT 1"
    )
    return bool(connection.scalar(text(sql)))


def reset_retries_from_the_future(connection: Connection, partition_nos: Sequence[int]) -> None:
    """Make the retries due that would otherwise wait until the clock has caught up."""
    now = clock.now(connection)
    sql = (
        f"UPDATE pillarbox_parked SET due_at = {now} WHERE state = 'RETRY' AND due_at > {now}"
        f" AND {clock.is_in_future(connection, 'error_at')} AND partition_no IN ({sql_list(partition_nos)})"
    )
    connection.execute(text(sql))


# Held rows whose hold was deleted by hand


class LostHoldScanner:
    """Finds HELD rows that have no hold, and so would never be published.

    Each scan reads the next page of every partition. If a page ends in the middle of a key's rows, the rest of them are
    skipped, because the following page starts at the next key hash.
    """

    def __init__(self) -> None:
        self._last_key_hashes: dict[int, int] = {}  # Where the previous page of each partition ended.

    def scan(self, connection: Connection, partition_nos: Sequence[int]) -> list[tuple[int, int]]:
        """Return the partition and key hash of each HELD row without a hold. This is one query and takes no locks."""
        if not partition_nos:
            return []

        rows = fetch(connection, self._next_pages_sql(dialect_of(connection), partition_nos))
        key_hashes: dict[int, list[int]] = defaultdict(list)
        for partition_no, key_hash, _is_lost in rows:
            key_hashes[partition_no].append(key_hash)

        for partition_no in partition_nos:
            if len(key_hashes[partition_no]) < SCAN_PAGE_SIZE:
                self._last_key_hashes.pop(partition_no, None)  # Start from the beginning next time.
            else:
                self._last_key_hashes[partition_no] = max(key_hashes[partition_no])

        return sorted({(partition_no, key_hash) for partition_no, key_hash, is_lost in rows if is_lost})

    def _next_pages_sql(self, dialect: Dialect, partition_nos: Sequence[int]) -> str:
        pages = []
        for partition_no in partition_nos:
            last_key_hash = self._last_key_hashes.get(partition_no)
            after_last = "" if last_key_hash is None else f" AND key_hash > {last_key_hash:d}"
            pages.append(
                "SELECT * FROM (SELECT partition_no, key_hash, destination_hash, state"
                f" FROM pillarbox_parked{dialect.force_index()} WHERE partition_no = {partition_no:d}{after_last}"
                f" ORDER BY partition_no, key_hash, id, destination_no LIMIT {SCAN_PAGE_SIZE}) s{partition_no}"
            )

        return (
            "SELECT p.partition_no, p.key_hash,"
            " CASE WHEN p.state = 'HELD' AND h.key_hash IS NULL AND d.key_hash IS NULL THEN 1 ELSE 0 END"
            f" FROM ({' UNION ALL '.join(pages)}) p{_join_holds(dialect)}"
        )


def release_unheld_rows(connection: Connection, keys: Sequence[tuple[int, int]]) -> int:
    """Make HELD rows that have no hold due now, and return their number. ``keys`` come from `LostHoldScanner.scan`."""
    released = 0
    for partition_no, key_hash in keys:
        sql = (
            f"UPDATE pillarbox_parked SET state = 'RETRY', due_at = {dialect_of(connection).now}"
            f" WHERE partition_no = {partition_no:d} AND key_hash = {key_hash:d} AND state = 'HELD'"
            " AND NOT EXISTS (SELECT 1 FROM pillarbox_hold h WHERE h.partition_no = pillarbox_parked.partition_no"
            " AND h.destination_hash = pillarbox_parked.destination_hash"
            f" AND h.key_hash IN (pillarbox_parked.key_hash, {EVERY_KEY}))"
        )
        released += connection.execute(text(sql)).rowcount

    return released
