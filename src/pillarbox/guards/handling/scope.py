"""Tell which call of a handler the current code belongs to, also in the tasks and threads that inherit its context.

Every Django process imports this module, so it must not import SQLAlchemy.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NoReturn

from pillarbox.errors import SecondConnectionError, SessionClosedError

if TYPE_CHECKING:
    from sqlalchemy import Engine

_scope: Final = ContextVar["HandlerScope | None"]("pillarbox_handler_scope", default=None)
_allows_other_writes: Final = ContextVar("pillarbox_allows_other_writes", default=False)
_is_in_listeners: Final = ContextVar("pillarbox_is_in_listeners", default=False)


class HandlerScope:
    """One call of a handler with a transaction, or of a function with ``@once``. Surround it, and then `accept`.

    A task that the handler has started can outlast the call. After a failed attempt, its writes stay refused, because
    the retry starts such a task again.

    Attributes:
        engine: The engine of the handler's database.
        get_connections: Returns SQLAlchemy's and Django's connections that take part in the handler's transaction.
        has_ended: The handler has returned or raised.
    """

    def __init__(self, name: str, engine: Engine, get_connections: Callable[[], Container[object]]) -> None:
        self.name = name
        self.engine = engine
        self.get_connections = get_connections
        self.has_ended = False
        self._is_accepted = False
        self._refusal: SecondConnectionError | None = None

    def __enter__(self) -> None:
        self._tokens = _scope.set(self), _allows_other_writes.set(False), _is_in_listeners.set(False)

    def __exit__(self, _error_class: object, error: BaseException | None, _traceback: object) -> None:
        """Raise SecondConnectionError (PB-064) after a refusal, even if the handler caught it."""
        self.has_ended = True
        for token in self._tokens:
            token.var.reset(token)  # type: ignore[arg-type]

        del self._tokens  # They refer to the context, which can refer to this object.
        prefer_refusal(self._refusal, error)

    def accept(self) -> None:
        """Allow all further writes, because the commit follows. Raise the refusal instead, if there has been one."""
        self._is_accepted = True
        if self._refusal is not None:
            self._is_accepted = False
            raise self._refusal

    def reject(self) -> None:
        """Refuse further writes again, because the commit has failed."""
        self._is_accepted = False

    def refuses_writes_on(self, connection: object) -> bool:
        """Return whether the current code must not write to the handler's database on this connection."""
        if self._is_accepted or _allows_other_writes.get():
            return False
        return connection not in self.get_connections()

    def refuse(self, action: str) -> NoReturn:
        """Raise an error, and make the attempt fail. ``action`` continues the sentence "The handler"."""
        error = SecondConnectionError(
            f"The handler {self.name!r} {action} on a second connection to its database. A retry would repeat that."
        )
        self._refusal = self._refusal or error
        raise error

    def check_usable(self) -> None:
        """Raise SessionClosedError (PB-022) if it is too late to use the handler's session or connection."""
        if self.has_ended and not _is_in_listeners.get():
            raise SessionClosedError(
                f"The session or connection of the handler {self.name!r} was used after that call had ended.",
                fix="Wait for the handler's tasks and threads before it ends. Unlike asyncio.gather, a TaskGroup also"
                " does that after an error.",
            )


def prefer_refusal(refusal: Exception | None, error: BaseException | None) -> None:
    """Raise a refusal instead of the handler's own error, for which ``on_error`` could drop the event."""
    if refusal is not None and error is None:
        raise refusal
    if refusal is not None and error is not refusal and isinstance(error, Exception):
        raise refusal from error


find_scope: Final[Callable[[], HandlerScope | None]] = _scope.get
"""Returns the call that the current code belongs to. That call may have ended."""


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
    with scope:
        yield
    scope.accept()


def allow_if_recorded(has_record: bool) -> AbstractContextManager[None]:
    """Surround the transaction of ``@once``. With its own inbox record, a retry of its caller does not repeat it."""
    return separate_transaction() if has_record else nullcontext()


def allow_listeners() -> None:
    """Let the listeners that follow a commit or a rollback use any connection. Call this in a copy of the context."""
    _is_in_listeners.set(True)
    _allows_other_writes.set(True)


@contextmanager
def separate_transaction() -> Iterator[None]:
    """Let a handler write to its database on another connection, for example to an audit log.

    These writes survive a rollback of the handler, and **each retry repeats them**. Without this block, they are
    refused (PB-064). The block opens no connection and commits nothing, so use a session or a Django alias of your own.

    It also covers the tasks that you start inside it. Use a plain ``with`` in async code too. Outside a handler or a
    function with ``@once``, it has no effect.

    Yields:
        Nothing.

    Example:
        with separate_transaction(), SessionLocal.begin() as audit:
            audit.add(Attempt(event_id=event.id))
    """
    token = _allows_other_writes.set(True)
    try:
        yield
    finally:
        _allows_other_writes.reset(token)
