"""Refuse a handler's writes to its own database on a second connection, because a retry would repeat them.

Only statements that pass through SQLAlchemy or Django, in the handler's context, are seen.
"""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final

from sqlalchemy import URL, Connection, Engine, event

from pillarbox.db.application.borrowing import is_borrowing
from pillarbox.db.application.sessions import same_engine
from pillarbox.db.connections.sqlite import is_in_memory
from pillarbox.guards.adding.one_database import calls_writing_function
from pillarbox.guards.handling.scope import HandlerScope, find_scope, separate_transaction
from pillarbox.guards.statement import find_called_names, looks_like_read
from pillarbox.support.process.background_work import is_background_work

_STORES_NOTHING: Final = re.compile(
    r"\s*(?:start|commit|end|reset|discard|declare|fetch|close|(?:un)?listen|(?:un)?lock|prepare|deallocate|analyze"
    r"|xa|kill|do\s+\d+|create\s+temp(?:orary)?)\b",
    re.IGNORECASE,
)

_TAKES_WRITE_LOCK: Final = re.compile(r"\s*begin\s+(?:immediate|exclusive)\b", re.IGNORECASE)
"""On SQLite, such a statement would wait for the handler's own lock."""

_RESULT_BACKENDS: Final = ("celery.backends.database", "django_celery_results.backends")
"""These modules overwrite a task's state on their own connections, so a repeat does no harm."""

_LOCAL_HOSTS: Final = (None, "localhost", "127.0.0.1", "::1")
_DEFAULT_PORTS: Final = {"postgresql": 5432, "mysql": 3306}


def create_scope(name: str, engine: Engine, own_connections: Container[object]) -> HandlerScope:
    """Return the scope for one call of a handler, in which this module checks the statements."""
    return HandlerScope(name, engine, lambda: own_connections)


@contextmanager
def guard_task(
    name: str, engine: Engine, get_connections: Callable[[], Container[object]], *, has_record: bool
) -> Iterator[None]:
    """Surround a function with ``@once``. The caller must commit next.

    Without an inbox record, a function that a handler or another task calls stays under that caller's guard.
    """
    caller = find_scope()
    if not has_record and caller is not None and not caller.has_ended:
        yield
        return

    scope = HandlerScope(name, engine, get_connections)
    with scope.running():
        yield
    scope.accept()


def allow_if_recorded(has_record: bool) -> AbstractContextManager[None]:
    """Surround the transaction of ``@once``. With its own inbox record, a retry of its caller does not repeat it."""
    return separate_transaction() if has_record else nullcontext()


def check_statement(
    scope: HandlerScope, engine: Engine, statement: str, connect: Callable[[], AbstractContextManager[Connection]]
) -> None:
    """Refuse a statement on a second connection if it may write to the handler's database (PB-064).

    ``connect`` provides that connection, to look up the stored functions that a query calls.
    """
    if not _is_same_database(engine, scope.engine) or _STORES_NOTHING.match(statement) or _is_exempt():
        return

    first_words = " ".join(statement.split()[:3])
    if not looks_like_read(statement) or _TAKES_WRITE_LOCK.match(statement):
        scope.refuse(f"tried to run {first_words!r}")

    called_names = find_called_names(statement)
    if called_names:
        with separate_transaction(), connect() as connection:
            may_write = calls_writing_function(connection, called_names)
        if may_write:
            scope.refuse(f"tried to call a function that is not declared STABLE or READS SQL DATA ({first_words!r})")


@event.listens_for(Engine, "do_execute")
@event.listens_for(Engine, "do_executemany")
@event.listens_for(Engine, "do_execute_no_params")
def _before_execute(_cursor: Any, statement: str, *parameters_and_context: Any) -> None:
    """Check a statement of any engine. Unlike ``before_cursor_execute``, these events turn on no other dispatching.

    This is registered at import, because a new listener fails the threads that are calling the existing ones.
    """
    scope = find_scope()
    context = parameters_and_context[-1]
    if scope is None or context is None:
        return

    connection: Connection = context.root_connection
    if scope.refuses_writes_on(connection) and not is_borrowing(connection.engine):
        check_statement(scope, connection.engine, statement, lambda: nullcontext(connection))


def _is_exempt() -> bool:
    if is_background_work():  # Without the GIL, Pillarbox's threads inherit the context that has started them.
        return True

    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    return any(module.startswith(_RESULT_BACKENDS) for module in modules)


def _is_same_database(first: Engine, second: Engine) -> bool:
    if same_engine(first, second):
        return True
    if not first.url.database or is_in_memory(first.url):
        return False
    return _find_address(first.url) == _find_address(second.url)


def _find_address(url: URL) -> tuple[object, ...]:
    """Return a value that is the same for each user, driver and usual spelling of a database's address."""
    backend = url.get_backend_name().replace("mariadb", "mysql")
    if backend == "sqlite":
        return (os.path.realpath(url.database or ""),)

    host = url.host or url.query.get("host") or url.query.get("unix_socket")
    port = url.port or _DEFAULT_PORTS.get(backend)
    return backend, None if host in _LOCAL_HOSTS else host, port, url.database
