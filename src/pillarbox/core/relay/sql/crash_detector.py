"""Detecting crashed relays within seconds, so that their partitions do not wait for the leases to expire.

Each relay holds a *session lock* (an advisory lock with a random number) on a dedicated connection, and stores the
number in its row of ``pillarbox_relay``. When a process dies, the operating system closes its connections, and the
database releases the lock. Another relay notices that, and *revokes* the dead relay's leases: it makes them expire now.

Revoking a lease too early can cause duplicates, but cannot lose or reorder events, because the new owner gets a new
fencing token as in any other takeover. These rules keep a running relay from losing its leases:

* A relay that has lost its lock reconnects at once, and renews its registration at every check until it has the lock
  again. Leases are revoked only if the lock stays free and the registration unchanged for several checks.
* A database restart or a failover frees all locks. A relay whose own connection was interrupted therefore ignores the
  locks that are free when it reconnects, until it has seen them held again.
* A relay stores its lock's number only once per connection. If other relays cannot see the lock, for example because a
  proxy sends them to another server, its leases are revoked at most once.

Leases expire as usual if a relay is frozen, if its host is unreachable, behind a PostgreSQL pooler, in a
multi-primary cluster, and on SQLite.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, Engine, exc, text

from pillarbox.core.relay.leases import crash_log
from pillarbox.db.connections.pooler import is_pooled, transaction_setup_sql
from pillarbox.db.dialects import dialect_of
from pillarbox.db.error_translation import translate_error
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.inspection import is_multi_primary
from pillarbox.db.outages import OutageTracker
from pillarbox.db.raw_sql import fetch
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.periodic import ThreadErrors
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")

CHECK_INTERVAL: Final = 0.5
"""Seconds between two checks of the locks."""

CHECKS_BEFORE_REVOKING: Final = 4
"""A lock must be free in this many consecutive checks. A running relay has that long to reconnect."""

_CHECKS_BEFORE_RECONNECTING: Final = 20
"""If the relay's own registration is expired for this many checks, the server no longer receives the relay's writes."""

_STOP_TIMEOUT: Final = 1.0


class _LockSql(NamedTuple):
    try_acquire: str  # Acquires the lock `{own}` without waiting.
    is_held: str  # A condition on a row of pillarbox_relay.


_POSTGRES_SQL: Final = _LockSql(
    "SELECT pg_try_advisory_lock({own})",
    # Reading pg_locks would briefly block the server's lock manager. This shared lock ends with the statement.
    "session_lock = {own} OR NOT pg_try_advisory_xact_lock_shared(session_lock)",
)
_MYSQL_SQL: Final = _LockSql(
    # ProxySQL reserves a server connection for a client whose statement starts with "SELECT GET_LOCK(".
    "SELECT GET_LOCK('pillarbox.relay.{own}', 0)",
    "IS_USED_LOCK(CONCAT('pillarbox.relay.', COALESCE(session_lock, 0))) IS NOT NULL",
)


class RelayRow(NamedTuple):
    """A relay's registration and the state of its session lock."""

    relay_id: str
    lock: int | None
    alive_until: datetime
    is_registered: bool  # The registration has not expired.
    is_lock_held: bool


class LockObserver:
    """Decides which relays have crashed, from consecutive checks on one connection. It does no I/O.

    Args:
        relay_id: The ID of the observing relay. Its row may still have the lock of a previous process with that ID.
        after_interruption: True if an earlier connection was lost, or could not be opened.
    """

    def __init__(self, relay_id: str, *, after_interruption: bool) -> None:
        self._relay_id = relay_id
        self._ignored_locks: set[int | None] | None = None if after_interruption else set()
        self._free_counts: dict[tuple[int | None, datetime | None], int] = {}
        self.free_checks_by_relay: dict[str, int] = {}

    def find_crashed(self, rows: Sequence[RelayRow]) -> list[RelayRow]:
        """Record one check, and return the relays whose leases should be revoked."""
        free = [row for row in rows if row.lock is not None and not row.is_lock_held]
        free_locks = {row.lock for row in free}
        if self._ignored_locks is None:
            self._ignored_locks = free_locks
        else:
            self._ignored_locks = self._ignored_locks & free_locks

        # A renewal changes the key and so restarts the count. The observer's own renewals must not have that effect.
        candidates = {}
        for row in free:
            if row.is_registered and row.lock not in self._ignored_locks:
                alive_until = None if row.relay_id == self._relay_id else row.alive_until
                candidates[row.lock, alive_until] = row

        self._free_counts = {key: self._free_counts.get(key, 0) + 1 for key in candidates}
        self.free_checks_by_relay = {row.relay_id: self._free_counts[key] for key, row in candidates.items()}
        return [row for key, row in candidates.items() if self._free_counts[key] >= CHECKS_BEFORE_REVOKING]


