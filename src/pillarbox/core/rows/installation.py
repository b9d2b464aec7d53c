"""Install, verify and remove a publication's triggers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from pillarbox.core.rows.builder import Builder
from pillarbox.core.rows.sql.tables import Tables
from pillarbox.db import triggers
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.db.inspection import has_table
from pillarbox.db.naming import Naming
from pillarbox.db.raw_sql import execute
from pillarbox.db.triggers import Trigger
from pillarbox.errors import TriggersMissingError

_ER_TABLEACCESS_DENIED: Final = 1142
_ER_BINLOG_CREATE_ROUTINE_NEED_SUPER: Final = 1419
_WITHOUT_TRIGGERS: Final = "If you cannot have triggers, pass triggers=False and check_every=SECONDS to publish()."

Begin = Callable[[], AbstractContextManager[Connection]]


def install_triggers(builders: Sequence[Builder], begin: Begin | None = None) -> list[str]:
    """Make the triggers match the declarations, and request a check. Return a sentence for each publication.

    ``begin`` opens a transaction. By default, the builders' connection is used, and is closed afterwards.
    """
    try:
        return [_install(builder, begin or builder.database.begin) for builder in builders]
    finally:
        if builders and begin is None:
            builders[0].database.disconnect()


def _install(builder: Builder, begin: Begin) -> str:
    with begin() as connection:
        if not has_table(connection, "pillarbox_marker", builder.database.naming):
            return f"{builder.name} has no triggers yet, because Pillarbox's tables are missing or outdated."
        is_mysql = dialect_of(connection) is MYSQL

    if is_mysql:  # Its lock belongs to a connection, and each trigger commits by itself.
        with begin() as connection, triggers.lock_on_mysql(connection):
            result = _update_triggers(builder, lambda: nullcontext(connection))
    else:
        result = _update_triggers(builder, begin)

    with begin() as connection:  # This may wait for another installer's commit, so it must not hold MySQL's lock.
        tables = builder.tables(connection)
        tables.request_check()
        if not tables.is_registered():  # A builder may hold that lock, and wait for a table that the migration locks.
            tables.register()
    return result


def _update_triggers(builder: Builder, begin: Begin) -> str:
    """Give each trigger its own transaction, because locking several tables could deadlock with the application.

    A migration may have stopped at an earlier state, so this skips missing tables and columns.
    """
    naming = builder.database.naming
    with begin() as connection:
        wanted = _define(builder, connection)
        missing = triggers.find_missing(connection, naming, wanted)
        skipped = [trigger for trigger in missing if not triggers.has_column(connection, trigger.column)]
        existing = {name for name, _ in triggers.list_triggers(connection, naming, builder.name)}

    for trigger in missing:
        if trigger not in skipped:
            with begin() as connection:
                _create(builder, connection, trigger, is_listed=trigger.name in existing)

    for name in sorted(existing - {trigger.name for trigger in wanted}):
        with begin() as connection:
            triggers.drop_trigger(connection, naming, name)

    if skipped:
        return (
            f"{builder.name} lacks triggers. Run this again when {_list_tables(skipped)} has been created or migrated."
        )
    return f"The {len(wanted)} triggers of {builder.name} are up to date."


def require_triggers(builder: Builder) -> None:
    """Raise PB-210 if a trigger is missing, disabled or outdated."""
    with builder.database.connect() as connection:
        missing = triggers.find_missing(connection, builder.database.naming, _define(builder, connection))

    if missing:
        raise TriggersMissingError(f"{builder.name} is not published: it lacks triggers on {_list_tables(missing)}.")


def remove_publication(transactions: Transactions, naming: Naming, name: str) -> int | None:
    """Delete a publication's triggers and then its rows. Return the number of triggers, or None if it had neither."""
    count = transactions.write(lambda connection: triggers.drop_triggers(connection, naming, name))
    rows = transactions.write(lambda connection: Tables(connection, naming, name).delete_all())
    return count if rows or count else None


def _define(builder: Builder, connection: Connection) -> list[Trigger]:
    return triggers.define_triggers(connection, builder.database.naming, builder.name, builder.list_watches())


def _list_tables(missing: Sequence[Trigger]) -> str:
    return ", ".join(sorted({trigger.column.table for trigger in missing}))


def _create(builder: Builder, connection: Connection, trigger: Trigger, *, is_listed: bool) -> None:
    """Create or replace a trigger. On PostgreSQL and SQLite, other processes may be doing the same."""
    dialect = dialect_of(connection)
    try:
        builder.tables(connection).request_check()  # The trigger runs as this user, so it must be able to do this.
        if dialect is POSTGRES:
            execute(connection, f"SELECT pg_advisory_xact_lock(hashtext('{trigger.name}'))")
        if is_listed or dialect is POSTGRES:
            triggers.drop_trigger(connection, builder.database.naming, trigger.name)
        for statement in trigger.statements:
            execute(connection, statement)
    except DBAPIError as error:
        code = error.orig.args[0] if error.orig and dialect is MYSQL else None
        raise TriggersMissingError(
            f"The database refused a trigger on {trigger.column.table}: {error.orig}",
            fix=f"{_advise(connection, code)} {_WITHOUT_TRIGGERS}",
        ) from error


def _advise(connection: Connection, code: object) -> str:
    if code == _ER_BINLOG_CREATE_ROUTINE_NEED_SUPER:
        return (
            "As an administrator, run `SET GLOBAL log_bin_trust_function_creators = 1`, and migrate again."
            " On a managed server, set that parameter in the provider's console."
        )

    if code == _ER_TABLEACCESS_DENIED:
        database, account = execute(connection, "SELECT DATABASE(), CURRENT_USER()").one()
        user, _, host = account.rpartition("@")
        return f"Run `GRANT TRIGGER, SELECT, INSERT ON {database}.* TO '{user}'@'{host}'`, and migrate again."

    return "Remove that cause. Then migrate as the table's owner, who also needs INSERT on pillarbox_marker."
