"""Translate the errors of database drivers to Pillarbox's exceptions, without revealing passwords."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from sqlalchemy import exc
from sqlalchemy.engine import URL, make_url

from pillarbox.db.errors import ErrorKind, classify_error, sqlstate_of
from pillarbox.db.urls import mask_database_url, may_hide_password
from pillarbox.errors import (
    AccessDeniedError,
    DatabaseBusyError,
    DatabaseError,
    DatabaseUnavailableError,
    InvalidUrlError,
    MissingDependencyError,
    PillarboxError,
    SchemaMismatchError,
    StatementRejectedError,
    TablesMissingError,
)
from pillarbox.support.text.commands import shell_quote
from pillarbox.support.text.masking import (
    MASK,
    list_options_after_password,
    mask_text,
)

_MAX_QUOTED_LENGTH: Final = 60
_MYSQL_CLIENT_ERRORS: Final = range(2000, 3000)
_PREPARED_STATEMENT_ERRORS: Final = ("26000", "42P05")
"""PostgreSQL's codes for a prepared statement that does not exist, or already exists."""
_UNKNOWN_OPTION_MESSAGES: Final = (
    "unexpected keyword argument '{}'",  # drivers that are written in Python or Cython
    "'{}' is an invalid keyword argument",  # mysqlclient
    'invalid connection option "{}"',  # libpq
)

_POOLER_ADVICE: Final = (
    "A pooler runs each transaction in a different session, which does not have this engine's prepared statements. Pass"
    " the URL instead of the engine, or configure the engine for PgBouncer as described in"
    " docs/operations/poolers-and-failover.md."
)
_INSTALL_COMMANDS: Final = {
    "pymysql": "pip install 'pillarbox[mysql]'",
    "psycopg": "pip install 'pillarbox[postgres]'",
    "psycopg2": "pip install psycopg2-binary",
    "mysqldb": "pip install mysqlclient",
    "cryptography": "pip install 'PyMySQL[rsa]'",
}


def translate_error(error: BaseException, url: str | URL) -> PillarboxError:
    """Return the Pillarbox exception for an error that occurred while using the database at ``url``.

    The result is an InvalidUrlError (PB-002), a MissingDependencyError (PB-003), or a DatabaseError.
    Its message does not contain the password.
    """
    if isinstance(error, PillarboxError):
        return error

    safe_url = mask_database_url(url)
    reason = server_message(error, url)
    if isinstance(error, ImportError):
        return missing_driver(error.name or "", safe_url)
    if isinstance(error, RuntimeError) and "cryptography" in str(error):
        return missing_driver("cryptography", safe_url)
    if isinstance(error, (exc.ArgumentError, exc.NoSuchModuleError, ValueError)):
        return InvalidUrlError(f"The database URL {safe_url} cannot be used: {reason}.")

    match classify_error(error):
        case ErrorKind.LOCK_CONFLICT:
            return DatabaseBusyError(f"{safe_url} refused the transaction because of a lock conflict: {reason}.")
        case ErrorKind.ACCESS_DENIED:
            return AccessDeniedError(f"{safe_url} refused access: {reason}.", fix=_masked_password_advice(url))
        case ErrorKind.NO_DATABASE:
            return TablesMissingError(
                f"The database of {safe_url} does not exist: {reason}.",
                fix="Create it, or correct the database name in the URL.",
            )
        case ErrorKind.NO_TABLE:
            return TablesMissingError(f"{safe_url} has no Pillarbox tables: {reason}.")
        case ErrorKind.NO_COLUMN:
            return SchemaMismatchError(f"The tables of {safe_url} have a different schema version: {reason}.")
        case ErrorKind.SERVER_SETTING:
            return StatementRejectedError(
                f"{safe_url} cannot be used: {reason}.", fix="Set binlog_format to ROW (or MIXED) on the server."
            )
        case ErrorKind.READ_ONLY:
            return DatabaseUnavailableError(
                f"{safe_url} does not accept writes: {reason}.",
                fix="Point the URL at the primary. After a failover, relays and consumers recover automatically.",
            )
        case _:
            return _translate_other_error(error, safe_url, reason)


