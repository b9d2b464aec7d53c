"""What a database error means: try again, wait for the server, or stop because something is wrong.

The drivers' own codes decide, never their wording, except where there is no code (PostgreSQL's refusals at connect).
"""

from __future__ import annotations

import re
from enum import Enum
from typing import Final

from sqlalchemy import exc
from sqlalchemy.engine import URL, make_url

from pillarbox.errors import (
    AccessDeniedError,
    DatabaseBusyError,
    DatabaseUnavailableError,
    InvalidUrlError,
    MissingDependencyError,
    PillarboxError,
    SchemaMismatchError,
    StatementRejectedError,
    TablesMissingError,
)
from pillarbox.masking import MASK, mask_url, mask_whole_url


class ErrorKind(Enum):
    """The classes of database errors that make a difference to us."""

    LOCK_CONFLICT = "a lock conflict: the transaction was undone and may be run again"
    UNAVAILABLE = "the connection or the server is gone, or the server has no room"
    READ_ONLY = "this server does not take writes: a replica, or a failover is under way"
    ACCESS_DENIED = "user, password or permission"
    NO_DATABASE = "the URL names a database that does not exist"
    NO_TABLE = "the tables are not there"
    NO_COLUMN = "the tables are of another schema version"
    SERVER_SETTING = "a setting of the server makes it refuse our statements"
    UNKNOWN = "none of these: an application sees it as it is, a relay waits for its end"


_MYSQL: Final = {
    **dict.fromkeys((1205, 1213, 1020, 1614, 3101, 3572), ErrorKind.LOCK_CONFLICT),
    **dict.fromkeys((1290, 1792, 1836), ErrorKind.READ_ONLY),
    **dict.fromkeys(
        (1044, 1045, 1130, 1142, 1143, 1227, 1251, 1698, 1820, 1862, 2059, 3118, 4151), ErrorKind.ACCESS_DENIED
    ),
    1049: ErrorKind.NO_DATABASE,
    1665: ErrorKind.SERVER_SETTING,  # binlog_format STATEMENT with READ COMMITTED
    1146: ErrorKind.NO_TABLE,
    1054: ErrorKind.NO_COLUMN,
    # Full disk or memory, too many connections, shutting down, time limit of a statement, cluster not ready.
    **dict.fromkeys((3, 1021, 1037, 1038, 1040, 1041, 1047, 1053, 1077, 1114, 1129, 1135, 1152), ErrorKind.UNAVAILABLE),
    **dict.fromkeys(
        (1158, 1159, 1160, 1161, 1180, 1184, 1203, 1226, 1317, 1927, 1969, 3024, 3032, 4031), ErrorKind.UNAVAILABLE
    ),
    **dict.fromkeys((2002, 2003, 2005, 2006, 2013, 2014, 2026, 2045, 2055), ErrorKind.UNAVAILABLE),
    **dict.fromkeys((9001, 9002, 9006), ErrorKind.UNAVAILABLE),  # ProxySQL: no server behind it, or none in time
}
_MYSQL_CLIENT_ERRORS: Final = range(2000, 3000)
_MYSQL_FULL: Final = (3, 1021, 1114)
_POSTGRES_FULL: Final = "53100"
_POSTGRES: Final = {
    **dict.fromkeys(("40001", "40P01", "55P03"), ErrorKind.LOCK_CONFLICT),
    "25006": ErrorKind.READ_ONLY,
    **dict.fromkeys(("28000", "28P01", "42501"), ErrorKind.ACCESS_DENIED),
    "3D000": ErrorKind.NO_DATABASE,
    **dict.fromkeys(("42P01", "3F000"), ErrorKind.NO_TABLE),
    "42703": ErrorKind.NO_COLUMN,
    "25P03": ErrorKind.UNAVAILABLE,
}
_PREPARED_ELSEWHERE: Final = ("26000", "42P05")
"""PostgreSQL knows no prepared statement of this name, or has another one."""
_POSTGRES_LOST_CLASSES: Final = ("08", "53", "57", "58")
_SQLITE: Final = {
    **dict.fromkeys((5, 6), ErrorKind.LOCK_CONFLICT),
    **dict.fromkeys((3, 8, 23), ErrorKind.ACCESS_DENIED),
    **dict.fromkeys((10, 11, 13, 14, 26), ErrorKind.UNAVAILABLE),
}
_REFUSED_AT_CONNECT: Final = re.compile(
    r"authentication failed|no password supplied|no pg_hba\.conf entry|role .{1,200} does not exist|permission denied"
    r"|not permitted to log in",
    re.I,
)
_NO_DATABASE_AT_CONNECT: Final = re.compile(r"database .{1,200} does not exist", re.I)
_OPTION_AS_PASSWORD: Final = re.compile(r"[0-9]{1,5}(?:/[^?]*+)?\?[^=]*+=")  # from user@host:5432/db?password=a@b

