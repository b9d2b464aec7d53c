"""The isolation level of a handler's transaction, and the *conflicts* for which the server rolls it back.

A conflict is a deadlock or a serialization failure. It is no fault of the event, and the remedy is to run the whole
transaction again (https://www.postgresql.org/docs/current/mvcc-serialization-failure-handling.html).
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection
from sqlalchemy.engine import ExceptionContext
from sqlalchemy.exc import OperationalError

from pillarbox.db.dialects import POSTGRES, dialect_of, is_mariadb
from pillarbox.db.drivers.private_sqlalchemy import listen_while_in_use
from pillarbox.db.errors import is_conflict

READ_COMMITTED: Final = "READ COMMITTED"
REPEATABLE_READ: Final = "REPEATABLE READ"

_ISOLATION_KEY: Final = "pillarbox.isolation"  # in Connection.info


class Isolation:
    """The isolation level and the conflicts of one connection, which starts at READ COMMITTED.

    Attributes:
        application_level: The level that the application's engine or the server gives to a new connection.
        conflict: The conflict in the current handlers' transaction, even if a handler has caught it.
    """

    def __init__(self) -> None:
        self.application_level = READ_COMMITTED
        self.conflict: Exception | None = None
        self._level = READ_COMMITTED
        self._has_snapshot_isolation = False

    def observe(self, connection: Connection) -> None:
        """Ask the server for the level of a new connection, and record its conflicts from now on."""
        self.application_level = connection.get_isolation_level()
        self._has_snapshot_isolation = _has_snapshot_isolation(connection)
        connection.info[_ISOLATION_KEY] = self
        listen_while_in_use(connection.engine, "handle_error", _on_error)

    def prevents_lost_updates(self, level: str) -> bool:
        """Return whether an application can rely on this level to read a value and write it back.

        MySQL's default, REPEATABLE READ, does not allow that. It would only add gap locks, on which handlers block each
        other (https://dev.mysql.com/doc/refman/8.4/en/innodb-transaction-isolation-levels.html).
        """
        return level == "SERIALIZABLE" or (level == REPEATABLE_READ and self._has_snapshot_isolation)

    def set_level(self, connection: Connection, level: str) -> None:
        """Set the level of the next transactions. On PostgreSQL, or if the level is unchanged, this sends nothing."""
        if level == self._level:
            return

        driver_connection = connection.connection.dbapi_connection
        assert driver_connection is not None
        try:
            # `execution_options` would add one more callback to the long-lived connection each time.
            connection.dialect.set_isolation_level(driver_connection, level)  # type: ignore[arg-type]
        except BaseException as error:
            connection.invalidate(error)  # Its level is unknown now.
            if isinstance(error, connection.dialect.loaded_dbapi.Error):
                raise level_error(error) from error
            raise

        self._level = level

    def record_error(self, error: BaseException) -> None:
        if isinstance(error, Exception) and is_conflict(error):
            self.conflict = self.conflict or error


def level_error(driver_error: BaseException) -> OperationalError:
    """Wrap the error of a broken connection, which SQLAlchemy does not do when it sets the isolation level."""
    return OperationalError("(setting the isolation level)", None, driver_error, connection_invalidated=True)


def _has_snapshot_isolation(connection: Connection) -> bool:
    """Return whether REPEATABLE READ refuses to change a row that is newer than the transaction's snapshot."""
    if not is_mariadb(connection):
        return dialect_of(connection) is POSTGRES

    # The variable is on by default from MariaDB 11.6.2. Releases before 10.6.18 and 10.11.8 do not have it.
    row = connection.exec_driver_sql("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'").first()
    if row is None:
        return False

    _name, value = row
    return bool(value == "ON")


def _on_error(context: ExceptionContext) -> None:
    """Record a conflict on a consumer's connection.

    SQLAlchemy has this event only for a whole engine, so it is also called for the application's own connections.
    """
    connection = context.connection
    if connection is None or connection.closed or connection.invalidated:
        return

    isolation = connection.info.get(_ISOLATION_KEY)
    if isolation is not None:
        isolation.record_error(context.original_exception)
