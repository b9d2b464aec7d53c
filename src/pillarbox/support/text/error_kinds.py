"""Decide which error texts describe the same error.

Nothing in a text says whether a number is a status code or an ID. So no number separates groups, and each group shows
the words that several of its errors share. A code repeats, and an ID usually does not.
"""

from __future__ import annotations

import re
from typing import Final

from pillarbox.support.text.masking import error_class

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

_MAY_VARY: Final = re.compile(
    r"""
    [\d@]  # A number, most IDs, or an email address. The others find a random ID that happens to have no digit:
    | [a-z][A-Z](?![a-z]{2})  # xKfQmb, but not NoSuchKey
    | [a-z]_[a-z]*[A-Z]  # req_Kfqmb
    | [A-Z]{12}  # QXKZPTMBWRAD
    """,
    re.VERBOSE,
)

_PART: Final = r"(?:[^\W\d]++-)*\w+"  # PB-064 is one word. 410-a8f3 is two, because it may be a code and an ID.
_WORD: Final = re.compile(  # A UUID, a version or a time is one word.
    rf"\w{{8}}(?:-\w{{4}}){{3}}-\w{{12}}\b|(?:\d{{4}}-\d\d-)?{_PART}(?:(?:[.@]|(?<=\d):(?=\d\d\b)){_PART})*"
)
_MAX_KIND_WORDS: Final = 100  # A long error is cut before it is stored, at a place that depends on its IDs.


def error_kind(error: str) -> str:
    """Return the class and the text of an error, without its SQL parameters and the words that may be numbers or IDs.

    >>> error_kind("Http404: the warehouse answered 410 for order 7 (request=a8Kf3)")
    'Http404: the warehouse answered for order'
    """
    message = _SQL_VALUE.sub(r"\g<before>", _remove_sql_details(error))
    name = error_class(message).partition(":")[0]
    words = [word for word in message.removeprefix(name).split() if not _MAY_VARY.search(word)]
    return name + " ".join(words[:_MAX_KIND_WORDS])


def error_words(error: str) -> set[str]:
    """Return the words of an error, without its SQL statement. Punctuation separates words.

    >>> sorted(error_words('{"status":503,"id":"ord-8f3"}'))
    ['503', 'id', 'ord-8f3', 'status']
    """
    return set(_WORD.findall(_remove_sql_details(error)))


def _remove_sql_details(error: str) -> str:
    return _SQL_DETAILS.split(error, maxsplit=1)[0]