_PREPARE_NOTHING: Final = (
    "A pooler gives each transaction another connection, where this engine's prepared statements are not: give the URL"
    " instead of the engine, or make the engine as docs/in-the-field.md says about PgBouncer."
)
_INSTALL: Final = {
    "pymysql": "pip install 'pillarbox[mysql]'",
    "psycopg": "pip install 'pillarbox[postgres]'",
    "cryptography": "pip install 'PyMySQL[rsa]'",
}


def classify_error(error: BaseException) -> ErrorKind:
    """The class of an error that SQLAlchemy or a driver raised."""
    if isinstance(error, (exc.TimeoutError, OSError)):
        return ErrorKind.UNAVAILABLE
    if isinstance(error, exc.DBAPIError):
        if error.connection_invalidated:
            return ErrorKind.UNAVAILABLE
        return classify_error(error.orig) if error.orig is not None else ErrorKind.UNKNOWN
    return _fault_of_driver(error)


def rejects_all_writes(error: BaseException) -> bool:
    """True when the server is read-only or its disk is full: whoever writes next is refused, too."""
    if not isinstance(error, exc.DBAPIError) or error.orig is None:
        return False
    state = getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None)
    code = error.orig.args[0] if error.orig.args else None
    return classify_error(error) is ErrorKind.READ_ONLY or code in _MYSQL_FULL or state == _POSTGRES_FULL


def _fault_of_driver(error: BaseException) -> ErrorKind:
    if error.args and isinstance(error.args[0], int):  # before sqlstate, which PyMySQL has, too, and which says less
        return _MYSQL.get(error.args[0], ErrorKind.UNKNOWN)
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if isinstance(state, str):
        return _POSTGRES.get(state) or (
            ErrorKind.UNAVAILABLE if state[:2] in _POSTGRES_LOST_CLASSES else ErrorKind.UNKNOWN
        )
    code = getattr(error, "sqlite_errorcode", None)
    if isinstance(code, int):
        return _SQLITE.get(code & 0xFF) or _sqlite_by_text(str(error))
    return _without_code(error)


def _sqlite_by_text(text: str) -> ErrorKind:
    # SQLite has one code, 1, for everything that is wrong with a statement.
    if text.startswith("no such table"):
        return ErrorKind.NO_TABLE
    return ErrorKind.NO_COLUMN if "no such column" in text or "has no column named" in text else ErrorKind.UNKNOWN


def _without_code(error: BaseException) -> ErrorKind:
    # PyMySQL's InternalError without a code: what came from the server is not its protocol, the connection broke off.
    if type(error).__name__ not in {"OperationalError", "ConnectionTimeout", "InterfaceError", "InternalError"}:
        return ErrorKind.UNKNOWN
    text = str(error)
    if _NO_DATABASE_AT_CONNECT.search(text):
        return ErrorKind.NO_DATABASE
    return ErrorKind.ACCESS_DENIED if _REFUSED_AT_CONNECT.search(text) else ErrorKind.UNAVAILABLE


def translate_error(error: BaseException, url: str | URL) -> PillarboxError:
    """The sentence for a user about an error met while using the database at ``url``; passwords are masked.

    InvalidUrlError (PB-002), MissingDependencyError (PB-003), or a DatabaseUnavailableError (PB-004): TablesMissingError (PB-006), SchemaMismatchError
    (PB-007), AccessDeniedError (PB-008), DatabaseBusyError (PB-031) and StatementRejectedError (PB-157) are kinds of it.
    """
    if isinstance(error, PillarboxError):
        return error
    where, reason = mask_database_url(url), server_message(error, url)
    if isinstance(error, ImportError):
        return missing_driver(error.name or "", where)
    if isinstance(error, RuntimeError) and "cryptography" in str(error):
        return missing_driver("cryptography", where)
    if isinstance(error, (exc.ArgumentError, exc.NoSuchModuleError, ValueError)):
        return InvalidUrlError(f"The database URL {where} cannot be used: {reason}.")
    match classify_error(error):
        case ErrorKind.LOCK_CONFLICT:
            return DatabaseBusyError(f"{where} refused the transaction because of a lock conflict: {reason}.")
        case ErrorKind.ACCESS_DENIED:
            return AccessDeniedError(f"{where} refused access: {reason}.", fix=_hidden(url))
        case ErrorKind.NO_DATABASE:
            return TablesMissingError(
                f"The database of {where} does not exist: {reason}.", fix="Create it, or correct the URL's last part."
            )
        case ErrorKind.NO_TABLE:
            return TablesMissingError(f"{where} has no Pillarbox tables: {reason}.")
        case ErrorKind.NO_COLUMN:
            return SchemaMismatchError(f"The tables of {where} are of another version: {reason}.")
        case ErrorKind.SERVER_SETTING:
            return DatabaseUnavailableError(
                f"{where} cannot be used: {reason}.", fix="Set binlog_format to ROW (or MIXED) on the server."
            )
        case ErrorKind.READ_ONLY:
            return DatabaseUnavailableError(
                f"{where} does not take writes: {reason}.",
                fix="Point the URL at the primary; after a failover it recovers alone.",
            )
        case _:
            return _other_error(error, where, reason)