def _translate_other_error(error: BaseException, safe_url: str, reason: str) -> DatabaseError:
    """Translate an UNAVAILABLE or UNKNOWN error. Advise checking the address only if the server did not answer."""
    code = _get_server_error_code(error)
    if code is None:
        return DatabaseUnavailableError(f"Cannot communicate with {safe_url}: {reason}.")

    if classify_error(error) is ErrorKind.UNAVAILABLE:
        return DatabaseUnavailableError(
            f"{safe_url} reported error {code}: {reason}.",
            fix="Resolve the cause that the server names, then try again. Relays and consumers retry automatically.",
        )

    statement = " ".join((getattr(error, "statement", None) or "").split())
    # Quote only the start of the statement. That identifies it without revealing any values.
    if len(statement) > _MAX_QUOTED_LENGTH:
        statement = statement[:_MAX_QUOTED_LENGTH] + "…"

    rejected = f"the statement `{statement}`" if statement else "a statement"
    fix = _POOLER_ADVICE if code in _PREPARED_STATEMENT_ERRORS else None
    return StatementRejectedError(f"{safe_url} rejected {rejected} with error {code}: {reason}.", fix=fix)


def _get_server_error_code(error: BaseException) -> int | str | None:
    """Return the error code that the server sent, or None if the error arose in the client or the network."""
    cause = getattr(error, "orig", None) or error
    if isinstance(cause, OSError):
        return None

    if cause.args and isinstance(cause.args[0], int):
        number = cause.args[0]
        if number <= 0 or number in _MYSQL_CLIENT_ERRORS:
            return None
        return number

    return sqlstate_of(cause) or getattr(cause, "sqlite_errorname", None) or None


def _masked_password_advice(url: str | URL) -> str | None:
    """Return advice if the URL's password is ``***``, which SQLAlchemy prints instead of the real password."""
    if make_url(url).password != MASK:
        return None
    return (
        f"The password in this URL is {MASK}, because str(engine.url) hides it. Pass the engine itself, or"
        " engine.url.render_as_string(hide_password=False)."
    )


def connect_with_known_options(url: URL, connect: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
    """Call a driver's ``connect``. Raise InvalidUrlError (PB-002) if it does not know one of the options."""
    try:
        return connect(*arguments, **options)
    except Exception as error:  # a TypeError, or the driver's own ProgrammingError
        possible_secrets = list_options_after_password(url.query)
        for name in options:
            is_unknown = any(message.format(name) in str(error) for message in _UNKNOWN_OPTION_MESSAGES)
            if is_unknown and name not in possible_secrets:
                raise InvalidUrlError(
                    f"The database driver does not know the option {name!r}.",
                    fix="Correct or remove it in the database URL or the connect arguments. JDBC's options do not"
                    " work in Python. For TLS, use the options in docs/operations/security.md.",
                ) from error

        # libpq reports a name with special characters as a syntax error.
        is_about_options = isinstance(error, TypeError) or type(error).__name__ == "ProgrammingError"
        if is_about_options and possible_secrets:
            raise InvalidUrlError(
                "The database driver refuses an option, whose name is hidden because it may be a part of the password.",
                fix="Write each & in a password as %26. To see the name, put the password after the other options.",
            ) from None
        raise


def missing_driver(module: str, safe_url: str) -> MissingDependencyError:
    """Return the error for a driver that cannot be imported, with the command that installs it."""
    fallback = f"pip install {shell_quote(module)}" if module else "Install the driver that the URL names."
    return MissingDependencyError(
        f"The database driver {module or '?'} for {safe_url} is not installed.",
        fix=_INSTALL_COMMANDS.get(module.split(".")[0].lower(), fallback),
    )


def server_message(error: BaseException, url: str | URL) -> str:
    """Return the message of the server or driver on one line, without the URL's password."""
    cause = error
    if isinstance(error, exc.DBAPIError) and error.orig is not None:
        cause = error.orig

    has_code_and_message = len(cause.args) > 1 and isinstance(cause.args[0], int)
    message = str(cause.args[1]) if has_code_and_message else str(cause)
    single_line = " ".join(message.split()) or type(cause).__name__
    return mask_text(_mask_password(single_line, url), 500).rstrip(".")


def _mask_password(text: str, url: str | URL) -> str:
    """Mask the URL's password in ``text``, unless the password is under 3 characters long or equals the user name."""
    try:
        parsed = make_url(url)
    except (exc.ArgumentError, ValueError):  # A port that is not a number is a ValueError.
        return text

    password = parsed.password
    if may_hide_password(parsed):
        # A driver quotes the host, the port and the database's name in its own ways.
        return "the reason is hidden, because the URL's password may have an '@' that is not written as %40"
    if not password or len(password) < 3 or password == parsed.username:
        return text
    return text.replace(password, MASK)
