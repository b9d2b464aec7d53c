"""Identifies the database broker, for the records of the outbox and the inbox."""

from __future__ import annotations

import socket
from pathlib import Path

from sqlalchemy import Connection

from pillarbox.brokers.database.connection import SCHEME, BrokerDatabase
from pillarbox.brokers.database.sql.checks import read_schema_name
from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.db.dialects import POSTGRES
from pillarbox.db.naming import naming_of
from pillarbox.db.sql.home import identify_database


def identify(database: BrokerDatabase, connection: Connection | None = None) -> BrokerIdentity:
    """Describe the broker by its URL. With a connection, add what only the server knows."""
    if not database.is_separate:  # It has no address, because it moves with the outbox.
        return BrokerIdentity(SCHEME, namespace="the outbox's database")

    url = database.engine.url
    prefix = naming_of(database.engine).prefix
    if not database.dialect.has_server:  # The same path on another host is a different file.
        address = f"{socket.gethostname()}:{Path(url.database or '').resolve()}"
        name = "SQLite"
    else:
        options = url.query  # Drivers also accept the address as options, which a Unix socket requires.
        host = options.get("unix_socket") or options.get("host") or url.host or "localhost"
        port = options.get("port") or url.port or "default"
        address = f"{host}:{port}".lower()
        name = str(options.get("dbname") or url.database)

    details = [name] if name else []
    if prefix:
        details.append(f"table prefix {prefix}")
    if connection and database.dialect is POSTGRES:  # The role or the database can set the search_path too.
        details.append(f"schema {read_schema_name(connection)}")

    instance_id = identify_database(connection) if connection else ""
    return BrokerIdentity(SCHEME, (address,), ", ".join(details), instance_id=instance_id)