def _other_error(error: BaseException, where: str, reason: str) -> DatabaseUnavailableError:
    """Suggest checking the address only if the server did not answer."""
    code = _server_code(error)
    if code is None:
        return DatabaseUnavailableError(f"{where} does not answer as it should: {reason}.")
    if classify_error(error) is ErrorKind.UNAVAILABLE:
        return DatabaseUnavailableError(
            f"{where} reported error {code}: {reason}.",
            fix="Resolve the cause that the server names, then try again. Relays and consumers retry automatically.",
        )
    statement = " ".join((getattr(error, "statement", None) or "").split())
    # Only the beginning: it identifies the statement, and values come later.
    rejected = f"the statement `{statement[:60]}{'…' if statement[60:] else ''}`" if statement else "a statement"
    return StatementRejectedError(
        f"{where} rejected {rejected} with error {code}: {reason}.",
        fix=_PREPARE_NOTHING if code in _PREPARED_ELSEWHERE else None,
    )


def _server_code(error: BaseException) -> int | str | None:
    """Return the error code that the server sent, or None if the error arose in the client or the network."""
    cause = getattr(error, "orig", None) or error
    if isinstance(cause, OSError):
        return None
    if cause.args and isinstance(cause.args[0], int):
        return None if cause.args[0] <= 0 or cause.args[0] in _MYSQL_CLIENT_ERRORS else cause.args[0]
    codes = (getattr(cause, name, None) for name in ("sqlstate", "pgcode", "sqlite_errorname"))
    return next(filter(None, codes), None)


def _hidden(url: str | URL) -> str | None:
    """What to do about a password that SQLAlchemy hid before it came here; None where that was not so."""
    if make_url(url).password != MASK:
        return None
    return (
        f"The password in this URL is {MASK}: str(engine.url) hides it. Give the engine itself, or"
        " engine.url.render_as_string(hide_password=False)."
    )


def missing_driver(module: str, where: str) -> MissingDependencyError:
    """The error for a client library that cannot be imported, with the line that installs it."""
    install = _INSTALL.get(
        module.split(".")[0].lower(), f"pip install {module}" if module else "install the driver of the URL"
    )
    return MissingDependencyError(
        f"The database driver {module or '?'} for {where} is not installed.", fix=f"{install}"
    )


def parse_url(url: str | URL) -> URL:
    """Parse a database URL. Raises InvalidUrlError (PB-002) if that fails, or would take part of a password for the host."""
    try:
        parsed = make_url(url.rstrip() if isinstance(url, str) else url)  # a secret's file ends with a newline
    except (exc.ArgumentError, ValueError):  # a port that is not a number is a ValueError
        # SQLAlchemy's message quotes the text, so it must not appear in a traceback either.
        raise InvalidUrlError(f"The database URL {mask_database_url(url)} cannot be parsed.") from None
    # SQLAlchemy ends the password at the first "@". The driver would look up the rest in DNS and quote it in errors.
    misplaced = "@" in (parsed.host or "")
    if isinstance(url, str) and parsed.password is not None:
        misplaced |= any("@" in part for part in (parsed.database or "", *parsed.query))
        misplaced |= _OPTION_AS_PASSWORD.match(parsed.password) is not None
    if misplaced:
        raise InvalidUrlError(
            f"The database URL {mask_database_url(url)} has an '@' that is not percent-encoded.",
            fix="Write each @ in a password or an option as %40.",
        )
    return parsed


def mask_database_url(url: str | URL) -> str:
    """The parts of the URL that are safe to print."""
    return mask_whole_url(url if isinstance(url, str) else url.render_as_string(hide_password=False))


def server_message(error: BaseException, url: str | URL) -> str:
    """Return the message of the server or driver on one line, without the URL's password."""
    found = error.orig if isinstance(error, exc.DBAPIError) and error.orig is not None else error
    arguments = found.args
    text = str(arguments[1]) if len(arguments) > 1 and isinstance(arguments[0], int) else str(found)
    first = " ".join(text.split()) or type(found).__name__
    return mask_url(_without_secrets(first, url), 500).rstrip(".")


def _without_secrets(text: str, url: str | URL) -> str:
    try:
        parsed = make_url(url)
    except (exc.ArgumentError, ValueError):  # a port that is no number is a ValueError
        return text
    password = parsed.password
    return text.replace(password, MASK) if password and len(password) > 2 and password != parsed.username else text
