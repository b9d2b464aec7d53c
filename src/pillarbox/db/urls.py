"""Parse, check and mask database URLs. Errors never contain a password."""

from __future__ import annotations

import os
import re
from typing import Final

from sqlalchemy import exc
from sqlalchemy.engine import URL, make_url

from pillarbox.errors import (
    InvalidUrlError,
    TablesMissingError,
)
from pillarbox.support.text.masking import (
    MASK,
    has_misplaced_at,
    mask_whole_url,
    may_end_password,
)

_OPTION_AS_PASSWORD: Final = re.compile(r"[0-9]{1,5}(?:/[^?]*+)?\?[^=]*+=")
"""Matches a parsed password that is really the URL's port, database and options.

In ``user@host:5432/db?password=a@b``, SQLAlchemy takes ``5432/db?password=a`` as the password.
"""
_PASSWORD_OPTION: Final = re.compile(r"[?&]\w{0,10}passw(?:or)?d=")
_EMPTY_PASSWORD_OPTION: Final = re.compile(f"{_PASSWORD_OPTION.pattern}&")


def parse_url(url: str | URL) -> URL:
    """Parse a database URL.

    Raises:
        InvalidUrlError: The URL is malformed, or part of its password would be mistaken for the host (PB-002).
    """
    try:
        stripped = url.rstrip() if isinstance(url, str) else url  # Secret files often end with a newline.
        parsed = make_url(stripped)
    except (exc.ArgumentError, ValueError):  # A port that is not a number is a ValueError.
        # SQLAlchemy's message can quote the URL with its password. "from None" keeps it out of the traceback.
        raise InvalidUrlError(f"The database URL {mask_database_url(url)} cannot be parsed.") from None

    # An engine keeps only the parsed URL. After "?password=a@b", its host is the end of that password.
    if not isinstance(url, str) and _PASSWORD_OPTION.search(f"{parsed.username}:{parsed.password}"):
        raise InvalidUrlError(
            "The engine's URL has an '@' that is not percent-encoded in its password option.",
            fix="Write each @ in a password or an option as %40.",
        )

    # SQLAlchemy ends the password at the first "@" and treats the rest as the host. That part of the password would
    # then appear in DNS queries and error messages.
    has_unescaped_at = "@" in (parsed.host or "")
    if not isinstance(url, str) and parsed.password is not None and may_end_password(parsed.database or ""):
        raise InvalidUrlError(
            "The engine's database name contains an '@', so it may be the end of a password that is not encoded.",
            fix="Write each @ in a password as %40, and each / as %2F. If the name is right, pass the password in"
            " connect_args instead of the URL.",
        )

    if isinstance(url, str) and parsed.password is not None:
        _scheme, _user, after_user = url.split(":", 2)
        _password, _, location = after_user.partition("@")
        has_at_in_location = "@" in location.partition("?")[0] or has_misplaced_at(f"database://{location}")
        if has_at_in_location or _OPTION_AS_PASSWORD.match(parsed.password):
            has_unescaped_at = True
    elif isinstance(url, str) and "=" in (parsed.username or "").partition("?")[2]:  # host?password=a@b
        has_unescaped_at = True

    if has_unescaped_at:
        raise InvalidUrlError(
            f"The database URL {mask_database_url(url)} has an '@' that is not percent-encoded.",
            fix="Write each @ in a password or an option as %40.",
        )

    # SQLAlchemy drops an empty option, so later errors could not tell that the next one may be the password.
    has_empty_password = isinstance(url, str) and _EMPTY_PASSWORD_OPTION.search(url)
    if has_empty_password and f"&{MASK}" in mask_database_url(url):  # An option that is not well known follows.
        raise InvalidUrlError(
            f"The database URL {mask_database_url(url)} has an empty password option.",
            fix="Write each & in a password as %26, or remove the option.",
        )

    return parsed


def may_hide_password(url: URL) -> bool:
    """Return whether the host or the database's name may be a part of a password whose "@" is not encoded."""
    return url.password is not None and ("@" in (url.host or "") or may_end_password(url.database or ""))


def mask_database_url(url: str | URL) -> str:
    """Return the URL as text that is safe to print."""
    if not isinstance(url, str):
        url = url.render_as_string(hide_password=False)
    return mask_whole_url(url)


def require_sqlite_file(url: str | URL) -> None:
    """Raise TablesMissingError if an SQLite file is missing. Connecting to a mistyped path would create the file."""
    if not str(url).startswith("sqlite") or parse_url(url).get_backend_name() != "sqlite":
        return

    name = parse_url(url).database
    if not name or name == ":memory:" or name.startswith("file:"):
        return

    # Path.exists() is unsuitable, because it raises an error if the name is too long.
    if not os.path.exists(name):
        raise TablesMissingError(f"There is no SQLite file {name}.")
