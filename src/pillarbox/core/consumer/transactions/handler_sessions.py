"""Give a call of a handler a new session of the application's own kind, on the consumer's connection."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final, NamedTuple, TypeAlias

from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from pillarbox.core.consumer.handlers.registry import Handler
from pillarbox.core.outbox.after_commit import COMMIT_IS_FINAL
from pillarbox.db.application.database_argument import SessionMaker, call_if_function, database_of
from pillarbox.db.application.sessions import same_engine
from pillarbox.db.connections.credentials import Database
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import EngineMismatchError, InvalidHandlerError
from pillarbox.guards.handling.deferred_commit import DeferredCommit, application_listens_for
from pillarbox.guards.handling.scope import HandlerScope
from pillarbox.guards.handling.transaction_guard import TransactionGuard

DatabaseArgument: TypeAlias = "Database | SessionMaker | Callable[[], Database | SessionMaker | HandlerDatabase]"
"""The ``database`` argument of ``Pillarbox`` and ``Consumer``. `HandlerDatabase` is for internal use."""

_TRANSACTION_EVENTS: Final = (
    *("after_transaction_create", "after_begin", "before_commit"),
    *("after_commit", "after_rollback", "after_soft_rollback", "after_transaction_end"),
)


class HandlerSessions:
    """Creates the sessions of one consumer's handlers. The Flask integration overrides the two ``around_`` methods.

    Args:
        factory: The application's sessionmaker. Without one, a handler gets the class in its annotation.
        configured: The application's database. In test mode, the consumer's connection can belong to another engine.

    Attributes:
        isolation_level: The level in the sessionmaker's ``execution_options`` (SQLAlchemy 2.1), if it has one.
    """

    def __init__(self, factory: SessionMaker | None = None, configured: Database | None = None) -> None:
        self.factory = factory
        self._configured = configured.sync_engine if isinstance(configured, AsyncEngine) else configured
        self.isolation_level: str | None = None
        self._overrides: dict[str, Any] = {}
        self._sample = _create_plain_session(factory)  # It only shows the listeners of its class, also later ones.

        options: dict[str, Any] = {}
        if factory:
            options = dict(factory.kw.get("execution_options") or {})
        level = options.pop("isolation_level", "").replace("_", " ").upper()
        # The consumer sets the level, because a session cannot do so in an open transaction. AUTOCOMMIT must fail.
        if level and level != "AUTOCOMMIT":
            self.isolation_level = level
            self._overrides = {"execution_options": options}

    def around_call(self, session: Session | None) -> AbstractContextManager[object]:
        """Return a context manager for a handler and its middleware. Without a transaction, ``session`` is None."""
        return nullcontext()

    def around_listeners(self, session: Session) -> AbstractContextManager[object]:
        """Return a context manager for the session's listeners that follow the commit or rollback."""
        return nullcontext()

    def is_needed(self, handler: Handler) -> bool:
        """Return whether a handler, its middleware, or the application's session class or listeners use a session."""
        if handler.signature.takes_session or handler.middleware or self._sample is None:
            return True
        return application_listens_for(self._sample, *_TRANSACTION_EVENTS)

    def create(self, handler: Handler, connection: Connection | AsyncConnection) -> Any:
        """Return a new session, or raise InvalidHandlerError (PB-040) if the handler needs another class."""
        default_class = Session if isinstance(connection, Connection) else AsyncSession
        session_class = handler.signature.session_class or default_class
        factory: Callable[..., Any] = session_class if self.factory is None else self.factory
        # close_resets_only=False makes a closed session unusable. Otherwise a thread that a handler left running could
        # write into the next event's transaction.
        session = factory(bind=connection, close_resets_only=False, **self._overrides)
        if not isinstance(session, session_class):
            raise InvalidHandlerError(
                f"The handler {handler.name!r} takes a {session_class.__module__}.{session_class.__qualname__}, but"
                " the application's sessionmaker creates another class.",
                fix="Change the annotation, or pass that class to the sessionmaker as class_.",
            )

        return session

    def join_transaction(self, session: Session, guard: TransactionGuard, scope: HandlerScope) -> DeferredCommit:
        """Make a new session use the open transaction of the guarded connection, and no other, during one call.

        The session takes the connection on first use, so that its ``after_begin`` listeners run inside the middleware.
        """
        session.join_transaction_mode = "rollback_only"
        session.twophase = False
        session.info[COMMIT_IS_FINAL] = True
        choose_bind = session.get_bind
        get_connection = session.connection

        def get_bind(*args: Any, **kwargs: Any) -> Connection:
            scope.check_usable()
            return self._replace_bind(choose_bind(*args, **kwargs), guard)

        def connection(bind_arguments: dict[str, Any] | None = None, *args: Any, **kwargs: Any) -> Connection:
            scope.check_usable()
            if bind_arguments and bind_arguments.get("bind") is not None:  # SQLAlchemy would not call get_bind().
                bind_arguments = {"bind": self._replace_bind(bind_arguments["bind"], guard)}

            return get_connection(bind_arguments, *args, **kwargs)

        # Existing code expects `get_bind()` and `bind` to be an engine.
        engine = guard.connection.engine
        vars(guard.connection).update(name=engine.name, url=engine.url)
        vars(session).update(get_bind=get_bind, connection=connection)
        if not session.in_transaction():
            session.begin()
        return DeferredCommit(session, guard, scope.name, self.around_listeners)

    def _replace_bind(self, chosen: Engine | Connection, guard: TransactionGuard) -> Connection:
        """Return the handler's connection instead of the consumer's engine. Any other engine fails the attempt."""
        connection = guard.connection
        if chosen == connection:
            return connection

        own_engines = [engine for engine in (connection.engine, self._configured) if isinstance(engine, Engine)]
        if not any(_is_equivalent(chosen.engine, engine) for engine in own_engines):
            guard.refuse(
                f"has a session that chose another engine ({mask_database_url(chosen.engine.url)}) or other execution"
                " options than the consumer's, so its statements would not run in the transaction of the inbox record",
                "Give the consumer the engine object that the session uses, and read from the primary in handlers."
                " For another database, open a second session.",
                EngineMismatchError,
            )

        return connection


