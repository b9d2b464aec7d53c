"""Creates the tables of a database broker that has a SQLite file of its own."""

from __future__ import annotations

from sqlalchemy import Connection
from sqlalchemy.schema import CreateIndex, CreateTable

from pillarbox.db.schema import BROKER_TABLES


def create_broker_tables(connection: Connection) -> None:
    for table in BROKER_TABLES:
        connection.execute(CreateTable(table, if_not_exists=True))
        for index in table.indexes:
            connection.execute(CreateIndex(index, if_not_exists=True))
