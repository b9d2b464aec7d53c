"""The triggers on the application's tables, which insert markers. Each server has its own module.

A trigger copies one column of the changed row. It reads no other row, so it takes no lock and cannot miss another open
transaction. If its column or Pillarbox's table has gone, the write still succeeds.

A trigger's name ends with a hash of its definition, so comparing names shows whether the triggers are up to date.
"""

from __future__ import annotations

from sqlalchemy import Connection

from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.db.migrations.triggers.base import KeyColumn, Trigger, Triggers, Watch, digest, name_prefix
from pillarbox.db.migrations.triggers.mysql import MysqlTriggers
from pillarbox.db.migrations.triggers.postgres import PostgresTriggers
from pillarbox.db.migrations.triggers.sqlite import SqliteTriggers
from pillarbox.db.naming import Naming

__all__ = ["KeyColumn", "Trigger", "Triggers", "Watch", "digest", "drop_triggers", "name_prefix", "triggers_on"]


def triggers_on(connection: Connection, naming: Naming) -> Triggers:
    if dialect_of(connection) is POSTGRES:
        return PostgresTriggers(connection, naming)
    if dialect_of(connection) is MYSQL:
        return MysqlTriggers(connection, naming)
    return SqliteTriggers(connection, naming)


def drop_triggers(connection: Connection, naming: Naming) -> None:
    """Drop all triggers of an outbox, in the connection's transaction."""
    triggers = triggers_on(connection, naming)
    with triggers.changing():
        for name in sorted(triggers.list_names()):
            triggers.drop(name)
