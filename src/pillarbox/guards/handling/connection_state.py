"""Notice the statements with which a handler leaves state on its connection, such as a tenant's ``search_path``.

Asking the server would cost a round trip for each event, so this reads the statements' text. It cannot see what a
stored function does.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

SETS_BEHIND_POOLER: Final = (
    "tried to change a setting beyond its transaction. Behind a pooler, other clients would get it too"
)
SET_LOCALLY: Final = "Use SET LOCAL, or set_config(name, value, true)."

_START: Final = r"(?>\s|/\*.*?\*/|--[^\n]*\n)*+"
_FLAGS: Final = re.IGNORECASE | re.DOTALL
_COMMAND: Final = re.compile(
    rf"{_START}(set(?:\s+(?:local|transaction|constraints|statement))?|reset|use|discard|listen|prepare|attach"
    r"|create\s+(?:local\s+|global\s+)?temp(?:orary)?|declare(?=.*\bwith\s+hold\b)|pragma(?=.*=))\b",
    _FLAGS,
)
_LOCK_OR_VARIABLE: Final = re.compile(r"advisory_lock(?:_shared)?\s*\(|get_lock\s*\(|@\w+\s*:=|into\s+@")
_FALSE_ARGUMENT: Final = re.compile(r"[,>=]\s*(?:false|'(?:f|false|off|0)')(?:::\w+)?\s*\)")


class ConnectionState:
    """The state that handlers have left on one connection.

    Attributes:
        is_in_transaction: The current transaction has state, so it must not run another event.
        outlasts_transaction: The state remains after the transaction, so the connection must not be reused.
        ignores_search_path: A library such as django-tenants sets the ``search_path`` again for each tenant.
    """

    def __init__(self, dialect_name: str) -> None:
        self._is_postgres = dialect_name == "postgresql"
        self.is_in_transaction = False
        self.outlasts_transaction = False
        self.ignores_search_path = False

    def record(self, statement: str, parameters: Any = None) -> bool:
        """Note a handler's statement. Return True if it changes a setting of PostgreSQL beyond the transaction."""
        sql = statement.lower()
        if self.ignores_search_path and sql.startswith("set search_path"):
            return False

        changes_setting = False
        for part in sql.split(";"):
            match = _COMMAND.match(part)
            if match is not None:
                command = " ".join(match[1].split())
                self._add(outlasts_transaction=self._is_lasting(command, part))
                changes_setting = changes_setting or command == "set"

        if "set_config" in sql:
            is_lasting = _FALSE_ARGUMENT.search(sql) is not None or _has_false(parameters)
            self._add(outlasts_transaction=is_lasting)
            changes_setting = changes_setting or is_lasting

        if ("_lock" in sql or "@" in sql) and _LOCK_OR_VARIABLE.search(sql):
            self._add(outlasts_transaction=True)

        return changes_setting and self._is_postgres

    def _is_lasting(self, command: str, sql: str) -> bool:
        if command == "set local":
            return not self._is_postgres  # On MySQL, LOCAL means SESSION.
        return not command.startswith("set ") and "on commit drop" not in sql

    def _add(self, *, outlasts_transaction: bool) -> None:
        self.is_in_transaction = True
        self.outlasts_transaction = self.outlasts_transaction or outlasts_transaction


def _has_false(parameters: Any) -> bool:
    values = parameters.values() if isinstance(parameters, Mapping) else parameters or ()
    return any(value is False for value in values)
