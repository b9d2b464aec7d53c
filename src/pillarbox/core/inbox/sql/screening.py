"""The SQL that records finished events and screens the next ones, for handlers without a transaction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.inbox.sql.records import insert_records
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.raw_sql import array_literal, encode_json, execute, one_line, placeholders

HAS_CONSUMER: Final = "(consumer = ?) IS TRUE"
"""The condition for a list of parked events' IDs. No index can serve it, so the search must use the IDs.

With a plan from when few events were parked, PostgreSQL would otherwise read the whole primary key.
"""

MAX_SCREENED_EVENTS: Final = 300
"""With three parameters for each event, this stays below the 999 parameters of older SQLite versions."""


class ScreeningResult(IntEnum):
    """What the database knows about an event. If several apply, the lowest counts.

    An event with an unfinished record is parked like a held one. It becomes a dead letter when it is claimed.
    """

    RECORDED = 0
    PARKED_OR_ERASED = 1
    HELD = 2
    NEW = 3


_RESULT_OF_RECORD: Final = (
    f"CASE WHEN applied_at IS NULL THEN {ScreeningResult.HELD:d} ELSE {ScreeningResult.RECORDED:d} END"
)


def record_and_screen(
    connection: Connection, consumer: str, succeeded: Sequence[str], hashes: Mapping[str, int], lock_wait: int
) -> dict[str, ScreeningResult]:
    """Insert the inbox records of the IDs in ``succeeded``, and screen other events.

    One statement reads all tables, so it cannot miss an event that another process moves from parked to recorded.
    On PostgreSQL, that statement also inserts the records, and needs no transaction.

    Args:
        hashes: The hash of each event's possible hold, by event ID.
        lock_wait: The seconds that PostgreSQL waits for a locked record. Other databases use the session's limit.
    """
    if dialect_of(connection) is POSTGRES:
        return _run_on_postgres(connection, consumer, succeeded, hashes, lock_wait)

    insert_records(connection, consumer, succeeded)
    return _screen(connection, consumer, hashes) if hashes else {}


def _screen(connection: Connection, consumer: str, hashes: Mapping[str, int]) -> dict[str, ScreeningResult]:
    dialect = dialect_of(connection)
    id_list = placeholders(hashes)
    sql = f"""
        SELECT {_RESULT_OF_RECORD}, event_id, 0
        FROM pillarbox_inbox_event{dialect.force_index()}
        WHERE consumer = ? AND event_id IN ({id_list})
        UNION ALL
        SELECT {ScreeningResult.PARKED_OR_ERASED:d}, event_id, 0
        FROM pillarbox_inbox_parked
        WHERE {HAS_CONSUMER} AND event_id IN ({id_list})
        UNION ALL
        SELECT {ScreeningResult.PARKED_OR_ERASED:d}, event_id, 0
        FROM pillarbox_inbox_erasure
        WHERE event_id IN ({id_list})
        UNION ALL
        SELECT {ScreeningResult.HELD:d}, NULL, key_hash
        FROM pillarbox_inbox_hold{dialect.force_index()}
        WHERE {dialect.id_in(hashes.values(), "key_hash")} AND consumer = ?
        LIMIT {4 * len(hashes)}
    """
    rows = execute(connection, sql, consumer, *hashes, consumer, *hashes, *hashes, consumer).all()

    held_hashes = {key_hash for _, event_id, key_hash in rows if event_id is None}
    results = {}
    for event_id, key_hash in hashes.items():
        results[event_id] = ScreeningResult.HELD if key_hash in held_hashes else ScreeningResult.NEW

    for result, event_id, _ in rows:
        if event_id is not None:
            results[event_id] = min(results[event_id], ScreeningResult(result))

    return results


def _run_on_postgres(
    connection: Connection, consumer: str, succeeded: Sequence[str], hashes: Mapping[str, int], lock_wait: int
) -> dict[str, ScreeningResult]:
    # Even without rows, the INSERT fails on a read-only server. No handler then starts that could not be recorded.
    records = (consumer, encode_json(sorted(succeeded)))
    if not hashes:
        execute(connection, _postgres_record_sql(lock_wait), *records)
        return {}

    sql = _postgres_record_and_screen_sql(lock_wait)
    event_ids = encode_json(list(hashes))
    key_hashes = array_literal(hashes.values())
    rows = execute(connection, sql, *records, consumer, consumer, consumer, event_ids, key_hashes)

    results = dict.fromkeys(hashes, ScreeningResult.NEW)
    for event_id, result in rows:
        results[event_id] = ScreeningResult(result)
    return results


@lru_cache
def _postgres_record_sql(lock_wait: int) -> str:
    return one_line(f"""
        INSERT INTO pillarbox_inbox_event (consumer, event_id, applied_at)
        SELECT CAST(? AS varchar), id, clock_timestamp()
        FROM json_array_elements_text(CAST(CAST(? AS text) AS json)) AS id
        WHERE (SELECT set_config('lock_timeout', '{lock_wait:d}s', true) <> '')
        ON CONFLICT (consumer, event_id) DO NOTHING
    """)


@lru_cache
def _postgres_record_and_screen_sql(lock_wait: int) -> str:
    return one_line(f"""
        WITH recorded AS ({_postgres_record_sql(lock_wait)})
        SELECT id, result
        FROM (
            SELECT id, COALESCE(
                (
                    SELECT {_RESULT_OF_RECORD}
                    FROM pillarbox_inbox_event
                    WHERE consumer = ? AND event_id = v.id
                ), (
                    SELECT {ScreeningResult.PARKED_OR_ERASED:d}
                    FROM pillarbox_inbox_parked
                    WHERE consumer = ? AND event_id = v.id
                ), (
                    SELECT {ScreeningResult.PARKED_OR_ERASED:d}
                    FROM pillarbox_inbox_erasure
                    WHERE event_id = v.id
                ), (
                    SELECT {ScreeningResult.HELD:d}
                    FROM pillarbox_inbox_hold
                    WHERE consumer = ? AND key_hash = v.hash
                )
            ) AS result
            FROM ROWS FROM (
                json_array_elements_text(CAST(CAST(? AS text) AS json)),
                unnest(CAST(CAST(? AS text) AS bigint[]))
            ) AS v(id, hash)
            OFFSET 0
        ) AS screened
        WHERE result IS NOT NULL
    """)
