"""Find the connection of the caller's own transaction, on which an event or an inbox record must be written."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import URL, Connection, Engine, insert, make_url
from sqlalchemy.exc import (
    DBAPIError,
    InvalidRequestError,
    PendingRollbackError,
    ResourceClosedError,
    UnboundExecutionError,
)
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, scoped_session

from pillarbox.db.application.sessions import ApiClass, Target, raise_wrong_type, same_engine
from pillarbox.db.connections.pooler import disable_prepare_behind_pooler
from pillarbox.db.drivers.private_sqlalchemy import get_bind_during_flush, get_session_binds, get_shards
from pillarbox.db.error_translation import translate_error
from pillarbox.db.errors import is_left_to_application
from pillarbox.db.schema import outbox_event
from pillarbox.db.urls import mask_database_url
from pillarbox.errors import EngineMismatchError, SessionClosedError
from pillarbox.guards.adding.one_database import engines_written_to, overrides_get_bind, track_session
from pillarbox.guards.handling.handler_connection import unwrap_connection

_CONCURRENT_USE_CODE: Final = "isce"
"""SQLAlchemy's error code for a session that two threads or tasks use at once. Such errors propagate unchanged."""


def connection_of(target: Target, bind: Engine | None, api: ApiClass) -> Connection:
    """Return the connection of the caller's transaction. If a session has no transaction yet, begin one.

    ``bind`` is the engine that the outbox or inbox was configured with, if any.

    Raises:
        NoTransactionError: ``target`` is an engine (PB-020).
        EngineMismatchError: The session does not write to ``bind``, or has several engines to choose from (PB-021).
        SessionClosedError: The session or connection is closed (PB-022).
        SessionTypeError: ``target`` is async, or is not a session or connection (PB-027).
        SQLAlchemyError: Connecting failed, or the connection was lost. The application's own retry looks for these.
    """
    if isinstance(target, scoped_session):
        target = target()

    if isinstance(target, Session):
        connection = _get_session_connection(target, bind, api)
    elif isinstance(target, Connection):
        connection = target
    else:
        raise_wrong_type(target, api, "a Session or Connection")

    connection = unwrap_connection(connection)
    if connection.closed:
        raise SessionClosedError("The connection is closed.")

    if bind is not None and not same_engine(connection.engine, bind):
        raise _engine_mismatch_error(api, bind, [connection])

    try:
        disable_prepare_behind_pooler(connection)
    except DBAPIError as error:
        if is_left_to_application(error):
            raise
        raise translate_error(error, connection.engine.url) from error

    return connection


def _get_session_connection(session: Session, bind: Engine | None, api: ApiClass) -> Connection:
    has_one_engine = not track_session(session)
    try:
        if has_one_engine and bind is None:
            return session.connection(bind_arguments={"bind": session.bind})
        return session.connection(bind_arguments=_choose_bind(session, bind, api))
    except (PendingRollbackError, UnboundExecutionError):
        raise
    except DBAPIError as error:
        if is_left_to_application(error):
            raise
        raise translate_error(error, _session_url(session, bind)) from error
    except (InvalidRequestError, ResourceClosedError) as error:
        if error.code == _CONCURRENT_USE_CODE:
            raise
        raise SessionClosedError(f"The session cannot run any more statements: {error}.") from error


def _choose_bind(session: Session, bind: Engine | None, api: ApiClass) -> dict[str, Any]:
    """Return the ``bind_arguments`` that select an engine. Prefer an engine that the session has already written to."""
    written_to = engines_written_to(session)
    candidates: Sequence[Engine | Connection]
    if bind is not None:
        candidates = [*written_to, *_list_write_engines(session)]
        for candidate in candidates:
            if same_engine(candidate.engine, bind):
                return {"bind": candidate}

        raise _engine_mismatch_error(api, bind, candidates)

    candidates = written_to if len(written_to) == 1 else _list_write_engines(session)
    if not candidates:
        return {}

    chosen = candidates[0]
    if not all(same_engine(candidate.engine, chosen.engine) for candidate in candidates):
        arguments = "consumer, bind=engine" if api.feature == "inbox" else "bind=engine"
        raise EngineMismatchError(
            f"The session has several engines ({_format_urls(candidates)}), and the {api.record} must be written with "
            "the same one as your business data.",
            fix=f"Choose it with {api.name}({arguments}).",
        )

    return {"bind": chosen}


def _list_write_engines(session: Session) -> list[Engine | Connection]:
    if isinstance(session, ShardedSession):  # Its get_bind() requires a mapped object.
        return get_shards(session)
    if overrides_get_bind(session):
        return [get_bind_during_flush(session, insert(outbox_event))]
    return [bind for bind in (session.bind, *get_session_binds(session)) if bind is not None]


def _engine_mismatch_error(api: ApiClass, bind: Engine, actual: Sequence[Engine | Connection]) -> EngineMismatchError:
    if any(other.engine.url == bind.url for other in actual):
        fix = (
            "These are two engines for the same URL, and each has its own transaction. Bind the engine that writes "
            "your data, or omit bind."
        )
    else:
        fix = f"Use a session of the engine in {api.name}(bind=...), so that the {api.record} commits with your data."

    return EngineMismatchError(
        f"The {api.feature} is bound to {mask_database_url(bind.url)}, but this transaction writes to "
        f"{_format_urls(actual)}.",
        fix=fix,
    )


def _session_url(session: Session, bind: Engine | None) -> URL:
    if bind is not None:
        return bind.url

    engines = _list_write_engines(session)
    return engines[0].engine.url if engines else make_url("sqlite://")


def _format_urls(binds: Sequence[Engine | Connection]) -> str:
    urls = {mask_database_url(bind.engine.url) for bind in binds}
    return ", ".join(sorted(urls)) or "none"
