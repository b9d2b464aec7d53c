"""Checks the server options that keep a whole database out of the binary log."""

from __future__ import annotations

from sqlalchemy import Connection

from ....errors import LogUnfit
from ...connections.raw import fetch
from .position import binlog_status


def check_database_is_logged(connection: Connection) -> None:
    """Refuse a database that ``binlog-do-db`` or ``binlog-ignore-db`` excludes from the binary log.

    Args:
        connection: A MySQL or MariaDB connection to the outbox's database, with the REPLICATION CLIENT privilege.

    Raises:
        LogUnfit: The server does not log changes to this database (PB-101).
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
    raise LogUnfit(
        f"The server does not write changes to the database {database} to its binary log ({option}).",
        fix=f"{remedy} the server's options and restart it, or use polling.",
    )
