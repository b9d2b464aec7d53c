"""Refuse an event whose inbox record is unfinished, and give an operator the SQL that resolves it."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from sqlalchemy import Connection

from pillarbox.core.inbox.sql.records import INBOX_TABLE, find_unfinished
from pillarbox.db.dialects import MYSQL, POSTGRES, dialect_of
from pillarbox.errors import PartialCommitError

_PLAIN_TEXT: Final = re.compile(r"[A-Za-z0-9._~-]{1,100}")


def refuse_unfinished(
    connection: Connection, consumer: str, event_ids: Collection[str], table: str = INBOX_TABLE
) -> None:
    """Raise PartialCommitError (PB-054) if any of these records is unfinished. The error has the SQL to resolve it."""
    unfinished = sorted(find_unfinished(connection, consumer, event_ids, table))
    if not unfinished:
        return

    ids = ", ".join(_quote(connection, event_id) for event_id in unfinished)
    condition = f"WHERE consumer = {_quote(connection, consumer)} AND event_id IN ({ids}) AND applied_at IS NULL"
    delete = f"DELETE FROM {table} {condition}"
    finish = f"UPDATE {table} SET applied_at = {dialect_of(connection).now} {condition}"
    raise PartialCommitError(
        f"A handler of {consumer!r} committed part of its work and did not finish, so {ids} may be partly applied.",
        fix=f"Check which writes exist. Either undo them, run this SQL, and send the message again: {delete};"
        f" or complete them, and run: {finish};",
    )


def _quote(connection: Connection, text: str) -> str:
    """Return a SQL literal for an operator to copy. An event ID is untrusted, so unusual text becomes hexadecimal."""
    if _PLAIN_TEXT.fullmatch(text):
        return f"'{text}'"

    digits = text.encode().hex()
    dialect = dialect_of(connection)
    if dialect is POSTGRES:
        return f"convert_from(decode('{digits}', 'hex'), 'UTF8')"
    if dialect is MYSQL:
        return f"_utf8mb4 X'{digits}'"
    return f"CAST(X'{digits}' AS text)"
