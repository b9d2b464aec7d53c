"""What ends a transaction behind the back of whoever began it: some statements, and on MySQL a deadlock."""

from __future__ import annotations

import re
from typing import Final

_COMMENTS: Final = r"(?>\s|/\*(?!M?!).*?\*/|--[^\n]*\n)*+"
_BY_NAME: Final = r"commit|end|abort|rollback(?!(?:\s+(?:work|transaction))?\s+to\b)"
# MySQL's manual, "Statements That Cause an Implicit Commit". They commit first, also when they then fail.
_IMPLICITLY: Final = (
    r"(?:create|drop)(?!(?:\s+or\s+replace)?\s+temporary\b|\s+prepare\b)|alter|rename|truncate|lock|grant|revoke"
    r"|(?:analyze|check|optimize|repair)\s+table|flush|start\s+transaction|begin(?!\s+not\b)"
)
_ANYWHERE: Final = re.compile(rf"{_COMMENTS}(?:{_BY_NAME})\b", re.I | re.S)
_ON_MYSQL: Final = re.compile(rf"{_COMMENTS}(?:{_BY_NAME}|{_IMPLICITLY})\b", re.I | re.S)
_UNDONE: Final = (1213, 1020)  # a deadlock; MariaDB's conflict under snapshot isolation


def ends_transaction(sql: str, dialect_name: str) -> bool:
    """As far as its first words tell; a procedure may hide more.

    >>> [ends_transaction(sql, "mysql") for sql in ("/* why */ TRUNCATE t", "DROP TEMPORARY TABLE t", "ROLLBACK TO s")]
    [True, False, False]
    >>> [ends_transaction(sql, "postgresql") for sql in ("TRUNCATE t", "rollback")]
    [False, True]
    """
    return (_ON_MYSQL if dialect_name in ("mysql", "mariadb") else _ANYWHERE).match(sql) is not None


def undid_transaction(error: BaseException) -> bool:
    """Whether MySQL has rolled everything back for this error. The next statement begins anew, without a word."""
    return bool(error.args) and error.args[0] in _UNDONE
