"""From what the caller hands over, a session or a connection, to the connection that its transaction runs on."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, MutableMapping, Sequence
from types import TracebackType
from typing import Any, Final, NamedTuple, NoReturn, TypeVar

from sqlalchemy import URL, Connection, Engine, event, insert, make_url
from sqlalchemy.exc import (
    DBAPIError,
    InvalidRequestError,
    PendingRollbackError,
    ResourceClosedError,
    UnboundExecutionError,
)
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, scoped_session

from pillarbox.db.errors import ErrorKind, classify_error, mask_database_url, translate_error
from pillarbox.db.multi_engine import chooses_engine, engines_by_table, written_by
from pillarbox.db.pooler import disable_prepare_behind_pooler
from pillarbox.db.schema import outbox_event
from pillarbox.errors import (
    DatabaseUnavailableError,
    EngineMismatchError,
    NotAwaitedError,
    NoTransactionError,
    SessionClosedError,
    SessionTypeError,
)

Target = Session | scoped_session[Any] | Connection
"""What the synchronous faces take."""

AsyncTarget = AsyncSession | async_scoped_session[Any] | AsyncConnection
"""What the asynchronous faces take."""

R = TypeVar("R")

_USED_BY_TWO: Final = "isce"
"""SQLAlchemy's code for a session that two tasks or threads use at once: its own message says so."""


class ApiClass(NamedTuple):
    """The public class that was called, and its twin of the other colour: for messages."""

    name: str
    twin: str

    @property
    def thing(self) -> str:
        """``outbox`` or ``inbox``."""
        return self.name.removeprefix("Async").lower()


def sync_engine(bind: Engine | AsyncEngine | None) -> Engine | None:
    """The engine of a ``bind`` argument."""
    if bind is None or isinstance(bind, Engine):
        return bind
    if isinstance(bind, AsyncEngine):
        return bind.sync_engine
    raise EngineMismatchError(
        f"bind takes an Engine, got {type(bind).__name__}.", fix="Pass the engine that your sessions use."
    )


def connection_of(target: Target, bind: Engine | None, face: ApiClass) -> Connection:
    """The open connection of the caller's transaction, begun if it was not.

    Raises SessionTypeError (PB-027), SessionClosedError (PB-022), EngineMismatchError (PB-021), NoTransactionError (PB-020, for an Engine),
    DatabaseUnavailableError (PB-004) when the connection was lost earlier in the transaction.
    """
    if isinstance(target, scoped_session):
        target = target()
    if isinstance(target, Session):
        connection = _of_session(target, bind, face)
    elif isinstance(target, Connection):
        connection = target
    else:
        _refuse(target, face, "a Session or Connection")
    if connection.closed:
        raise SessionClosedError("The connection is closed.")
    if connection.invalidated:
        raise DatabaseUnavailableError(
            "The connection to the database was lost in this transaction; what it wrote is gone.",
            fix="Roll back and run the transaction again.",
        )
    if bind is not None and not same_engine(connection.engine, bind):
        raise _foreign(face, bind, [connection])
    try:
        disable_prepare_behind_pooler(connection)
    except DBAPIError as error:
        if classify_error(error) in (ErrorKind.LOCK_CONFLICT, ErrorKind.UNKNOWN):
            raise
        raise translate_error(error, connection.engine.url) from error
    return connection


def same_engine(one: Engine, other: Engine) -> bool:
    """``engine.execution_options(…)`` makes copies that share pool and dialect: these are the same."""
    return one.dialect is other.dialect


# Sessions ---------------------------------------------------------------------------------------------------------


def _of_session(session: Session, bind: Engine | None, face: ApiClass) -> Connection:
    try:
        return session.connection(bind_arguments=_bind_arguments(session, bind, face))
    except (PendingRollbackError, UnboundExecutionError):
        raise
    except DBAPIError as error:
        if classify_error(error) in (ErrorKind.LOCK_CONFLICT, ErrorKind.UNKNOWN):
            raise
        raise translate_error(error, _url(session, bind)) from error
    except (InvalidRequestError, ResourceClosedError) as error:
        if error.code == _USED_BY_TWO:
            raise
        raise SessionClosedError(f"The session takes no more statements: {error}.") from error


def _bind_arguments(session: Session, bind: Engine | None, face: ApiClass) -> dict[str, Any]:
    """Which of the session's engines to write to: the one that has the transaction's rows, as far as there are any."""
    written = written_by(session)
    if bind is not None:
        for candidate in (known := [*written, *_engines_of(session)]):
            if same_engine(candidate.engine, bind):
                return {"bind": candidate}
        raise _foreign(face, bind, known)
    own: Sequence[Engine | Connection] = written if len(written) == 1 else _engines_of(session)
    if own and not all(same_engine(candidate.engine, own[0].engine) for candidate in own):
        raise EngineMismatchError(
            f"The session has several engines ({_urls(own)}); the {_WHAT[face.thing]} must go where the business row "
            "goes.",
            fix=f"Say which: {face.name}({'consumer, ' if face.thing == 'inbox' else ''}bind=engine).",
        )
    return {"bind": own[0]} if own else {}


_WHAT: Final = {"outbox": "event", "inbox": "mark"}


def _foreign(face: ApiClass, bind: Engine, used: Sequence[Engine | Connection]) -> EngineMismatchError:
    fix = f"Use a session of the engine given to {face.name}(bind=...): {_WHAT[face.thing]} and row commit together."
    if any(one.engine.url == bind.url for one in used):
        fix = "These are two engines for one address, a transaction each: bind the one that writes the rows, or none."
    return EngineMismatchError(
        f"The {face.thing} is bound to {mask_database_url(bind.url)}; what writes here is {_urls(used)}.", fix=fix
    )