def _create_plain_session(factory: SessionMaker | None) -> Session | None:
    """Return a session of the factory's class, or None if it has code or execution options of the application's."""
    options = factory.kw if factory else {}
    sync_class = options.get("sync_session_class", AsyncSession.sync_session_class)
    if options.get("execution_options") or sync_class is not Session:
        return None
    if isinstance(factory, sessionmaker):  # It derives a class of its own, which has its listeners.
        return factory.class_() if factory.class_.__bases__ == (Session,) else None
    return Session() if factory is None or factory.class_ is AsyncSession else None


def close_session(session: Session) -> None:
    """Close a session, and remove the reference cycles of `HandlerSessions.join_transaction`."""
    session.close()  # If this fails, `get_bind` must keep refusing.
    del session.get_bind, session.connection


def _is_equivalent(first: Engine, second: Engine) -> bool:
    """Compare two engines, including their options, because ``schema_translate_map`` can select another tenant."""
    return same_engine(first, second) and first.get_execution_options() == second.get_execution_options()


class HandlerDatabase(NamedTuple):
    """The engine or URL that a consumer connects to, and the source of its handlers' sessions."""

    database: Database
    sessions: HandlerSessions


def resolve_argument(argument: DatabaseArgument) -> HandlerDatabase:
    """Call the argument if it is a function, and separate a sessionmaker from its engine.

    Raises:
        ConfigError: The argument has the wrong type, or is a sessionmaker without an engine (PB-001).
    """
    value = call_if_function(argument)
    if isinstance(value, HandlerDatabase):
        return value

    database = database_of(value)
    factory = value if isinstance(value, sessionmaker | async_sessionmaker) else None
    return HandlerDatabase(database, HandlerSessions(factory, database))
