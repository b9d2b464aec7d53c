"""Identifies the database broker, for the records of the outbox and the inbox."""

from __future__ import annotations

import socket
from pathlib import Path

from sqlalchemy import Connection, Engine

from pillarbox.brokers.database.connection import SCHEME, BrokerDatabase
from pillarbox.brokers.database.sql.checks import read_schema_name
from pillarbox.brokers.publishing import BrokerIdentity
from pillarbox.db.dialects import POSTGRES, dialect_of
from pillarbox.db.naming import naming_of
from pillarbox.db.sql.home import identify_database


def identify(database: BrokerDatabase, connection: Connection | None = None) -> BrokerIdentity:
    """Describe the broker by its URL. With a connection, add what only the server knows."""
    if not database.is_separate:  # It has no address, because it moves with the outbox.
        return BrokerIdentity(SCHEME, namespace="the outbox's database")

    url = database.engine.url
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
    if connection is None:
        return BrokerIdentity(SCHEME, (address,), ", ".join([*details, *_describe_prefix(database.engine)]))

    tables = _describe_tables(connection)
    server_id = identify_database(connection)  # It includes the database, which a pooler can give another name.
    instance_id = ", ".join([server_id, *tables]) if server_id else ""
    return BrokerIdentity(SCHEME, (address,), ", ".join([*details, *tables]), instance_id=instance_id)


def identify_original(copy: Connection, server_id: str) -> BrokerIdentity:
    """Describe the broker in the database from which this outbox was copied, given that one's `Home.identity`."""
    return BrokerIdentity(SCHEME, instance_id=", ".join([server_id, *_describe_tables(copy)]))


def _describe_prefix(source: Connection | Engine) -> list[str]:
    prefix = naming_of(source).prefix
    return [f"table prefix {prefix}"] if prefix else []


def _describe_tables(connection: Connection) -> list[str]:
    """Only the server knows the schema, because the role or the database can set the search_path too."""
    schema = [f"schema {read_schema_name(connection)}"] if dialect_of(connection) is POSTGRES else []
    return [*_describe_prefix(connection), *schema]
