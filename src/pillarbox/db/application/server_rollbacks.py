"""Notice that MySQL has rolled back a connection's transaction. The next statement silently starts another one.

The listener applies to every engine from the import on, because the error can come before a process's first ``add``,
when the outbox does not know the engine yet.
"""

from __future__ import annotations

import weakref
from typing import Final, NamedTuple

from sqlalchemy import Connection, Engine, RootTransaction, event
from sqlalchemy.engine import ExceptionContext

from pillarbox.db.transaction_ends import ROLLS_BACK_ON_TIMEOUT_SQL, RollbackScope, find_mysql_rollback_scope

_ERROR_KEY: Final = "pillarbox.server_rollback"  # in Connection.info


class _RecordedError(NamedTuple):
    transaction: weakref.ref[RootTransaction]
    scope: RollbackScope


def was_rolled_back_by_server(connection: Connection) -> bool:
    """Return whether an error has rolled back the connection's current transaction. This may run a query."""
    scope = _find_scope(connection)
    if scope is RollbackScope.DEPENDS_ON_SETTING:
        return bool(connection.exec_driver_sql(ROLLS_BACK_ON_TIMEOUT_SQL).scalar_one())
    return scope is RollbackScope.TRANSACTION


def _find_scope(connection: Connection) -> RollbackScope | None:
    """Return the widest scope of the errors in the connection's current transaction."""
    recorded: _RecordedError | None = connection.info.get(_ERROR_KEY)
    transaction = connection.get_transaction()
    if recorded is None or transaction is None or recorded.transaction() is not transaction:
        return None
    return recorded.scope


@event.listens_for(Engine, "handle_error")
def _record_error(context: ExceptionContext) -> None:
    connection = context.connection
    if context.dialect.name not in ("mysql", "mariadb") or connection is None:
        return

    transaction = connection.get_transaction()
    scope = find_mysql_rollback_scope(context.original_exception)
    if transaction is None or scope is RollbackScope.STATEMENT or connection.closed or connection.invalidated:
        return

    if _find_scope(connection) is not RollbackScope.TRANSACTION:
        connection.info[_ERROR_KEY] = _RecordedError(weakref.ref(transaction), scope)
