"""Tell relays and consumers what a database with a new address and identity is: the original, or a test system's."""

from __future__ import annotations

from sqlalchemy import Connection

from pillarbox.brokers.database.identity import identify_original
from pillarbox.core.relay.sql.broker_registry import forget_brokers, list_names
from pillarbox.db.inspection import has_table, is_inbox_only
from pillarbox.db.migrations.revision import refuse_outdated_tables
from pillarbox.db.migrations.scripts import Part
from pillarbox.db.schema import inbox_pruning
from pillarbox.db.sql import audit_log, home


def accept_original(connection: Connection, *, by: str, reason: str) -> None:
    """Let relays and consumers continue the unfinished work in this database, with the same brokers."""
    for part in list_parts(connection):
        home.move_home(connection, part, brokers=home.read_home(connection, part).brokers)

    entry = audit_log.OpenAuditEntry("accept-database", "", by, reason)
    entry.insert(connection, audit_log.choose_table(connection))


def accept_test_copy(connection: Connection) -> None:
    """If the database is a copy, let relays and consumers use it with any broker except the original's."""
    parts = list_parts(connection)
    copied = [part for part in parts if home.describe_copy(connection, part)]
    refused: set[str] = set()
    for part in parts:
        original = home.read_home(connection, part)
        refused.update(original.refused_brokers, original.brokers if part in copied else ())
        if part == "outbox" and part in copied:
            refused.update(forget_brokers(connection), list_names([identify_original(connection, original.identity)]))

    if copied or refused:
        for part in parts:  # Each part may know names that the other does not, or may never have run in the original.
            home.move_home(connection, part, refused_brokers=refused)


def list_parts(connection: Connection) -> list[Part]:
    """Return the installed parts. Raise SchemaMismatchError (PB-007) if one needs a migration."""
    parts: list[Part] = [] if is_inbox_only(connection) else ["outbox"]
    if has_table(connection, inbox_pruning.name):
        parts.append("inbox")

    for part in parts:
        refuse_outdated_tables(connection, part)
    return parts
