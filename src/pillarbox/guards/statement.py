"""Tell reads from writes by a statement's text. This must not import SQLAlchemy, for Django's sake."""

from __future__ import annotations

import re
from typing import Final

_READS: Final = re.compile(  # Statements that do not write, judging by their first keyword.
    r"(?>\s|\(|/\*.*?\*/|--[^\n]*\n)*+"
    r"(?:(?:with|set\s++statement|explain(?=.*\banaly[sz]e\b))(?!.*\b(?:insert|update|delete|merge)\b)"
    r"|(?:set(?!\s++statement\b)|explain(?!.*\banaly[sz]e\b))"  # The forms above run the statement that they contain.
    r"|select|show|values|describe|desc|use|pragma|begin|savepoint|release|rollback)\b",
    re.IGNORECASE | re.DOTALL,
)
_STARTS_WITH_CTE: Final = re.compile(r"\s*+with\b", re.IGNORECASE)
_QUOTED_OR_COMMENT: Final = r"(['\"`]|(?<![\w$])\$(?!\d)\w*+\$).*?(?:\1|\Z)|--[^\n]*+|/\*.*?(?:\*/|\Z)"
_ESCAPED_STRING: Final = r"'(?:[^'\\]|\\.|'')*+'?"
_STANDARD_TEXT: Final = re.compile(rf"(?<![\w$])[eE]{_ESCAPED_STRING}|{_QUOTED_OR_COMMENT}", re.DOTALL)
_MYSQL_TEXT: Final = re.compile(rf'{_ESCAPED_STRING}|"(?:[^"\\]|\\.)*+"?|{_QUOTED_OR_COMMENT}', re.DOTALL)
_LATER_WRITE: Final = re.compile(r";\s*+(?:insert|update|delete|merge|replace|truncate|call|do)\b", re.IGNORECASE)
_PILLARBOX_TABLES: Final = re.compile(r"pillarbox_(?:inbox_event|(?!inbox_)\w{0,30}(?:event|ready|parked)\b)")
_FUNCTION_CALL: Final = re.compile(r"(?<![\w$])([\w$]++)[`\"]?\s*+\(")

# The keywords, types and built-in functions that usually precede a parenthesis. A missing name costs only a query.
_BUILT_IN: Final = frozenset(
    {
        *("all", "and", "any", "as", "by", "distinct", "else", "exists", "filter", "from", "having", "in", "join"),
        *("lateral", "like", "not", "on", "or", "over", "select", "then", "union", "using", "values", "when", "where"),
        *("avg", "cast", "coalesce", "count", "lower", "max", "min", "now", "sum", "upper"),
        *("current_schema", "database", "version", "char", "decimal", "numeric", "varchar"),
    }
)


def looks_like_read(statement: str) -> bool:
    """Judge a statement by its keywords. It can still call a function that writes (`calls_writing_function`)."""
    if ";" in statement and any(map(_LATER_WRITE.search, _list_readings(statement))):
        return False
    if _READS.match(statement):
        return True

    # A string such as 'delete' does not make a query write.
    return bool(_STARTS_WITH_CTE.match(statement) and all(map(_READS.match, _list_readings(statement))))


def _list_readings(statement: str) -> list[str]:
    """Return the statement without quoted text and comments, once for each way that a database reads backslashes."""
    patterns = (_STANDARD_TEXT, _MYSQL_TEXT) if "\\" in statement else (_STANDARD_TEXT,)
    return [pattern.sub(" ", statement) for pattern in patterns]


def find_called_names(statement: str) -> list[str]:
    """Return the words in a statement that could be calls to stored functions, in lower case."""
    return [name for name in _FUNCTION_CALL.findall(statement.lower()) if name not in _BUILT_IN]


def writes_business_data(statement: str) -> bool:
    """Return False if a statement looks like a read, or writes an event or an inbox record."""
    return not looks_like_read(statement) and not _PILLARBOX_TABLES.search(statement)
