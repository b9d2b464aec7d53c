"""The server's binary log: whether it will do, and whether it still has a position."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

from pymysql import err
from sqlalchemy import Connection, exc

from pillarbox.cdc.mysql.binlog import Decoder
from pillarbox.cdc.mysql.filters import check_database_is_logged, check_write_is_logged
from pillarbox.cdc.mysql.login import by_pymysql
from pillarbox.cdc.mysql.position import Position, as_number, current, is_mariadb
from pillarbox.cdc.mysql.stream import MysqlStream
from pillarbox.cdc.source import COLUMNS, Logged, Retained
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.naming import naming_of
from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.transactions import Transactions
from pillarbox.errors import DatabaseBusyError, LogMisconfiguredError, MigrationLockedError

_WANTED: Final = {
    "log_bin": ("ON", "put log_bin and server_id into the server's options, and restart it."),
    "binlog_format": ("ROW", "SET GLOBAL binlog_format = 'ROW'; (in its options, too), and have writers reconnect."),
    "binlog_transaction_compression": ("OFF", "SET PERSIST binlog_transaction_compression = OFF;"),
    "log_bin_compress": ("OFF", "SET GLOBAL log_bin_compress = OFF;"),
}
_PAGE: Final = 10_000


class MysqlSource:
    """See :class:`..source.Source`. The server keeps nothing for a reader, so there is no slot."""

    def check(self, connection: Connection) -> None:
        """See Source.check."""
        found = _variables(connection, *_WANTED)
        needs = {f"{name} is {value}": _WANTED[name][1] for name, value in found.items() if value != _WANTED[name][0]}
        if needs:
            raise LogMisconfiguredError.from_problems(needs)
        _places(connection)
        with _rights(connection):
            check_database_is_logged(connection)

    def slot_name(self, connection: Connection) -> str:
        """None."""
        return ""

    def prepare(self, connection: Connection, slot: str, seconds: float) -> str:
        """See Source.prepare. It reads a little, which proves the right to."""
        check_write_is_logged(connection)
        end = current(connection)
        with closing(self.open(connection, slot, str(end))) as stream:
            return str(end._replace(born=stream.born))

    def remove(self, connection: Connection, slot: str) -> None:
        """Nothing."""

    def retained(self, connection: Connection, slot: str, position: str) -> Retained:
        """See Source.retained."""
        stored, end = Position.parse(position), current(connection)
        if not end.file:
            return Retained("The server writes no binary log any more.")
        sizes = {name: size for name, size, *_ in fetch(connection, "SHOW BINARY LOGS")}
        later = sum(size for name, size in sizes.items() if as_number(name, 0) >= as_number(stored.file, 0))
        behind = max(0, later - stored.offset) if stored.server == end.server else 0
        kept = _variables(connection, "binlog_expire_logs_seconds", "expire_logs_days")
        expires = float(kept.get("binlog_expire_logs_seconds", 0)) or float(kept.get("expire_logs_days", 0)) * 86_400
        failover = "" if end.gtids else "gtid_mode is not ON: file and offset mean nothing on another server."
        return Retained(_lost(connection, stored, end, sizes), behind, None, expires or None, failover)

    def open(self, connection: Connection, slot: str, position: str) -> MysqlStream:
        """See Source.open. Any number may read at once."""
        engine = connection.engine
        database = fetch(connection, "SELECT DATABASE()")[0][0]
        decoder = Decoder(database, naming_of(engine).name("outbox_event"), _places(connection))
        with _rights(connection):
            with by_pymysql(engine).connect() as own:
                end, driver = current(own), own.connection.driver_connection
                own.rollback()
                own.detach()
                own.connection.dbapi_connection = None  # type: ignore[misc]  # it is the stream's, and stays open
            places = Transactions(engine).read
            return MysqlStream(driver, end, Position.parse(position), decoder, lambda: places(_places))

    def end(self, connection: Connection) -> int:
        """See Source.end."""
        end = current(connection)
        return as_number(end.file, end.offset)

    def await_commits(self, connection: Connection, events: Sequence[Logged]) -> None:
        """See Source.await_commits. A transaction is in the log before InnoDB commits it, and from XA PREPARE on."""
        if not _await_rows(connection, [one.id for one in events]):
            raise DatabaseBusyError(
                "A transaction with events is in the log, but neither committed nor rolled back.",
                fix="End it if XA RECOVER lists it; else it waits for a semi-synchronous replica.",
            )

    def await_writers(self, connection: Connection, seconds: float) -> None:
        """See Source.await_writers. A locking read of the rows since the move to the log, page by page."""
        deadline = time.monotonic() + seconds
        after = fetch(connection, "SELECT first_id FROM outbox_log")[0][0]
        connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")  # for one statement
        highest = fetch(connection, "SELECT MAX(id) FROM outbox_event")[0][0] or 0
        while after < highest:
            page = f"SELECT id FROM outbox_event FORCE INDEX (PRIMARY) WHERE id > {after:d} ORDER BY id LIMIT {_PAGE}"
            found = _locking(connection, f"SELECT MAX(id) FROM ({page} LOCK IN SHARE MODE) p")
            if found is not None:
                after = found[0][0] or highest
            elif time.monotonic() > deadline:
                raise MigrationLockedError(
                    f"A transaction that has added events is still open after {seconds:g} s.",
                    fix="End it (information_schema.innodb_trx, XA RECOVER), and run the command again.",
                )


def _lost(connection: Connection, stored: Position, end: Position, sizes: dict[str, int]) -> str:
    if stored.gtids and end.gtids and not is_mariadb(connection):
        missing = fetch(connection, "SELECT GTID_SUBTRACT(%s, %s)", (stored.gtids, end.gtids))[0][0]
        if missing:
            return f"The server lacks transactions that were read ({missing}): a failover, a restore or a RESET."
    if stored.server != end.server:
        has_gtids = stored.gtids and end.gtids
        return "" if has_gtids else f"The position is of server {stored.server}, this is {end.server}, without GTIDs."
    if stored.file not in sizes:
        return f"{stored.file} was purged before it was read, or the log was reset; it begins with {min(sizes)}."
    return (
        f"{stored.file} ends before {stored.offset}: it was reset or cut." if sizes[stored.file] < stored.offset else ""
    )


def _await_rows(connection: Connection, ids: Sequence[int]) -> bool:
    one = "(SELECT id FROM outbox_event WHERE id = {:d} LOCK IN SHARE MODE)"  # a list of ids might be scanned for
    return all(
        _locking(connection, " UNION ALL ".join(map(one.format, part))) is not None for part in chunked(ids, 100)
    )


def _locking(connection: Connection, sql: str) -> Sequence[tuple[int, ...]] | None:
    """None when a lock was waited for in vain."""
    try:
        return fetch(connection, sql)
    except exc.DBAPIError as error:
        if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
            raise
        return None


def _places(connection: Connection) -> list[int]:
    """Where our columns are. Rows in the log may be older than the table, so only one order can be trusted."""
    names = [row[0] for row in fetch(connection, "SHOW COLUMNS FROM outbox_event")]
    *front, last = COLUMNS
    if names[: len(front)] != front or last not in names:
        raise LogMisconfiguredError(
            f"outbox_event has another layout: {', '.join(names)}.",
            fix="Move columns of your own to the end: ALTER TABLE outbox_event MODIFY name type AFTER log_key_hash;",
        )
    return [names.index(name) for name in COLUMNS]


def _variables(connection: Connection, *names: str) -> dict[str, str]:
    """Those that this server knows."""
    listed = ", ".join(f"'{name}'" for name in names)
    return {row[0]: row[1] for row in fetch(connection, f"SHOW GLOBAL VARIABLES WHERE variable_name IN ({listed})")}


@contextmanager
def _rights(connection: Connection) -> Iterator[None]:
    try:
        yield
    except (exc.DBAPIError, err.OperationalError) as error:
        if classify_error(error) is not ErrorKind.ACCESS_DENIED:
            raise
        user, _, host = fetch(connection, "SELECT CURRENT_USER()")[0][0].rpartition("@")
        grant = f"GRANT REPLICATION SLAVE, REPLICATION CLIENT ON *.* TO '{user}'@'{host}';"
        raise LogMisconfiguredError.from_problems({f"{user} may not read the binary log": grant}) from error
