"""Checks the server options that keep a whole database out of the binary log."""

from __future__ import annotations

from sqlalchemy import Connection

from pillarbox.cdc.mysql.position import binlog_status
from pillarbox.db import clock
from pillarbox.db.raw_sql import fetch
from pillarbox.errors import LogMisconfiguredError


def check_database_is_logged(connection: Connection) -> None:
    """Refuse a database that ``binlog-do-db`` or ``binlog-ignore-db`` excludes from the binary log.

    Args:
        connection: A MySQL or MariaDB connection to the outbox's database, with the REPLICATION CLIENT privilege.

    Raises:
        LogMisconfiguredError: The server does not log changes to this database (PB-101).
    """
    _, _, included, ignored = binlog_status(connection)
    ((database, ignores_case),) = fetch(connection, "SELECT DATABASE(), @@lower_case_table_names")

    def lists_database(names: str) -> bool:
        return f",{database.lower()}," in f",{names.lower()}," if ignores_case else f",{database}," in f",{names},"

    # The server does not look at binlog-ignore-db when binlog-do-db is set.
    if included and not lists_database(included):
        option, remedy = f"binlog-do-db={included}", f"Add a separate line binlog-do-db={database} to"
    elif not included and lists_database(ignored):
        option, remedy = f"binlog-ignore-db={ignored}", f"Remove binlog-ignore-db={database} from"
    else:
        return
    raise LogMisconfiguredError(
        f"The server does not write changes to the database {database} to its binary log ({option}).",
        fix=f"{remedy} the server's options and restart it, or use polling.",
    )


def check_write_is_logged(connection: Connection) -> None:
    """Refuse ``binlog-do-db=a,b``, which MySQL takes for the name of one database.

    The server reports it exactly like two separate options, so only a write shows the difference. A concurrent write to
    a logged database hides the fault; the reader's audit then finds the missing events.

    Args:
        connection: An autocommit connection to the outbox's database. ``outbox_log`` must have its row.

    Raises:
        LogMisconfiguredError: The write did not reach the binary log (PB-101).
    """
    file, size, included, _ = binlog_status(connection)
    if "," not in included:
        return
    written = connection.exec_driver_sql(f"UPDATE outbox_log SET read_at = {clock.now(connection)} WHERE singleton = 1")
    if written.rowcount and binlog_status(connection)[:2] == (file, size):
        raise LogMisconfiguredError(
            f"A write to the outbox did not reach the binary log (binlog-do-db={included}). "
            "The server reads a list with commas as the name of one database.",
            fix="Put a separate binlog-do-db line for each database in the server's options and restart it, "
            "or use polling.",
        )
