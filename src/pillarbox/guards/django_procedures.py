"""Show ``cursor.callproc()`` to Pillarbox's execute wrappers. Django calls wrappers only for ``execute()``.

Every Django process imports this module, so it must not import SQLAlchemy.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any


def watch_procedures(connection: Any, **_: Any) -> None:
    """Watch the cursors of a new connection. This replaces two methods of that connection, not of its class."""
    for name in ("make_cursor", "make_debug_cursor"):
        make_cursor = getattr(connection, name)
        if getattr(make_cursor, "func", None) is not _make_watched_cursor:
            setattr(connection, name, partial(_make_watched_cursor, make_cursor))


def _make_watched_cursor(make_cursor: Callable[[Any], Any], driver_cursor: Any) -> Any:
    cursor = make_cursor(driver_cursor)
    # A method of this cursor would form a reference cycle, and a cursor that nobody closes would then stay open.
    cursor.callproc = partial(_call_procedure, make_cursor, driver_cursor)
    return cursor


def _call_procedure(
    make_cursor: Callable[[Any], Any], driver_cursor: Any, procname: str, *args: Any, **kwargs: Any
) -> Any:
    cursor = make_cursor(driver_cursor)
    db = cursor.db

    def call(*_statement: Any) -> Any:
        return cursor.callproc(procname, *args, **kwargs)

    execute: Callable[..., Any] = call
    for wrapper in reversed(db.execute_wrappers):
        if str(getattr(wrapper, "__module__", None)).startswith("pillarbox."):
            execute = partial(wrapper, execute)

    statement = f"CALL {procname}()" if db.vendor == "mysql" else f"SELECT * FROM {procname}()"  # as in the drivers
    return execute(statement, None, False, {"connection": db, "cursor": cursor})
