"""List the sessions of a MySQL server that other tests use at the same time.

MySQL 9.7 fails every query of ``information_schema.processlist`` while any statement contains an emoji.
"""

from typing import Any

from sqlalchemy import Connection, Row


def list_other_sessions(connection: Connection) -> list[Row[Any]]:
    """Return the other sessions in this connection's database. A row has ``Id``, ``State`` and ``Info``."""
    own_id, database = connection.exec_driver_sql("SELECT CONNECTION_ID(), DATABASE()").one()
    sessions = connection.exec_driver_sql("SHOW FULL PROCESSLIST")
    return [session for session in sessions if session.db == database and session.Id != own_id]
