"""The inbox transaction around a function that another framework calls: what each ``@once`` is made of."""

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

from pillarbox import faultpoints
from pillarbox.consumer.inbox_connection import TransactionGuard
from pillarbox.consumer.inbox_transaction import check_mark
from pillarbox.errors import InvalidConsumerError, InvalidHandlerError, SessionTypeError
from pillarbox.inbox.inbox import Inbox
from pillarbox.signatures import signature_of

SESSION: Final = "session"

Function = Callable[..., Any]
Sessions = Callable[[], Any]
"""Makes a session: a sessionmaker, an async_sessionmaker, or a function of your own."""


def check_function(function: Function, *, may_be_async: bool = False) -> None:
    """Raises InvalidHandlerError (PB-040) for what ``@once`` cannot stand on."""
    if not inspect.isfunction(function):
        raise InvalidHandlerError(
            f"@once takes a function, got {function!r}.", fix="Put @once below the framework's own decorator."
        )
    lazy = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
    if lazy or (inspect.iscoroutinefunction(function) and not may_be_async):
        raise InvalidHandlerError(
            f"{function.__name__} would run only after its transaction.", fix="Make it a plain function."
        )


class OnceHandler:
    """A function of the user's, and its transaction. With ``gives_session`` its parameter ``session`` is ours."""

    def __init__(self, inbox: Inbox, function: Function, *, gives_session: bool = True) -> None:
        self._inbox = inbox
        self._function = function
        self._name = function.__name__
        self._whole = signature_of(function)
        self._gives = gives_session and SESSION in self._whole.parameters
        shown = [one for one in self._whole.parameters.values() if not (self._gives and one.name == SESSION)]
        self._shown = self._whole.replace(parameters=shown)
        self._pid = os.getpid()

    def dress(self, wrapper: Function) -> Function:
        """Make ``wrapper`` look like the function, without the parameter that no message brings."""
        update_wrapper(wrapper, self._function)
        wrapper.__dict__["__signature__"] = self._shown
        return wrapper

    def call(self, session: object, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Call the function with the framework's arguments, and the session wherever it stands among them."""
        given = self._shown.bind(*args, **kwargs)
        given.apply_defaults()
        whole = self._whole.bind_partial()
        whole.arguments.update(given.arguments, **({SESSION: session} if self._gives else {}))
        return self._function(*whole.args, **whole.kwargs)

    def open(self, sessions: Sessions | None) -> Any:
        """A new session of the function's colour. Raises InvalidConsumerError (PB-041), SessionTypeError (PB-027)."""
        if not callable(sessions):
            raise InvalidConsumerError(
                f"@once of {self._name} cannot make a session of {type(sessions).__name__}.",
                fix=f"Write @once({self._inbox.consumer!r}, sessionmaker(engine)).",
            )
        session = self.checked(sessions())
        if self._pid != os.getpid():
            self._pid = os.getpid()
            if isinstance(session.bind, Engine):  # a forked worker must not speak through its parent's connections
                session.bind.dispose(close=False)
        return session

    def checked(self, session: Any) -> Any:
        """The session, if it has the function's colour; else SessionTypeError (PB-027)."""
        wanted = AsyncSession if inspect.iscoroutinefunction(self._function) else Session
        if not isinstance(session, wanted):
            raise SessionTypeError(
                f"The session of {self._name} must be of the class {wanted.__name__}, got {type(session).__name__}.",
                fix="Use async_sessionmaker for `async def`, and sessionmaker for `def`.",
            )
        return session

    @contextmanager
    def transaction(self, session: Session, ids: Sequence[str]) -> Iterator[list[str]]:
        """Mark the ids and give those that are new; commit at the end, roll back after an error or if none is new.

        Raises HandlerEndedTransactionError (PB-043) when the block commits or rolls back by itself.
        """
        if isinstance(session, ShardedSession):
            raise InvalidConsumerError(
                f"@once cannot choose a shard for the inbox record of {self._name}.",
                fix="Pass the sessionmaker of one shard, or call Inbox(consumer, bind=shard_engine).once() yourself.",
            )
        connection = session.connection()
        guard = TransactionGuard(connection)
        try:
            new = self._inbox.once_each(session, ids)
            with guard.watch(session):
                yield new
                guard.check(self._name)
                session.flush()
                if new and guard.doubtful:
                    check_mark(session, self._inbox.consumer, new[0])
            if new or not ids:
                faultpoints.reach("consumer.after-handler")
                session.commit()
                faultpoints.reach("consumer.after-commit")
        finally:
            if guard.left_open:
                connection.invalidate()
            session.rollback()

    @asynccontextmanager
    async def async_transaction(self, session: AsyncSession, ids: Sequence[str]) -> AsyncIterator[list[str]]:
        """The same for an async session."""
        stack = ExitStack()
        new = await session.run_sync(lambda sync: stack.enter_context(self.transaction(sync, ids)))
        try:
            yield new
        except BaseException as error:
            await session.run_sync(lambda _, why: stack.__exit__(type(why), why, why.__traceback__), error)
            raise
        await session.run_sync(lambda _: stack.close())
