"""The stored procedure ``pillarbox_add``, with which MySQL and MariaDB add an event in one round trip instead of two.

These servers cannot insert into two tables with one statement. Sending two statements together would need
multi-statement mode, which makes SQL injection in the application more dangerous and which some proxies do not support.

The procedure is optional. If it is missing, or if the user may not call it, ``add`` runs the same two inserts itself.
For example, ``mysqldump`` omits procedures by default. Its definition is in ``migrations/sql/mysql``.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from pillarbox.db.errors import mysql_error_code, server_message
from pillarbox.db.naming import naming_of
from pillarbox.text.logs import get_logger

log = get_logger("pillarbox.db")

PROCEDURE: Final = "pillarbox_add"

_UNAVAILABLE_ERRORS: Final = (1305, 1370)  # ER_SP_DOES_NOT_EXIST and ER_PROCACCESS_DENIED_ERROR
_SIGNAL_ERROR: Final = 1644  # ER_SIGNAL_EXCEPTION


def is_visible(connection: Connection) -> bool:
    """Return True if the procedure exists and the current user has a privilege that reveals it."""
    sql = "SELECT COUNT(*) FROM information_schema.routines WHERE routine_schema = DATABASE() AND routine_name = :name"
    return bool(connection.scalar(text(sql), {"name": naming_of(connection).name(PROCEDURE)}))


def create_if_missing(connection: Connection, definition: str) -> bool:
    """Return True if the procedure was created. If the server refuses, only warn, because `add` works without it."""
    if is_visible(connection):
        return False
    try:
        connection.exec_driver_sql(definition)
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        log.warning(
            "could not create the procedure %s, so add() will need two round trips: %s",
            naming_of(connection).name(PROCEDURE),
            server_message(error, connection.engine.url),
        )
        return False
    return True


def is_unavailable(error: BaseException) -> bool:
    """Return True if an error from SQLAlchemy or Django means that the server did not start the procedure."""
    cause = getattr(error, "orig", None) or error
    # A trigger that the procedure's inserts fire can fail with the same codes, but names another routine.
    return mysql_error_code(error) in _UNAVAILABLE_ERRORS and PROCEDURE in str(cause)


def is_refused_for_debezium(error: BaseException) -> bool:
    """Return True if the procedure inserted nothing, because Debezium could not publish the event."""
    return mysql_error_code(error) == _SIGNAL_ERROR and "PB-114" in str(getattr(error, "orig", None) or error)
