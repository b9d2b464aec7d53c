"""A consumer's marks: like those of :mod:`.inbox`, but another copy of the event is not waited for.

That copy may be in a process that is frozen, or on a host that vanished, and its transaction stays open until the
server ends it. Nothing of this costs a round trip: the limits are part of the statement that inserts the mark, which
takes as long as a plain INSERT, and on MySQL 8 a tenth of a millisecond more.

PostgreSQL: a second, and the handler's statements have the session's own limit again. The transaction may be silent for
``silent_for`` seconds. MySQL 8, MariaDB: not at all, or a second. MySQL 5.7, and batches on both: as long as
``innodb_lock_wait_timeout`` says, 50 s by default.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sqlalchemy import Connection

from pillarbox.db.raw_sql import chunked, fetch, with_paramstyle
from pillarbox.inbox.sql import inbox

# Each setting holds until the transaction ends, and gives way to what the session has already. Nobody else says
# 1001 ms, so the statement can tell afterwards that this limit is its own, and take it back. Where no mark was new it
# may stay: no handler follows.
_SET: Final = "set_config('{0}', CASE current_setting('{0}') WHEN '{1}' THEN {2} ELSE current_setting('{0}') END, true)"
_LIMITS: Final = (
    _SET.format("lock_timeout", "0", "'1001ms'")
    + " || "
    + _SET.format("idle_in_transaction_session_timeout", "0", "CAST(? AS text)")
)
_BACK: Final = _SET.format("lock_timeout", "1001ms", "'0'")
_POSTGRESQL: Final = (
    "INSERT INTO inbox_event (applied_at, consumer, event_id) VALUES"
    f" (CASE WHEN {_LIMITS} <> '' THEN clock_timestamp() END, ?, ?)"
    f" ON CONFLICT (consumer, event_id) DO NOTHING RETURNING {_BACK}"
)
_POSTGRESQL_MANY: Final = (
    "WITH made AS (INSERT INTO inbox_event (consumer, event_id, applied_at)"
    " SELECT CAST(? AS varchar), one, clock_timestamp() FROM unnest(CAST(? AS varchar[])) AS one"
    f" WHERE (SELECT {_LIMITS} <> '')"
    " ON CONFLICT (consumer, event_id) DO NOTHING RETURNING event_id)"
    f" SELECT ARRAY(SELECT event_id FROM made), {_BACK}"
)
_MARIADB: Final = (
    "/*M!100102 SET STATEMENT innodb_lock_wait_timeout = 1 FOR */"
    " INSERT INTO inbox_event (consumer, event_id, applied_at) VALUES (?, ?, UTC_TIMESTAMP(6))"
)
# Read from 8.0.1 on. At READ COMMITTED a key that is not there locks nothing.
_MYSQL: Final = (
    "INSERT INTO inbox_event (consumer, event_id, applied_at) SELECT ?, ?, /*!80001 COALESCE("
    "(SELECT applied_at FROM inbox_event WHERE consumer = ? AND event_id = ? FOR UPDATE NOWAIT), */"
    " UTC_TIMESTAMP(6) /*!80001 ) */"
)


def mark_at_once(connection: Connection, consumer: str, event_ids: Sequence[str], silent_for: float) -> set[str]:
    """See :func:`.inbox.mark_many`; an error of the class BUSY when another transaction holds one of the marks."""
    name, style = connection.dialect.name, connection.dialect.paramstyle
    postgresql, limit = name == "postgresql", f"{silent_for:.0f}s"
    inbox.check(consumer, event_ids)
    if len(event_ids) > 1:
        if not postgresql:
            return inbox.mark_many(connection, consumer, event_ids)
        many = with_paramstyle(_POSTGRESQL_MANY, style)
        parts = chunked(sorted(set(event_ids)), inbox.ROWS)
        return {one for part in parts for one in fetch(connection, many, (consumer, part, limit))[0][0]}
    key = (consumer, event_ids[0])
    if postgresql:
        new = bool(fetch(connection, with_paramstyle(_POSTGRESQL, style), (limit, *key)))
    elif name == "sqlite":
        new = inbox.mark(connection, *key)
    elif getattr(connection.dialect, "is_mariadb", False):
        new = inbox.unless_taken(connection, with_paramstyle(_MARIADB, style), key)
    else:
        new = inbox.unless_taken(connection, with_paramstyle(_MYSQL, style), (*key, *key))
    return set(event_ids) if new else set()
