"""Run the rules on SQLAlchemy's connections.

Statements and errors are seen on every engine from the import on, because a process's first transaction can write, or
lose a deadlock, before its first ``add``. A later listener would also fail the threads that are calling the others.
All other events would slow down each connection, so an engine gets those listeners only when a rule needs them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Final

from sqlalchemy import Connection, Engine, RootTransaction, event
from sqlalchemy.engine import ExceptionContext

from pillarbox.db.application.borrowing import is_borrowing
from pillarbox.db.application.transaction_state import driver_of, is_autocommit, roll_back_refused_commit
from pillarbox.db.drivers.private_sqlalchemy import get_root_engine, listen_while_in_use
from pillarbox.db.raw_sql import wrapping_driver_errors
from pillarbox.guards import rules
from pillarbox.guards.history import After, History, WatchedConnection
from pillarbox.guards.statement import read_statement
from pillarbox.support import faultpoints

_WATCHED_KEY: Final = "_pillarbox_watched"  # An attribute of a connection, and a flag on an engine.
_PENDING_KEY: Final = "_pillarbox_pending"  # An attribute of a statement's execution context.
_AFTER_COMMIT_KEY: Final = "pillarbox.committed"  # in Connection.info


class _Watched(WatchedConnection):
    """Its references are weak, so that a connection that nobody closes returns to its pool at once."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.dialect.name, connection.dialect.paramstyle)
        self._connection: Callable[[], Any] = weakref.ref(connection)
        self.transaction: weakref.ref[RootTransaction] | None = None
        self.latest: History | None = None  # The history of that transaction.
        self._watches_results = False

    @property
    def connection(self) -> Any:
        return self._connection()

    @property
    def driver(self) -> Any:
        return self._connection().connection

    def find_engine(self) -> Engine | None:
        engine: Engine = self.connection.engine
        return None if is_borrowing(engine) else engine

    def is_autocommit(self) -> bool:
        return is_autocommit(self._connection())

    def is_open(self) -> bool | None:
        connection = self._connection()
        return driver_of(connection).in_transaction(connection)

    def wrapping_errors(self, sql: str) -> AbstractContextManager[object]:
        return wrapping_driver_errors(self.connection, sql, ())

    def execute(self, read_result: Callable[[Any], Any], sql: str, parameters: tuple[object, ...]) -> Any:
        """On the driver's cursor, an error would reach no ``handle_error`` listener, and not invalidate the pool."""
        return read_result(self._connection().exec_driver_sql(sql, parameters))

    def watch_results(self) -> None:
        if not self._watches_results:
            watch_engine(self.connection.engine)
            self._watches_results = True


def watch(connection: Connection) -> WatchedConnection:
    """Return the rules' view of a connection, with the history of its current transaction."""
    attributes = vars(connection)
    watched: _Watched = attributes.get(_WATCHED_KEY) or attributes.setdefault(_WATCHED_KEY, _Watched(connection))
    transaction = connection.get_transaction()
    if transaction is None:  # A listener of the "begin" event can run statements.
        watched.history = History()
    elif watched.transaction is None or watched.transaction() is not transaction:
        follows_commit = watched.latest is not None and watched.latest.ending != "rollback"
        watched.history = watched.latest = History(follows_commit)
        watched.transaction = weakref.ref(transaction)

    return watched


def watch_engine(engine: Engine) -> None:
    """Also watch the commits and results of an engine and its copies. A second call has no effect."""
    engine = get_root_engine(engine)
    if _WATCHED_KEY not in vars(engine):
        for name, listener in _ENGINE_LISTENERS.items():
            listen_while_in_use(engine, name, listener)
        vars(engine)[_WATCHED_KEY] = True


@event.listens_for(Engine, "do_execute")
@event.listens_for(Engine, "do_executemany")
@event.listens_for(Engine, "do_execute_no_params")
def _before_statement(_cursor: Any, sql: object, *parameters_and_context: Any) -> None:
    context = parameters_and_context[-1]
    if context is None:
        return

    watched = watch(context.root_connection)
    statement = read_statement(sql, watched.vendor, parameters_and_context[0])
    if statement.effect != "none" and context.execution_options.get("stream_results"):
        statement = statement._replace(is_streamed=True)

    pending: list[After] = []
    setattr(context, _PENDING_KEY, pending)
    rules.before_statement(watched, statement, pending)
    if pending:
        watched.watch_results()


def _after_statement(_connection: Connection, _cursor: Any, _sql: str, _values: Any, context: Any, _many: bool) -> None:
    if pending := getattr(context, _PENDING_KEY, None):
        rules.after_statement(pending, None)


@event.listens_for(Engine, "handle_error")
def _after_error(context: ExceptionContext) -> None:
    connection, error = context.connection, context.original_exception
    if connection is None:
        return

    watched = watch(connection)
    watched.history.record_error(error, watched.vendor)
    rules.after_statement(getattr(context.execution_context, _PENDING_KEY, []), error)


def _before_commit(connection: Connection, *_xid: object) -> None:
    """Raise if the transaction must not commit. After a failed two-phase prepare, SQLAlchemy rolls back by itself."""
    if connection.invalidated:
        return

    watched = watch(connection)
    has_events = bool(watched.history.calls)
    rules.before_commit(watched)
    if has_events:
        faultpoints.reach("outbox.before-commit")
        connection.info[_AFTER_COMMIT_KEY] = True


def _on_commit(connection: Connection, *xid_and_is_prepared: Any) -> None:
    """If the commit is refused, roll back, so that nothing can commit the transaction later."""
    try:
        _before_commit(connection)
    except BaseException:
        roll_back_refused_commit(connection, *xid_and_is_prepared)
        raise


def _on_rollback(connection: Connection, *_xid: object) -> None:
    watch(connection).history.end("rollback")
    if not (connection.closed or connection.invalidated):
        connection.info.pop(_AFTER_COMMIT_KEY, None)


def _on_begin(connection: Connection, *_xid: object) -> None:
    """Reach the fault point after a commit with events. SQLAlchemy has no event after a connection's commit."""
    if connection.info.pop(_AFTER_COMMIT_KEY, False):
        faultpoints.reach("outbox.after-commit")


def _on_reset(_dbapi_connection: Any, record: Any, _state: Any) -> None:
    if record is not None and record.info.pop(_AFTER_COMMIT_KEY, False):  # None means that it has left its pool.
        faultpoints.reach("outbox.after-commit")


_ENGINE_LISTENERS: Final[Mapping[str, Callable[..., None]]] = {
    "after_cursor_execute": _after_statement,
    "begin": _on_begin,
    "begin_twophase": _on_begin,
    "commit": _on_commit,
    "commit_twophase": _on_commit,
    "prepare_twophase": _before_commit,
    "rollback": _on_rollback,
    "rollback_twophase": _on_rollback,
    "reset": _on_reset,
}
