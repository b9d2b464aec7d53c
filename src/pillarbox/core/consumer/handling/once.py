"""The shared implementation of the ``@once`` decorators for Celery, Dramatiq and FastStream.

``@once`` skips duplicates: it records each event's ID in the inbox, in the same transaction as the function's changes.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import update_wrapper
from typing import Any, Final

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session

from pillarbox.core.consumer.handling.inbox_transaction import check_transaction_survived
from pillarbox.core.consumer.handling.transaction_guard import TransactionGuard
from pillarbox.core.inbox.deduplication import Inbox
from pillarbox.errors import InvalidConsumerError, InvalidHandlerError, SessionTypeError
from pillarbox.support import faultpoints
from pillarbox.support.introspection import signature_of

SESSION_PARAMETER: Final = "session"

Function = Callable[..., Any]
SessionFactory = Callable[[], Any]
"""A sessionmaker, an async_sessionmaker, or any other function that returns a new session."""


def check_function(function: Function, *, allow_async: bool = False) -> None:
    """Raise InvalidHandlerError (PB-040) if ``@once`` cannot decorate this object."""
    if not inspect.isfunction(function):
        raise InvalidHandlerError(
            f"@once takes a function, got {function!r}.", fix="Put @once below the framework's own decorator."
        )
    is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if is_generator or (inspect.iscoroutinefunction(function) and not allow_async):
        raise InvalidHandlerError(
            f"{function.__name__} is a generator or coroutine, so it would run only after its transaction has ended.",
            fix="Make it a plain function.",
        )


class OnceHandler:
    """Runs a decorated function in an inbox transaction.

    With ``inject_session``, a parameter named ``session`` receives the transaction's session and is hidden from the
    framework.
    """

    def __init__(self, inbox: Inbox, function: Function, *, inject_session: bool = True) -> None:
        self._inbox = inbox
        self._function = function
        self._name = function.__name__
        self._signature = signature_of(function)
        parameters = dict(self._signature.parameters)
        self._inject_session = inject_session and parameters.pop(SESSION_PARAMETER, None) is not None
        self._public_signature = self._signature.replace(parameters=list(parameters.values()))
        self._pid = os.getpid()

    def wraps(self, wrapper: Function) -> Function:
        """Give ``wrapper`` the function's name and signature, without the injected parameter."""
        update_wrapper(wrapper, self._function)
        wrapper.__dict__["__signature__"] = self._public_signature
        return wrapper

    def call(self, session: object, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Call the function with the framework's arguments, and with the session if the session is injected."""
        public = self._public_signature.bind(*args, **kwargs)
        public.apply_defaults()
        bound = self._signature.bind_partial()
        bound.arguments.update(public.arguments, **({SESSION_PARAMETER: session} if self._inject_session else {}))
        return self._function(*bound.args, **bound.kwargs)

    def open_session(self, sessions: SessionFactory | None) -> Any:
        """Return a new session. The first call after a fork also replaces the connection pool of a sync engine.

        Raises:
            InvalidConsumerError: There is no session factory (PB-041).
            SessionTypeError: The session is async and the function is not, or the reverse (PB-027).
        """
        if not callable(sessions):
            raise InvalidConsumerError(
                f"@once on {self._name} needs a session factory, got {type(sessions).__name__}.",
                fix=f"Write @once({self._inbox.consumer!r}, sessionmaker(engine)).",
            )
        session = self.check_session(sessions())
        if self._pid != os.getpid():
            self._pid = os.getpid()
            if isinstance(session.bind, Engine):  # a forked worker must not use its parent's connections
                session.bind.dispose(close=False)
        return session

    def check_session(self, session: Any) -> Any:
        """Return the session. Raise SessionTypeError if it is async and the function is not, or vice versa."""
        expected = AsyncSession if inspect.iscoroutinefunction(self._function) else Session
        if not isinstance(session, expected):
            raise SessionTypeError(
                f"The session of {self._name} must be of the class {expected.__name__}, got {type(session).__name__}.",
                fix="Use async_sessionmaker for `async def`, and sessionmaker for `def`.",
            )
        return session

    @contextmanager
    def transaction(self, session: Session, ids: Sequence[str]) -> Iterator[list[str]]:
        """Record the event ``ids`` in the inbox, yield those that are not duplicates, and commit.

        The transaction is rolled back after an error, or if all IDs are duplicates.

        Raises:
            HandlerEndedTransactionError: The block committed or rolled back the transaction (PB-043).
        """
        if isinstance(session, ShardedSession):
            raise InvalidConsumerError(
                f"@once cannot choose a shard for the inbox record of {self._name}.",
                fix="Pass the sessionmaker of one shard, or call Inbox(consumer, bind=shard_engine).once() yourself.",
            )
        connection = session.connection()
        guard = TransactionGuard(connection)  # detects a commit, a rollback or a failed statement in the block
        try:
            new_ids = self._inbox.once_each(session, ids)
            with guard.protect(session):
                yield new_ids
                guard.check(self._name)
                session.flush()
                if new_ids and guard.statement_failed:
                    check_transaction_survived(session, self._inbox.consumer, new_ids[0])
            if new_ids or not ids:  # Commit unless there are IDs and all of them are duplicates.
                faultpoints.reach("consumer.after-handler")
                session.commit()
                faultpoints.reach("consumer.after-commit")
        finally:
            if guard.left_open:  # SQLAlchemy considers the transaction finished, but it is still open on the server
                connection.invalidate()
            session.rollback()

    @asynccontextmanager
    async def async_transaction(self, session: AsyncSession, ids: Sequence[str]) -> AsyncIterator[list[str]]:
        """Run ``transaction()`` on an async session."""
        stack = ExitStack()
        new_ids = await session.run_sync(lambda sync: stack.enter_context(self.transaction(sync, ids)))
        try:
            yield new_ids
        except BaseException as error:
            await session.run_sync(lambda _, cause: stack.__exit__(type(cause), cause, cause.__traceback__), error)
            raise
        await session.run_sync(lambda _: stack.close())
