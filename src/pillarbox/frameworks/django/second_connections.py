"""Pass the statements that a handler runs on Django's other connections to ``guards/handling/other_connections.py``.

Every Django process imports this module, so it imports SQLAlchemy only inside a handler.
"""

from __future__ import annotations

from typing import Any

from pillarbox.guards.handling.scope import find_scope


def install_write_guard(connection: Any, **_: Any) -> None:
    """Watch the statements of a new connection."""
    if _guard_statement not in connection.execute_wrappers:
        # Insert at the front, because execute_wrapper() removes the last item of this list when its block ends.
        connection.execute_wrappers.insert(0, _guard_statement)


def _guard_statement(execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    if find_scope() is not None:
        from pillarbox.frameworks.django.transactions import check_write

        check_write(context["connection"], str(sql))

    return execute(sql, parameters, many, context)
