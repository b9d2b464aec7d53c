"""Read what the text of a statement shows, once for all rules. Stored procedures and functions are not examined."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any, Final, Literal, NamedTuple

_MAX_CACHED: Final = 2_048

# MySQL runs the text in a comment such as /*!40000 ALTER TABLE ... */, so only the start of that comment is skipped.
_LEADING: Final = re.compile(r"(?>[\s(]|/\*M?!\d*|/\*.*?\*/|(?:--|#)[^\n]*\n)*+", re.DOTALL)
_FIRST_WORDS: Final = re.compile(r"(?:[\w$@.\"`]++\s*+){0,4}")
_QUOTED: Final = r"(['\"`]|(?<![\w$])\$(?!\d)\w*+\$).*?(?:\1|\Z)|--[^\n]*+|/\*.*?(?:\*/|\Z)"
_ESCAPED: Final = r"'(?:[^'\\]|\\.|'')*+'?"
_STANDARD_TEXT: Final = re.compile(rf"(?<![\w$])e{_ESCAPED}|{_QUOTED}", re.DOTALL)
_MYSQL_TEXT: Final = re.compile(rf'{_ESCAPED}|"(?:[^"\\]|\\.)*+"?|/\*m?!\d*|#[^\n]*+|{_QUOTED}', re.DOTALL)

# The following patterns match text in lower case.
_READ: Final = re.compile(
    r"(?:(?:with|set\s++statement|explain(?=.*\banaly[sz]e\b))(?!.*\b(?:insert|update|delete|merge)\b)"
    r"|set(?!\s++statement\b)|explain(?!.*\banaly[sz]e\b)"  # The forms above run the statement that they contain.
    r"|select|show|values|describe|desc|use|pragma|reset|discard|(?:un)?listen|declare|close|deallocate"
    r"|begin(?!\s++not\b)|start|commit|end|savepoint|release|rollback|xa"
    r"|(?P<unknown>(?:un)?lock|analyze|fetch|prepare|kill))\b",
    re.DOTALL,
)
_CHANGES_ROWS: Final = re.compile(r"(?:insert|update|delete|replace|load)\b")
_OWN_TABLE: Final = re.compile(r"pillarbox_(?:(inbox_event)|(?!inbox_)\w{0,30}(?:event|ready|parked)\b)")
_FUNCTION_CALL: Final = re.compile(r"(?<![\w$])([\w$]++)[`\"]?\s*+\(")
# On PostgreSQL, INTO creates a table. After SQL_CALC_FOUND_ROWS, it would be too late to read the server's counters.
_NEEDS_SERVER: Final = re.compile(r"\b(?:into|sql_calc_found_rows)\b")
_USES_LAST_RESULT: Final = re.compile(r"\b(?:found_rows|row_count)\s*+\(|^show\s++(?:warnings|errors)")

_EXPLICIT_END: Final = (
    r"commit|end|abort|rollback(?!(?:\s+(?:work|transaction))?\s+to\b)|prepare\s+transaction|xa\s+(?:prepare|commit)"
)
# From "Statements That Cause an Implicit Commit" in MySQL's manual. They commit even if they then fail.
_IMPLICIT_COMMIT: Final = (
    r"(?:create|drop)(?!(?:\s+or\s+replace)?\s+temporary\b|\s+prepare\b)|alter|rename|truncate|lock|grant|revoke"
    r"|(?:analyze|check|optimize|repair)\s+(?:(?:local|no_write_to_binlog)\s+)?tables?"
    r"|flush|reset(?!\s+persist\b)|(?:cache|load)\s+index|install|uninstall|set\s+password"
    r"|start\s+transaction|begin(?!\s+not\b)"
    r"|set\s+(?:session\s+|@@(?:session\.)?)?autocommit\s*=\s*(?:1|on|true)"
)
_ENDS: Final = re.compile(rf"(?:{_EXPLICIT_END})\b")
_ENDS_ON_MYSQL: Final = re.compile(rf"(?:{_EXPLICIT_END}|{_IMPLICIT_COMMIT})\b")
_HAS_BODY: Final = re.compile(r"\bbegin\s++atomic\b")
_SAVEPOINT: Final = re.compile(
    r"(?:(savepoint|release)|(rollback)(?:\s++(?:work|transaction))?\s++to)\s++(?:savepoint\s++)?[`\"]?([^\s`\";]++)"
)

_SETS_STATE: Final = re.compile(
    r"(set(?:\s+(?:local|transaction|constraints|statement))?|reset|use|discard|listen|prepare|attach"
    r"|create\s+(?:local\s+|global\s+)?temp(?:orary)?|declare(?=.*\bwith\s+hold\b)|pragma(?=.*=))\b",
    re.DOTALL,
)
_BLOCK_SEPARATOR: Final = re.compile(r";|\b(?:begin|then|else|loop)\b")
_SETS_VARIABLE: Final = re.compile(r"@\w+\s*:=|into\s+@")
_TAKES_LOCK: Final = re.compile(r"(?:advisory_lock(?:_shared)?|get_lock)\s*\(")
_BRACKET_OR_COMMA: Final = re.compile(r"set_config\s*+\(|[(),]")
_IS_LOCAL: Final = re.compile(r"\s*+(?:is_local\s*+[=:][>=]\s*+)?(?:cast\()?(?:%\((\w++)\)s|\$(\d++)|(%s|[\w']++))")
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "'true'", "'t'", "'on'", "'1'"), True),
    **dict.fromkeys(("false", "'false'", "'f'", "'off'", "'0'"), False),
}

# The keywords, types and built-in functions that usually precede a parenthesis. A missing name costs only a query.
_BUILT_IN: Final = frozenset(
    {
        *("all", "and", "any", "as", "by", "distinct", "else", "exists", "filter", "from", "having", "in", "join"),
        *("lateral", "like", "not", "on", "or", "over", "select", "then", "union", "using", "values", "when", "where"),
        *("avg", "cast", "coalesce", "count", "lower", "max", "min", "now", "sum", "upper"),
        *("current_schema", "database", "version", "found_rows", "row_count", "char", "decimal", "numeric", "varchar"),
    }
)

Effect = Literal["none", "unknown", "data", "event", "record"]
"""What a statement seems to write: business data, an event or an inbox record. A function call is "unknown"."""

WRITES: Final[tuple[Effect, ...]] = ("data", "event", "record")


class State(IntEnum):
    """The longest-lasting state that a statement leaves on its connection."""

    NONE = 0
    TRANSACTION = 1
    CONNECTION = 2
    SETTING = 3  # A setting of PostgreSQL that outlasts the transaction. A pooler would pass it to other clients.


class Statement(NamedTuple):
    """What the text of a statement shows.

    Attributes:
        words: Its first keywords and names. They contain no values, which can be secret.
        command: The first word, in lower case.
        changes_rows: It is an INSERT, UPDATE, DELETE, REPLACE or LOAD.
        ends_transaction: It is a COMMIT, a ROLLBACK, one of their synonyms, or a statement that MySQL commits.
        savepoint: The command ("savepoint", "release" or "rollback") and the name, if it acts on a savepoint.
        takes_lock: It asks for an advisory lock that outlasts the transaction.
        needs_last_result: A query of Pillarbox's own would change a value such as MySQL's ``FOUND_ROWS()``.
        is_streamed: The driver fetches its rows later, so no other statement may follow it at once.
    """

    words: tuple[str, ...]
    command: str
    effect: Effect
    changes_rows: bool
    ends_transaction: bool
    savepoint: tuple[str, str] | None
    state: State
    takes_lock: bool
    needs_last_result: bool
    is_streamed: bool = False

    def describe(self, word_count: int = 3) -> str:
        return " ".join(self.words[:word_count])


_cache: Final[dict[tuple[int, str], Statement]] = {}  # The key is a hash, because the text can contain personal data.


def read_statement(sql: object, vendor: str, parameters: Any = None) -> Statement:
    """Read a statement. Anything but a string counts as a write.

    >>> [read_statement(sql, "mysql").ends_transaction for sql in ("/* why */ TRUNCATE t", "ROLLBACK TO s")]
    [True, False]
    >>> [read_statement(sql, "postgresql").effect for sql in ("SELECT 1", "SELECT pay(1)", "LOCK t; DELETE FROM t")]
    ['none', 'unknown', 'data']
    """
    text = str(sql)
    key = hash(text), vendor
    if statement := _cache.get(key):
        return statement

    text = text[_LEADING.match(text).end() :]  # type: ignore[union-attr]
    statement = _read(text, vendor, parameters)
    if not (statement.state and parameters):  # The state can depend on the parameters.
        if len(_cache) >= _MAX_CACHED:
            _cache.clear()
        _cache[key] = statement
    return statement


def _read(text: str, vendor: str, parameters: Any) -> Statement:
    words = tuple(_FIRST_WORDS.match(text)[0].split()[:3])  # type: ignore[index]
    code = text = text.lower()

    # Removing quoted text and comments is slow, and most statements are judged by their first keyword alone.
    if text.startswith(("with", "explain", "set")) or any(hint in text for hint in (";", "@", "_lock", "set_config")):
        pattern = _MYSQL_TEXT if vendor == "mysql" else _STANDARD_TEXT
        code = pattern.sub(lambda quoted: quoted[0] if quoted[0] in _BOOLEANS else " ", text)

    parts = [stripped for part in code.split(";") if (stripped := part.lstrip("( \t\r\n"))] or [""]
    # On PostgreSQL, END means COMMIT, except after the body of a function.
    commits = ("commit", "end") if vendor == "postgresql" and not _HAS_BODY.search(code) else ("commit",)
    commits_later = any(part.startswith(commits) for part in parts[1:])
    effect = _find_effect(text, parts)
    state_parts = parts
    if vendor == "postgresql" and any(part.startswith("do") for part in parts):  # It runs the text between its $$.
        body = _STANDARD_TEXT.sub(" ", text.replace("$", " "))
        code, state_parts = text, [part.lstrip() for part in _BLOCK_SEPARATOR.split(body)]

    savepoint = _SAVEPOINT.match(text)
    return Statement(
        words,
        command=words[0].lower() if words else "",
        effect="data" if commits_later and effect == "unknown" else effect,
        changes_rows=any(map(_CHANGES_ROWS.match, parts)),
        ends_transaction=commits_later or bool((_ENDS_ON_MYSQL if vendor == "mysql" else _ENDS).match(parts[0])),
        savepoint=(savepoint[1] or savepoint[2], savepoint[3]) if savepoint else None,
        state=max(_list_states(code, state_parts, vendor, parameters), default=State.NONE),
        takes_lock="_lock" in code and bool(_TAKES_LOCK.search(code)),
        needs_last_result=vendor == "mysql" and bool(_USES_LAST_RESULT.search(code)),
    )


def _find_effect(text: str, parts: list[str]) -> Effect:
    reads = [read for part in parts if (read := _READ.match(part))]
    if len(reads) < len(parts):
        own_table = _OWN_TABLE.search(text)
        if own_table is None:
            return "data"
        return "record" if own_table[1] else "event"

    calls_function = not _BUILT_IN.issuperset(_FUNCTION_CALL.findall(text))
    may_write = calls_function or len(parts) > 1 or reads[0]["unknown"] or _NEEDS_SERVER.search(text)
    return "unknown" if may_write else "none"


def _list_states(code: str, parts: list[str], vendor: str, parameters: Any) -> Iterator[State]:
    is_postgres = vendor == "postgresql"
    for part in parts:
        match = _SETS_STATE.match(part)
        command = " ".join(match[1].split()) if match else ""
        if command == "set" or (command == "set local" and not is_postgres):  # On MySQL, LOCAL means SESSION.
            yield State.SETTING if is_postgres else State.CONNECTION
        elif command:
            yield State.TRANSACTION if command.startswith("set ") or "on commit drop" in part else State.CONNECTION

    if "@" in code and _SETS_VARIABLE.search(code):
        yield State.CONNECTION

    if is_postgres and "set_config" in code:
        for start in _find_last_arguments(code):
            is_local = _read_boolean(code, start, parameters)
            yield {True: State.TRANSACTION, False: State.SETTING, None: State.CONNECTION}[is_local]


def _find_last_arguments(code: str) -> Iterator[int]:
    """Yield the position of the last argument of each ``set_config(name, value, is_local)``."""
    starts: list[int | None] = []  # For each open parenthesis of such a call, the position of its latest argument.
    for token in _BRACKET_OR_COMMA.finditer(code):
        if token[0].endswith("("):
            starts.append(None if token[0] == "(" else token.end())
        elif token[0] == ",":
            if starts and starts[-1] is not None:
                starts[-1] = token.end()
        elif starts and (start := starts.pop()) is not None:
            yield start


def _read_boolean(code: str, start: int, parameters: Any) -> bool | None:
    """Return the value of a literal or a placeholder, or None for any other expression."""
    match = _IS_LOCAL.match(code, start)
    name, number, word = match.groups() if match else (None, None, "")
    value: object = _BOOLEANS.get(word)
    if isinstance(parameters, Mapping):
        value = next((given for key, given in parameters.items() if str(key).lower() == name), value)
    elif number or word == "%s":
        index = int(number) - 1 if number else code.count("%s", 0, start)
        value = parameters[index] if isinstance(parameters, list | tuple) and index < len(parameters) else None

    return value if isinstance(value, bool) else None