class SessionLockDetector:
    """Implements the ``CrashDetector`` protocol for one relay. It can be started again after `stop`.

    Args:
        engine: The relay's engine. The detector takes one connection, and detaches it from the pool.
        relay_id: The relay's ID.
    """

    def __init__(self, engine: Engine, relay_id: str) -> None:
        self._engine = engine
        self._relay_id = relay_id
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._session: LockSession | None = None

    def start(self, on_relays_changed: Callable[[], None], renew_now: Callable[[], None]) -> None:
        if self._session is not None:
            # One statement, because the session's thread is already running and calls both.
            self._session.on_relays_changed, self._session.renew_now = on_relays_changed, renew_now
            return

        session = LockSession(self._engine, self._relay_id, on_relays_changed, renew_now)
        session.check()  # Take the lock before the relay publishes, because the first event may crash the process.
        self.adopt(session)

    def adopt(self, session: LockSession) -> None:
        """Continue the checks of a session on a thread. A later call of `start` only replaces its callbacks."""
        self._session = session
        self._stopping = threading.Event()
        self._thread = create_thread(
            target=session.run, args=(self._stopping,), name="pillarbox-crash-detector", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        thread = self._thread
        self._thread = None
        self._session = None

        if thread is not None:
            thread.join(_STOP_TIMEOUT)


class LockSession:
    """Holds one relay's lock and checks the locks of the others. All statements run in autocommit mode."""

    def __init__(
        self,
        engine: Engine,
        relay_id: str,
        on_relays_changed: Callable[[], None],
        renew_now: Callable[[], None],
    ) -> None:
        self._engine = engine
        self._relay_id = relay_id
        self.on_relays_changed = on_relays_changed
        self.renew_now = renew_now

        self._dialect = dialect_of(engine)
        self._lock = secrets.randbits(62) + 1
        sql = _POSTGRES_SQL if self._dialect.name == "postgresql" else _MYSQL_SQL
        self._sql = _LockSql(*(statement.format(own=self._lock) for statement in sql))
        self._outage = OutageTracker(log, "crash detection (leases expire without it)", "the database", time.monotonic)
        self._observer = LockObserver(relay_id, after_interruption=False)

        self.connection: Connection | None = None
        self._driver_connection: Any = None
        self._pool_at_connect = engine.pool
        self._registered_ids: set[str] = set()
        self._retry_at = 0.0
        self._failures = 0
        self._unregistered_checks = 0
        self._is_disabled = not self._dialect.has_server
        self.is_alone = False
        self.has_lock = False
        self._has_stored_lock = False
        self._has_stored_lock_on_connection = False

    @property
    def check_interval(self) -> float:
        """The seconds until the next check.

        A relay that is alone checks half as often, to save CPU time. It still notices the loss of its own lock before a
        new relay could revoke its leases.
        """
        return 2 * CHECK_INTERVAL if self.is_alone else CHECK_INTERVAL

    @property
    def has_seen_free_lock(self) -> bool:
        """True if a registered relay did not hold its lock at the latest check."""
        return bool(self._observer.free_checks_by_relay)

    @property
    def suspected_ids(self) -> set[str]:
        """The other relays whose lock was free in several checks, so that their leases will probably be revoked."""
        return {name for name, checks in self._observer.free_checks_by_relay.items() if checks > 1} - {self._relay_id}

    def run(self, stopping: threading.Event) -> None:
        errors = ThreadErrors()
        try:
            while not self._is_disabled and not stopping.wait(self.check_interval):
                with errors.catching():
                    self.check()
        finally:
            self.close()

    def close(self) -> None:
        """Close the connection, which releases the lock."""
        connection = self.connection
        self.connection = None
        self.has_lock = False

        if connection is not None:
            connection.invalidate()  # Otherwise close() would send a ROLLBACK, and wait for an unreachable server.
            connection.close()
            with suppress(self._engine.dialect.loaded_dbapi.Error, OSError):  # The connection may be closed already.
                self._driver_connection.close()

    def close_after_error(self) -> None:
        """Close the connection. The same error may have freed the locks of relays that are still running."""
        self.close()
        self._observer = LockObserver(self._relay_id, after_interruption=True)

    def check(self) -> None:
        """Run one check. Errors are logged and not raised, because the relay works without the detector."""
        if self._is_disabled:
            return

        was_connected = self.connection is not None
        self.is_alone = False
        if time.monotonic() >= self._retry_at:
            succeeded = self._try_check()
            if not succeeded and was_connected:
                self._try_check()

        if self._has_stored_lock and not self.has_lock:
            self.renew_now()  # Show the other relays that this one is still running.

    def _try_check(self) -> bool:
        try:
            self._check()
        except Exception as error:  # noqa: BLE001 - a credentials callback can raise any error. It is logged below.
            if classify_error(error) is not ErrorKind.LOCK_CONFLICT:
                self.close()

            self._observer = LockObserver(self._relay_id, after_interruption=True)
            self._failures += 1
            if self._failures > 2:  # Do not report a single dropped connection as an outage.
                delay = self._outage.record_failure(translate_error(error, self._engine.url), 0.0)
                self._retry_at = time.monotonic() + delay
            else:
                log.debug("could not check the other relays: %s", error)

            return False

        self._failures = 0
        self._outage.record_success()
        return True

    def _check(self) -> None:
        # The relay's engine replaces its pool after a connection error, and may then lead to another server.
        may_have_failed_over = (
            self._pool_at_connect is not self._engine.pool or self._unregistered_checks >= _CHECKS_BEFORE_RECONNECTING
        )
        connection = self.connection
        if connection is None or may_have_failed_over:
            connection = self._connect()

        if self._is_disabled:
            self.close()
            return

        if not self.has_lock:
            (is_acquired,) = fetch(connection, self._sql.try_acquire)[0]
            self.has_lock = bool(is_acquired)

        rows = self._read_relays(connection)
        if any(row.lock == self._lock and not row.is_lock_held for row in rows):
            self.has_lock = False  # A proxy has replaced the server connection.

        crashed = self._observer.find_crashed([row for row in rows if row.lock != self._lock])
        revoked = []
        for relay in crashed:
            if self._revoke(connection, relay):
                revoked.append(relay.relay_id)

        if self.has_lock and not self._has_stored_lock_on_connection:
            self._store_lock(connection)

        registered = [row for row in rows if row.is_registered]
        self.is_alone = self.has_lock and [row.lock for row in registered] == [self._lock]

        registered_ids = {row.relay_id for row in registered}
        if self._relay_id in registered_ids:
            self._unregistered_checks = 0
        else:
            self._unregistered_checks += 1

        if self._unregistered_checks == 1 or self._relay_id in revoked:
            self.renew_now()

        if revoked or registered_ids != self._registered_ids:
            self._registered_ids = registered_ids
            self.on_relays_changed()

    def _connect(self) -> Connection:
        """Open a connection. Close the previous one only afterwards, so that its lock stays held if this fails."""
        self._pool_at_connect = self._engine.pool
        self._unregistered_checks = 0

        previous = self.connection
        try:
            connection = self._engine.connect().execution_options(isolation_level="AUTOCOMMIT")
        except exc.SQLAlchemyError as error:
            if previous is None:
                raise

            log.debug("keeping the connection that holds the session lock: %s", error)
            return previous

        if previous is not None:
            self.close_after_error()

        self._driver_connection = connection.connection.dbapi_connection
        self.connection = connection
        self._has_stored_lock_on_connection = False

        # Behind a pooler, the lock would stay in a server session that other clients share.
        may_be_pooled = bool(transaction_setup_sql(connection))
        connection.detach()
        if may_be_pooled and is_pooled(self._driver_connection):
            self._is_disabled = True
            log.info("the relay connects through a pooler, so after a crash its partitions wait for the lease")
        elif is_multi_primary(connection):  # Relays on other nodes would not see the lock, and revoke the leases.
            self._is_disabled = True
            log.info("the database is a multi-primary cluster, so after a crash the partitions wait for the lease")

        return connection

    def _read_relays(self, connection: Connection) -> list[RelayRow]:
        is_registered = f"alive_until > {self._dialect.now}"
        sql = (
            f"SELECT relay_id, session_lock, alive_until, {is_registered}, {self._sql.is_held} FROM pillarbox_relay"
            f" WHERE {is_registered} OR session_lock IS NOT NULL"
        )
        return [RelayRow(*row) for row in fetch(connection, sql)]

    def _store_lock(self, connection: Connection) -> None:
        """Store the lock's number, unless the row still has the lock of another process with the same relay ID."""
        sql = (
            "UPDATE pillarbox_relay SET session_lock = :lock"
            " WHERE relay_id = :relay AND (session_lock IS NULL OR session_lock = :lock)"
        )
        if connection.execute(text(sql), {"relay": self._relay_id, "lock": self._lock}).rowcount:
            self._has_stored_lock = True
            self._has_stored_lock_on_connection = True

    def _revoke(self, connection: Connection, crashed: RelayRow) -> bool:
        """Make a relay's leases and registration expire. Return False if another relay has done that already.

        The partitions keep their owner, so the relay that acquires them counts the crash.
        """
        now = self._dialect.now
        parameters = {"relay": crashed.relay_id, "lock": crashed.lock}
        is_same_process = "relay_id = :relay AND session_lock = :lock"
        expire_leases = (
            f"UPDATE pillarbox_partition SET leased_until = {now} WHERE owner = :relay AND leased_until > {now}"
            f" AND EXISTS (SELECT 1 FROM pillarbox_relay WHERE {is_same_process})"
        )
        connection.execute(text(expire_leases), parameters)

        expire_registration = "" if crashed.relay_id == self._relay_id else f", alive_until = {now}"
        sql = f"UPDATE pillarbox_relay SET session_lock = NULL{expire_registration} WHERE {is_same_process}"
        if not connection.execute(text(sql), parameters).rowcount:
            return False

        crash_log.warning(
            "relay %s has crashed or lost its database connection; its leases were revoked", crashed.relay_id
        )
        return True
