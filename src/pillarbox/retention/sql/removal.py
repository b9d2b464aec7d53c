"""The deletes, by whole primary keys, in the order event, receipt."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.raw import fetch, in_parts
from pillarbox.retention.sql.dialect import IDS_PER_STATEMENT, PruneDialect
from pillarbox.retention.sql.lookups import Key, LookUp, alone

_EVENT: Final = LookUp("id", "outbox_event", ("id",))
_RECEIPT: Final = LookUp("id", "outbox_receipt", ("id", "destination_no"))
_REPLAYS_OF: Final = LookUp("seq", "outbox_replay", ("id",), "outbox_replay_event")
_ATTEMPTS: Final = LookUp("id", "outbox_attempt", ("id",))
_REPLAY: Final = LookUp("seq", "outbox_replay", ("seq",))


def remove_events(connection: Connection, dialect: PruneDialect, ids: Sequence[int]) -> int:
    """Delete these events and the records of their replays and attempts; returns how many events there were."""
    replays: list[int] = []
    for part in in_parts(ids, IDS_PER_STATEMENT):
        replays += [row[0] for row in fetch(connection, _REPLAYS_OF.sql(dialect, alone(part)))]
    _remove(connection, dialect, _REPLAY, alone(sorted(replays)))
    if ids:  # nearly always an empty range
        tried = fetch(
            connection, f"SELECT id FROM outbox_attempt WHERE id BETWEEN {min(ids):d} AND {max(ids):d} LIMIT 1"
        )
        _remove(connection, dialect, _ATTEMPTS, alone(ids if tried else []))
    return _remove(connection, dialect, _EVENT, alone(ids))


@contextmanager
def small_row_image(connection: Connection, dialect: PruneDialect, *, wanted: bool) -> Iterator[None]:
    """On MySQL and MariaDB, let the binary log have only the primary keys of what is deleted within.

    Takes the right to set it (MySQL: SESSION_VARIABLES_ADMIN or SYSTEM_VARIABLES_ADMIN), else AccessDeniedError (PB-008).
    """
    if not wanted or dialect.dialect != "mysql":
        yield
        return
    connection.exec_driver_sql("SET SESSION binlog_row_image = 'MINIMAL'")
    try:
        yield
    finally:  # the connection may be pooled, and serve others after this
        connection.exec_driver_sql("SET SESSION binlog_row_image = DEFAULT")


def remove_receipts(connection: Connection, dialect: PruneDialect, counts: Mapping[int, int]) -> int:
    """Delete the receipts for destinations 0 to count - 1 of each id; returns how many there were."""
    keys = [(number, destination_no) for number in sorted(counts) for destination_no in range(counts[number])]
    return _remove(connection, dialect, _RECEIPT, keys)


def _remove(connection: Connection, dialect: PruneDialect, where: LookUp, keys: Sequence[Key]) -> int:
    return sum(
        connection.exec_driver_sql(where.delete(dialect, part)).rowcount for part in in_parts(keys, IDS_PER_STATEMENT)
    )
