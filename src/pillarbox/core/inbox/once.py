"""The shared implementation of the ``@once`` decorators for Celery, Dramatiq and FastStream.

``@once`` skips duplicates: it records each event's ID in the inbox, in the same transaction as the function's changes.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, contextmanager
from functools import partial, update_wrapper
from typing import Any, Final

from sqlalchemy import Connection, Engine, TwoPhaseTransaction
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, SessionTransaction

from pillarbox.core.inbox.deduplication import Inbox, check_event_id, inbox_connection_of
from pillarbox.core.inbox.reserved_records import refuse_reserved_records
from pillarbox.core.inbox.sql.own_schema import find_inbox_table
from pillarbox.core.inbox.sql.partial_commits import refuse_unfinished
from pillarbox.core.inbox.sql.records import finish_records, start_records
from pillarbox.db.dialects import dialect_of
from pillarbox.db.drivers.private_sqlalchemy import (
    get_session_connections,
    get_transactions_to_commit,
    session_has_opened,
)
from pillarbox.errors import InvalidConsumerError, InvalidHandlerError, PartialCommitError, SessionTypeError
from pillarbox.guards.handling.deferred_commit import DeferredCommit
from pillarbox.guards.handling.scope import allow_if_recorded, guard_task
from pillarbox.guards.handling.transaction_guard import TransactionGuard
from pillarbox.support import faultpoints
from pillarbox.support.introspection import signature_of
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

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


class OnceRecords:
    """The two steps of the inbox records around one call, as in the consumer's ``inbox_transaction.py``.

    Attributes:
        new_ids: After `start`, the IDs that are not duplicates, in their original order.
    """

    def __init__(self, consumer: str, ids: Sequence[str]) -> None:
        self.new_ids: list[str] = []
        self._consumer = consumer
        self._ids = list(dict.fromkeys(map(check_event_id, ids)))
        self._table = ""

    def start(self, connection: Connection) -> None:
        """Insert unfinished records. Raise PartialCommitError (PB-054) if an earlier call has left one."""
        if not self._ids:
            return

        refuse_reserved_records(self._consumer, self._ids)
        new_ids = start_records(connection, self._consumer, self._ids)
        self._table = find_inbox_table(connection)  # The function may select another schema.
        refuse_unfinished(connection, self._consumer, set(self._ids) - new_ids, self._table)
        self.new_ids = [event_id for event_id in self._ids if event_id in new_ids]

    def finish(self, connection: Connection) -> None:
        finish_records(connection, self._consumer, self.new_ids, self._table)

    @contextmanager
    def report_partial_commit(self, connect: Callable[[], AbstractContextManager[Connection]]) -> Iterator[None]:
        """Surround the transaction. If it fails but leaves its records, raise PartialCommitError (PB-054) instead."""
        try:
            yield
        except Exception as error:
            if not self.new_ids:
                raise

            try:
                with connect() as connection:
                    refuse_unfinished(connection, self._consumer, self.new_ids, self._table)
            except PartialCommitError as partial_commit:
                raise partial_commit from error
            except Exception as lookup_error:  # noqa: BLE001 - the next attempt checks the records again
                _log.warning("@once(%r) cannot check for a partial commit: %s", self._consumer, lookup_error)

            raise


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
        self._inject_session = inject_session and SESSION_PARAMETER in parameters
        if self._inject_session:
            del parameters[SESSION_PARAMETER]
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
        bound.arguments.update(public.arguments)
        if self._inject_session:
            bound.arguments[SESSION_PARAMETER] = session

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
            HandlerEndedTransactionError: The block rolled back or tried to end the transaction (PB-043).
            PartialCommitError: This call or an earlier one has committed only part of its work (PB-054).
            SecondConnectionError: The block tried to write to the same database on another connection (PB-064).
        """
        if isinstance(session, ShardedSession):
            raise InvalidConsumerError(
                f"@once cannot choose a shard for the inbox record of {self._name}.",
                fix="Pass the sessionmaker of one shard, or call Inbox(consumer, bind=shard_engine).once() yourself.",
            )

        records = OnceRecords(self._inbox.consumer, ids)
        with (
            allow_if_recorded(bool(ids)),
            records.report_partial_commit(lambda: self._connect(session)),
            self._connect(session) as connection,
        ):
            records.start(connection)
            if ids and not records.new_ids:
                yield []
                return

            guard = TransactionGuard(connection)
            commit = DeferredCommit(session, guard, self._name)
            get_connections = partial(get_session_connections, commit.transaction)
            is_pooled = dialect_of(connection).has_server and session_has_opened(commit.transaction, connection)
            try:
                scope = guard_task(self._name, connection.engine, get_connections, has_record=bool(ids))
                with scope, guard.protect(self._name), commit:
                    yield records.new_ids

                records.finish(connection)
                faultpoints.reach("consumer.after-handler")
                _commit_connections(commit.transaction)
            finally:
                is_unclean = guard.has_running_statement or (is_pooled and guard.state.is_left(guard.watched))
                if (guard.left_open or is_unclean) and not connection.closed:
                    connection.invalidate()

            commit.end(committed=True)
            faultpoints.reach("consumer.after-commit")

    @contextmanager
    def _connect(self, session: Session) -> Iterator[Connection]:
        """Provide the session's connection to the inbox, and roll back its uncommitted work afterwards."""
        try:
            yield inbox_connection_of(self._inbox, session)
        finally:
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


def _commit_connections(session_transaction: SessionTransaction) -> None:
    """Commit a session's connections without running its listeners."""
    transactions = get_transactions_to_commit(session_transaction)
    for transaction in transactions:
        if isinstance(transaction, TwoPhaseTransaction):
            transaction.prepare()

    for transaction in transactions:
        transaction.commit()
