"""Decide which error texts describe the same error."""

from __future__ import annotations

import re
from typing import Final

_SQL_DETAILS: Final = re.compile(r" (?:\[SQL: |LINE \d+: |DETAIL: +(?:Key \(|Failing row |Process \d)|CONTEXT: )")
"""The start of the statement, the parameters or the row that SQLAlchemy and PostgreSQL append to an error."""

_SQL_VALUE: Final = re.compile(
    r"""
    (?P<before>
        Duplicate\ entry\ (?=')  # MySQL
        | [Ii]ncorrect\ \w{1,20}\ value:\ (?=')
        | invalid\ input\ (?:syntax|value)\ for\ [\w .]{1,80}:\ (?=")  # PostgreSQL
        | out\ of\ range:\ (?=")
        | value\ (?="[\d+-])
        | query\ argument\ \$\d{1,5}:\   # asyncpg
    )
    .*?(?=\ for\ (?:key|column)\ |\ is\ out\ of\ range|$)
    """,
    re.VERBOSE,
)
"""A parameter that the database quotes in its own message."""

_CODE_OR_NUMBER: Final = re.compile(
    r"""
    [0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}  # A UUID
    | (?P<code>
        (?i:(?:status|code|errno|state|(?<![a-z])(?:err|error|http(?:/[\d.]{1,3})?|exit|signal)))
            [\W_]{0,4}\d\w*+  # status=410, [Errno 111], SQLSTATE 42P01
        | \b(?i:answered|responded|replied|returned|received|said|gave|got|with|was|response)
            \W{1,3}[1-5]\d\d\b(?![,.]\d)  # answered 410
        | (?<=[:>]\ )(?<!KeyError:\ )[45]\d\d\b(?![,.]\d)  # WarehouseError: 410
        | (?<=[(\[])(?:[45]\d\d\b|\d{4,5}(?=,\ ['"]|\]))  # (410), (1062, "Duplicate entry")
        | \b[45]\d\d(?=\ [A-Z])  # 410 Gone
        | \b(?:PB-|ORA-|E)\d++\b  # PB-012, E1042
        | ^[A-Za-z_][\w.]*+(?=:|$)  # The exception's class, such as Http404
    )
    | \d[\d,.]*+
    """,
    re.VERBOSE,
)


def error_kind(error: str) -> str:
    """Return the text of an error without its SQL parameters, IDs and numbers. Statuses and error codes remain.

    >>> error_kind("RuntimeError: the warehouse answered 410 for order 7")
    'RuntimeError: the warehouse answered 410 for order #'
    """
    message = _SQL_DETAILS.split(error, maxsplit=1)[0]
    message = _SQL_VALUE.sub(r"\g<before>#", message)
    return _CODE_OR_NUMBER.sub(lambda match: match["code"] or "#", message)
