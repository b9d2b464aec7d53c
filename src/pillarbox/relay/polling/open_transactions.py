"""Which transactions are open now and may have drawn ids for events that nobody else can see yet.

Only by name: a caller remembers the names and waits until none of them is there any more. One transaction may have
several names, and a name may stand for more than one, but a transaction never loses all of its names while it is open.

A prepared transaction outlives its server, and has other names after a restart or on the server that takes over. So the
names from before stay until all that was open at the first look afterwards has ended.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Hashable
from typing import Final

from sqlalchemy import Connection, exc

from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.raw_sql import fetch
from pillarbox.relay.polling.connection import Database

# INSERT locks the table before it draws an id, and the lock lasts as long as the transaction, also a prepared one.
# Transactions that never touched the table are not there. PREPARE changes the virtual name, but not the xid.
_POSTGRES: Final = (
    "SELECT virtualtransaction, transactionid::text, locktype, pg_postmaster_start_time()::text"
    " FROM pg_locks WHERE granted AND"
    " ((locktype = 'transactionid' AND mode = 'ExclusiveLock') OR (locktype = 'relation'"
    " AND mode = 'RowExclusiveLock' AND relation = 'outbox_event'::regclass AND pid IS DISTINCT FROM pg_backend_pid()"
    " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())))"
)
# InnoDB does not tell which tables a transaction changed: what changed anything, or runs or waits right now, counts.
# The second in which it began is what stays when it gets an id, and when XA PREPARE takes its thread away.
_MYSQL: Final = (
    "SELECT /* {mark} */ CONCAT(trx_started, ''), trx_mysql_thread_id, CONNECTION_ID(), LEFT(trx_query, 60)"
    " FROM information_schema.innodb_trx"
    " WHERE trx_rows_modified > 0 OR trx_query IS NOT NULL OR trx_state = 'LOCK WAIT'"
)
# The server makes the list anew only when nobody has read it for 0.1 s; who reads it more often gets the same for ever.
REST: Final = 0.12


class OpenTransactions:
    """Looks for one relay. An answer is at most REST seconds old."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._looked_at = -REST
        self._last: frozenset[str] | None = None
        self._names = _Names()

    def look(self, database: Database, dialect: str) -> frozenset[str] | None:
        """The names; None: not known, since the user may not look (MySQL, MariaDB: PROCESS), or just now."""
        match dialect:
            case "postgresql":
                return self._names.after(*database.read(_of_postgres))
            case "sqlite":
                return frozenset()  # one writer at a time: whoever drew an id has committed, or holds the lock alone
            case _:
                return self._of_mysql(database)

    def _of_mysql(self, database: Database) -> frozenset[str] | None:
        if self._monotonic() - self._looked_at >= REST:  # asking more often would keep the list old
            self._last = self._fresh_list(database)
            self._looked_at = self._monotonic()
        return self._last

    def _fresh_list(self, database: Database) -> frozenset[str] | None:
        """None also when somebody else has read the list a moment ago, so that it was not made anew for us.

        It is not waited for: the relay has other work, and asks again.
        """
        mark = secrets.token_hex(8)
        session, rows = database.write(lambda connection: _list(connection, mark))
        own = next((own for _, thread, own, query in rows if thread == own and mark in query), None)
        if own is None:
            return None
        names = frozenset(name for name, thread, _, _ in rows if thread != own)
        return self._names.after((session, own), names)


class _Names:
    """Names that hold for one life of a server, made to last."""

    def __init__(self) -> None:
        self._life: Hashable = None
        self._names: frozenset[str] = frozenset()
        self._before: frozenset[str] = frozenset()
        self._survivors: frozenset[str] = frozenset()

    def after(self, life: Hashable, names: frozenset[str]) -> frozenset[str]:
        """What is open now. ``life``: equal only while it is certainly the same server without a restart."""
        if life != self._life:
            self._before, self._survivors = self._before | self._names, names
        self._life, self._names = life, names
        self._survivors &= names
        if not self._survivors:
            self._before = frozenset()
        return names | self._before


def _of_postgres(connection: Connection) -> tuple[Hashable, frozenset[str]]:
    rows = fetch(connection, _POSTGRES)
    writing = {virtual for virtual, _, kind, _ in rows if kind == "relation"}
    names = writing | {f"xid {xid}" for virtual, xid, _, _ in rows if xid and virtual in writing}
    return rows[0][3] if rows else None, frozenset(names)


def _list(connection: Connection, mark: str) -> tuple[Hashable, list[tuple[str, int, int, str]]]:
    """Empty when this user may not look. The first is the session: after a restart it is another one."""
    # Only a transaction is in the list, and reading a row makes ours one: so it can find itself.
    fetch(connection, "SELECT singleton FROM outbox_meta WHERE singleton = 1")
    session = connection.connection.driver_connection
    try:
        rows = fetch(connection, _MYSQL.format(mark=mark))
    except exc.DBAPIError as error:
        if classify_error(error) is ErrorKind.ACCESS_DENIED:
            return session, []
        raise
    return session, [(str(name), thread, own, query or "") for name, thread, own, query in rows]
