"""The ``Connection`` that a handler receives. Later events reuse the real one, so this one stops working."""

from __future__ import annotations

from inspect import ismethod
from typing import Any

from sqlalchemy import Connection

from pillarbox.guards.handling.scope import HandlerScope


class HandlerConnection(Connection):
    """Forwards everything to the consumer's connection, until the handler's call has ended (PB-022).

    This also stops a thread that has not inherited the handler's context.
    """

    def __init__(self, connection: Connection, scope: HandlerScope) -> None:
        object.__setattr__(self, "_target", (connection, scope))

    def __getattribute__(self, name: str) -> Any:
        connection, scope = object.__getattribute__(self, "_target")
        value = getattr(connection, name)
        if name == "connection":  # the driver's connection
            scope.check_usable()
        if not ismethod(value):
            return value

        def call(*args: Any, **kwargs: Any) -> Any:  # A thread pool can keep a method, and call it much later.
            scope.check_usable()
            result = getattr(connection, name)(*args, **kwargs)
            return self if result is connection else result

        return call

    def __setattr__(self, name: str, value: object) -> None:
        setattr(_get_target(self), name, value)

    def __eq__(self, other: object) -> bool:
        return other is self or other is _get_target(self)

    def __hash__(self) -> int:
        return hash(_get_target(self))


def unwrap_connection(connection: Connection) -> Connection:
    """Return the connection that SQLAlchemy passes to listeners. Raise SessionClosedError after a handler's call."""
    if isinstance(connection, HandlerConnection):
        connection, scope = object.__getattribute__(connection, "_target")
        scope.check_usable()
    return connection


def _get_target(handle: HandlerConnection) -> Connection:
    connection: Connection
    connection, _scope = object.__getattribute__(handle, "_target")
    return connection
