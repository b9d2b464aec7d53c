"""The stored procedure ``outbox_add``, with which MySQL and MariaDB add an event in one round trip instead of two.

These servers cannot insert into two tables with one statement. Sending two statements together would need
multi-statement mode, which makes SQL injection in the application more dangerous and which some proxies do not support.

The procedure is optional. If it is missing, or if the user may not call it, ``add`` runs the same two inserts itself.
For example, ``mysqldump`` omits procedures by default.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, text
from sqlalchemy.exc import DBAPIError

from pillarbox.db.dialects import MYSQL
from pillarbox.db.errors import server_message
from pillarbox.db.naming import naming_of
from pillarbox.text.logs import get_logger

log = get_logger("pillarbox.db")

PROCEDURE: Final = "outbox_add"

# The text parameters have no length limit, so that only the table's columns decide which values fit.
_TEXT: Final = "LONGTEXT CHARACTER SET utf8mb4"
_EVENT_COLUMNS: Final = {
    "event_id": _TEXT,
    "event_type": _TEXT,
    "schema_version": "BIGINT",
    "aggregate_type": _TEXT,
    "aggregate_id": _TEXT,
    "event_key": _TEXT,
    "occurred_at": "DATETIME(6)",
    "headers": _TEXT,
    "content_type": _TEXT,
    "payload": "LONGBLOB",
    "destination": _TEXT,
    "routing_key": _TEXT,
    "more_destinations": _TEXT,
}

CREATE: Final = f"""CREATE PROCEDURE {PROCEDURE}(
    {", ".join(f"new_{column} {sql_type}" for column, sql_type in _EVENT_COLUMNS.items())},
    new_partition_no SMALLINT, new_key_hash BIGINT, destination_count INT,
    new_due_at DATETIME(6), hashes TEXT
) MODIFIES SQL DATA SQL SECURITY INVOKER
BEGIN
    DECLARE next_destination INT DEFAULT 0;
    INSERT INTO outbox_event ({", ".join(_EVENT_COLUMNS)}, recorded_at)
    VALUES ({", ".join(f"new_{column}" for column in _EVENT_COLUMNS)}, {MYSQL.now});
    WHILE next_destination < destination_count DO
        IF new_due_at IS NULL THEN
            INSERT INTO outbox_ready (partition_no, id, destination_no, key_hash)
            VALUES (new_partition_no, LAST_INSERT_ID(), next_destination, new_key_hash);
        ELSE
            INSERT INTO outbox_parked
                (partition_no, key_hash, id, destination_no, state, due_at, attempts, destination_hash, error, error_at)
            VALUES (
                new_partition_no, new_key_hash, LAST_INSERT_ID(), next_destination, 'SCHEDULED', new_due_at, 0,
                CAST(SUBSTRING_INDEX(SUBSTRING_INDEX(hashes, ',', next_destination + 1), ',', -1) AS SIGNED), '',
                {MYSQL.now}
            );
        END IF;
        SET next_destination = next_destination + 1;
    END WHILE;
END"""
"""For a scheduled event, ``hashes`` has the hash of each destination's name, separated by commas."""

SCRIPT: Final = f"DELIMITER //\n{CREATE}//\nDELIMITER ;\n"
"""`CREATE` for the ``mysql`` client, which would otherwise end the statement at the first semicolon."""

_UNAVAILABLE_ERRORS: Final = (1305, 1370)  # ER_SP_DOES_NOT_EXIST and ER_PROCACCESS_DENIED_ERROR


def is_visible(connection: Connection) -> bool:
    """Return True if the procedure exists and the current user has a privilege that reveals it."""
    sql = "SELECT COUNT(*) FROM information_schema.routines WHERE routine_schema = DATABASE() AND routine_name = :name"
    return bool(connection.scalar(text(sql), {"name": naming_of(connection).name(PROCEDURE)}))


def create_if_missing(connection: Connection) -> None:
    """Create the procedure. If the server refuses, log a warning, because the outbox works without it."""
    if is_visible(connection):
        return
    try:
        connection.exec_driver_sql(CREATE)
    except DBAPIError as error:
        if error.connection_invalidated:
            raise
        log.warning(
            "could not create the procedure %s, so add() will need two round trips: %s",
            naming_of(connection).name(PROCEDURE),
            server_message(error, connection.engine.url),
        )


def is_unavailable(error: BaseException) -> bool:
    """Return True if an error from SQLAlchemy or Django means that the server did not start the procedure."""
    cause = getattr(error, "orig", None) or error
    code = getattr(cause, "errno", None) or next(iter(cause.args), None)  # MariaDB Connector/Python sets only `errno`.
    # A trigger that the procedure's inserts fire can fail with the same codes, but names another routine.
    return code in _UNAVAILABLE_ERRORS and PROCEDURE in str(cause)