def _engines_of(session: Session) -> list[Engine | Connection]:
    """Where the session writes: what its own ``get_bind`` says, or its bind and the values of ``binds``."""
    if isinstance(session, ShardedSession):  # its get_bind needs a mapped object, and no public attribute lists shards
        return list(vars(session)["_ShardedSession__shards"].values())
    if chooses_engine(session):
        return [_engine_of_a_flush(session)]
    return [one for one in (session.bind, *engines_by_table(session)) if one is not None]


def _engine_of_a_flush(session: Session) -> Engine | Connection:
    """Sessions that route reads to a replica tell a write by ``_flushing``, as SQLAlchemy's own recipe does: there, an
    INSERT outside of a flush goes to the replica."""
    before, session._flushing = session._flushing, True
    try:
        return session.get_bind(clause=insert(outbox_event))
    finally:
        session._flushing = before


def _url(session: Session, bind: Engine | None) -> URL:
    found = bind or next(iter(_engines_of(session)), None)
    return found.engine.url if found is not None else make_url("sqlite://")


def _urls(engines: Sequence[Engine | Connection]) -> str:
    return ", ".join(sorted({mask_database_url(one.engine.url) for one in engines})) or "none"


# Colours ----------------------------------------------------------------------------------------------------------


class AsyncHandle(NamedTuple):
    """An async session or connection, as its sync self and the way to run a function with it."""

    sync: Session | Connection
    run: Callable[[Callable[[Any], R]], Any]


def unwrap_async(target: AsyncTarget, face: ApiClass) -> AsyncHandle:
    """Take an async session or connection apart. Raises SessionTypeError (PB-027) and SessionClosedError (PB-022)."""
    if isinstance(target, async_scoped_session):
        target = target()
    if isinstance(target, AsyncSession):
        return AsyncHandle(target.sync_session, target.run_sync)
    if isinstance(target, AsyncConnection):
        if target.sync_connection is None or target.closed:
            raise SessionClosedError("The connection is closed, or was not opened yet.")
        return AsyncHandle(target.sync_connection, target.run_sync)
    return _refuse(target, face, "an AsyncSession or AsyncConnection")


def _refuse(target: object, face: ApiClass, wanted: str) -> NoReturn:
    kind = type(target).__name__
    if isinstance(target, (Engine, AsyncEngine)):
        raise NoTransactionError(
            f"{face.name} got an {kind}, which has no transaction.", fix="Pass the session or connection."
        )
    if isinstance(target, (Session, scoped_session, Connection, AsyncSession, async_scoped_session, AsyncConnection)):
        raise SessionTypeError(f"{face.name} takes {wanted}, got {kind}.", fix=f"Use {face.twin} with this {kind}.")
    raise SessionTypeError(f"{face.name} takes {wanted} first, got {kind}.", fix="Pass the session, then the event.")


# JOINED An async call that was made but not awaited: it wrote nothing, so the commit must not pass.
_PENDING: Final = "pillarbox.pending"

T = TypeVar("T")
Info = MutableMapping[Any, Any]


class PendingCall(Coroutine[Any, Any, T]):
    """A coroutine that counts as pending, with the session or connection it is for, until it is awaited."""

    __slots__ = ("_coroutine", "_start", "_waiting", "what")

    def __init__(self, waiting: list[PendingCall[Any]], what: str, start: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self.what = what
        self._waiting = waiting
        self._start = start
        self._coroutine: Coroutine[Any, Any, T] | None = None
        waiting.append(self)

    def _begun(self) -> Coroutine[Any, Any, T]:
        if self._coroutine is None:
            if self in self._waiting:
                self._waiting.remove(self)
            self._coroutine = self._start()
        return self._coroutine

    def __await__(self) -> Generator[Any, Any, T]:
        return self._begun().__await__()

    def send(self, value: Any) -> Any:
        return self._begun().send(value)

    def throw(
        self,
        kind: type[BaseException] | BaseException,
        value: BaseException | object = None,
        traceback: TracebackType | None = None,
    ) -> Any:
        return self._begun().throw(kind, value, traceback) if value is not None else self._begun().throw(kind)  # type: ignore[arg-type]

    def close(self) -> None:
        if self._coroutine is not None:
            self._coroutine.close()


def pending_calls_of(side: Session | Connection) -> list[PendingCall[Any]]:
    """The calls pending for a session or connection; for a session the first call arranges the check before commit."""
    info: Info = side.info
    if _PENDING not in info:
        info[_PENDING] = []
        if isinstance(side, Session):
            event.listen(side, "before_commit", _before_commit)
            event.listen(side, "after_soft_rollback", _after_rollback)
    found: list[PendingCall[Any]] = info[_PENDING]
    return found


def not_awaited_error(info: Info) -> NotAwaitedError | None:
    """The error for calls that are still pending."""
    waiting = info.get(_PENDING)
    if not waiting:
        return None
    names = ", ".join(dict.fromkeys(one.what for one in waiting))
    return NotAwaitedError(f"{len(waiting)} call(s) were not awaited, so nothing of them is written: {names}.")


def discard_pending_calls(info: Info) -> None:
    """A transaction that is rolled back takes its pending calls with it."""
    if _PENDING in info:
        info[_PENDING].clear()


def _before_commit(session: Session) -> None:
    found = None if session.in_nested_transaction() else not_awaited_error(session.info)
    if found is not None:
        raise found


def _after_rollback(session: Session, previous: Any) -> None:
    if previous.parent is None:
        discard_pending_calls(session.info)
