"""Explain why Pillarbox's own connection fails while the consumer's engine works.

The heartbeat, pauses and pruning use a separate, synchronous connection. It gets the engine's address and connect
arguments (`db/connections/credentials.py`), but not everything that an application can do to log in.
"""

from __future__ import annotations

from typing import Final

from pillarbox.db.connections.credentials import Database, read_fixed_arguments, url_of
from pillarbox.db.error_translation import server_message
from pillarbox.db.errors import is_missing_privilege
from pillarbox.errors import (
    AccessDeniedError,
    DatabaseUnavailableError,
    InvalidConsumerError,
    InvalidUrlError,
    PillarboxError,
)

_PREFIX: Final = "The consumer's engine works, but Pillarbox's own connection to its database fails"

_ROLE_FIX: Final = (
    "That connection runs neither `connect` listeners nor init_command, so it does not SET ROLE. Grant the privileges"
    " to the user itself, or make the role its default: `ALTER ROLE user SET role = name` on PostgreSQL, or"
    " `SET DEFAULT ROLE` on MySQL and MariaDB."
)
_PASSFILE_FIX: Final = "That connection ignores asyncpg's passfile. Put the file's path in the variable PGPASSFILE."
_PASSWORD_FIX: Final = (
    "Set the password in the URL, in connect_args or in a do_connect listener. In a Django backend, set it in"
    " get_connection_params, not in get_new_connection. If the password has changed, restart with the new one."
)
_OUTAGE_FIX: Final = (
    "Check that the server or its pooler accepts more connections, and that the engine's URL or connect_args have the"
    " server's address."
)
_OPTION_FIX: Final = (
    "That connection is synchronous, and uses psycopg or PyMySQL in place of an async driver. Give the engine only"
    " options and do_connect listeners that work with both drivers. See docs/getting-started/installation.md."
)


def explain_failure(error: Exception, database: Database, *, has_worked: bool) -> PillarboxError:
    """Return an error that names both connections. A consumer waits after a `DatabaseError`, and otherwise ends.

    Args:
        error: The error of Pillarbox's own connection.
        database: The consumer's engine or URL.
        has_worked: Whether that connection has worked before, which proves that the set-up is supported.
    """
    if not isinstance(error, PillarboxError):  # from the application's listener, or from the driver
        message = f"{_PREFIX}: {type(error).__name__}: {server_message(error, url_of(database))}."
        error_class = DatabaseUnavailableError if has_worked else InvalidConsumerError
        return error_class(message, fix=_OPTION_FIX)

    message = f"{_PREFIX}: {error.message}"
    if isinstance(error, AccessDeniedError):
        return _explain_denial(error, message, database, has_worked=has_worked)
    if isinstance(error, DatabaseUnavailableError):
        return type(error)(message, fix=_OUTAGE_FIX)
    if isinstance(error, InvalidUrlError) and error.__cause__:  # The driver has rejected an option.
        return InvalidUrlError(message, fix=_OPTION_FIX)
    return type(error)(message, fix=error.fix)


def _explain_denial(error: AccessDeniedError, message: str, database: Database, *, has_worked: bool) -> PillarboxError:
    arguments = read_fixed_arguments(database)
    if is_missing_privilege(error):
        fix = _ROLE_FIX
    elif arguments and "passfile" in arguments:
        fix = _PASSFILE_FIX
    else:
        fix = _PASSWORD_FIX

    # A listener or a function may return another token next time, so a retry can succeed.
    has_token = arguments is None or callable(arguments.get("password"))
    may_recover = has_worked or (has_token and not is_missing_privilege(error))
    error_class = AccessDeniedError if may_recover else InvalidConsumerError
    return error_class(message, fix=fix)
