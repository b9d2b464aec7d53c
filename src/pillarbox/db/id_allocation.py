"""Refuses a database that allocates event row IDs in blocks.

Events of one key are published in row ID order. If each session or node takes IDs from its own block, a later event can
get a lower ID than an earlier one. It is then published out of order, and late if its ID is below the watermark.
"""

from __future__ import annotations

import re
from typing import Final

from sqlalchemy import Connection, text

from pillarbox.db.naming import PLAIN, Naming
from pillarbox.errors import UnorderedIdsError

_SINGLE_ALLOCATOR: Final = re.compile(r"\bAUTO_ID_CACHE=1\b", re.I)


def read_sequence(connection: Connection, naming: Naming = PLAIN) -> tuple[str, int] | None:
    """Return the name and the CACHE setting of the PostgreSQL sequence of event row IDs, if the column owns one."""
    sql = (
        "SELECT seqrelid::regclass::text, seqcache FROM pg_sequence"
        " WHERE seqrelid = to_regclass(pg_get_serial_sequence('outbox_event', 'id'))"
    )
    row = connection.execute(text(naming(sql))).first()
    return None if row is None else (row[0], row[1])


def check_id_allocation(connection: Connection, naming: Naming = PLAIN) -> None:
    """Raise UnorderedIdsError (PB-156) if row IDs are allocated in blocks.

    Pass ``naming`` only if the connection does not add the outbox's table prefix by itself.
    """
    if connection.dialect.name == "postgresql":
        name, cache = read_sequence(connection, naming) or ("", 1)
        if cache > 1:
            raise UnorderedIdsError(
                f"The sequence {name} has CACHE {cache}, so events would be published out of order.",
                fix=f"Run `ALTER SEQUENCE {name} CACHE 1;`.",
            )
    elif connection.dialect.name in ("mysql", "mariadb"):
        # Not tested against a real TiDB server: this follows its documentation.
        version = str(connection.exec_driver_sql("SELECT VERSION()").scalar_one())
        if "tidb" not in version.lower():
            return
        table, definition = connection.exec_driver_sql(naming("SHOW CREATE TABLE outbox_event")).one()
        if not _SINGLE_ALLOCATOR.search(definition):
            raise UnorderedIdsError(
                f"The server is TiDB ({version}) and the table {table} does not have AUTO_ID_CACHE=1, so events "
                "would be published out of order.",
                fix="Create the tables from the output of `pillarbox init --sql`, with AUTO_ID_CACHE=1 added to the "
                f"options of {table}. Pillarbox has not been tested on TiDB.",
            )
