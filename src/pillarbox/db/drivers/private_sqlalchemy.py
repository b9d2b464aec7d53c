"""Every use of SQLAlchemy's private attributes.

These attributes have no public equivalent. ``pyproject.toml`` has an upper bound on SQLAlchemy's version, and
``tests/unit/db/test_private_attributes.py`` fails if one of them disappears.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from inspect import getclosurevars, isfunction
from typing import TYPE_CHECKING, Any

from sqlalchemy import ClauseElement, Connection, Engine, NullPool, event
from sqlalchemy.engine.interfaces import ConnectionEventsTarget
from sqlalchemy.pool import ConnectionPoolEntry
from sqlalchemy.util import LRUCache

if TYPE_CHECKING:
    from sqlalchemy.orm import Session, SessionTransaction

_listen_lock = threading.Lock()


class SharedCompiledCache:
    """A value for the execution option ``compiled_cache`` that lets engines reuse each other's compiled statements.

    SQLAlchemy's cache key starts with the engine's own dialect object. This cache uses its properties instead.
    """

    def __init__(self) -> None:
        self._statements: LRUCache[Any, Any] = LRUCache(500)

    def get(self, key: Any) -> Any:
        return self._statements.get(self._share(key))

    def __setitem__(self, key: Any, statement: Any) -> None:
        self._statements[self._share(key)] = statement

    @staticmethod
    def _share(key: Any) -> Any:
        dialect, *statement = key
        quoting = dialect.identifier_preparer.initial_quote, getattr(dialect, "_backslash_escapes", None)
        return type(dialect), dialect.server_version_info, quoting, *statement


def get_engine_isolation_level(connection: Connection) -> str | None:
    """Return the ``isolation_level`` that was passed to ``create_engine``."""
    return getattr(connection.dialect, "_on_connect_isolation_level", None)


def get_root_engine(engine: Engine) -> Engine:
    """If ``execution_options()`` made this engine as a copy, return the original. Otherwise return ``engine``."""
    while hasattr(engine, "_proxied"):
        engine = engine._proxied
    return engine


def get_connect_arguments(engine: Engine) -> tuple[list[Any], dict[str, Any]] | None:
    """Return the arguments that the engine passes to the driver, or None if it has a custom ``creator``."""
    creator: Any = engine.pool._creator
    variables = getclosurevars(creator).nonlocals if isfunction(creator) else {}
    positional = variables.get("cargs_tup", variables.get("cargs", ()))  # The name depends on the 2.0.x release.
    return (list(positional), dict(variables["cparams"])) if "cparams" in variables else None


def add_default_connect_arguments(engine: Engine, defaults: Mapping[str, Any]) -> None:
    """Add connect arguments for this engine's pool only. This has no effect if the engine has a custom ``creator``.

    A ``do_connect`` listener cannot do this, because an engine shares such listeners with its copies.
    """
    if (arguments := get_connect_arguments(engine)) is None:
        return
    # `get_connect_arguments` finds these variables by name, as it does in SQLAlchemy's own creator.
    dialect, cargs, cparams = engine.dialect, arguments[0], {**defaults, **arguments[1]}

    def connect(connection_record: ConnectionPoolEntry | None = None) -> Any:
        args, kwargs = list(cargs), dict(cparams)
        for listener in dialect.dispatch.do_connect:
            if (connection := listener(dialect, connection_record, args, kwargs)) is not None:
                return connection
        return dialect.connect(*args, **kwargs)

    engine.pool._creator = connect


def call_creator(engine: Engine, record: ConnectionPoolEntry) -> Any:
    """Open a driver connection with the engine's ``creator``, without adding it to the pool."""
    return engine.pool._invoke_creator(record)


def get_pool_entry(connection: Connection) -> ConnectionPoolEntry:
    """Return the pool's entry for a connection. ``do_connect`` listeners expect it as an argument."""
    record: ConnectionPoolEntry | None = connection.connection._connection_record
    assert record is not None
    return record


def copy_engine_without_pool(engine: Engine) -> Engine:
    """Return an engine with the same options and event listeners, which opens a new connection for each checkout."""
    pool = NullPool(engine.pool._creator, _dispatch=engine.pool.dispatch, dialect=engine.pool._dialect)
    options = dict(engine.get_execution_options())
    copy = Engine(pool, engine.dialect, engine.url, execution_options=options, echo=engine.echo)
    copy.dispatch = copy.dispatch._join(engine.dispatch)  # Engine.execution_options() does the same.
    copy._has_events = engine._has_events  # Connections skip all listeners unless this is set.
    return copy


def share_listeners(source: ConnectionEventsTarget, connection: Connection) -> bool:
    """Make a connection also call the listeners of ``source``, after all others. Return False if it already does.

    This is much faster than calling ``event.listen`` on the connection for each of them.
    """
    dispatch: Any = connection.dispatch
    if getattr(dispatch, "parent", None) is source.dispatch:
        return False
    connection.dispatch = type(dispatch)(dispatch, source.dispatch)
    connection._has_events = True
    return True


class _SnapshotDeque(deque[Any]):
    """A deque that may change while other threads iterate over it."""

    def __iter__(self) -> Iterator[Any]:
        return iter(tuple(super().__iter__()))


def listen_while_in_use(engine: Engine, name: str, listener: Callable[..., None], *, insert: bool = False) -> None:
    """Like ``event.listen``, but safe while other threads use the engine. Adding a listener again has no effect.

    ``event.listen`` changes the deque of listeners in place. A thread that is calling those listeners, for example
    because it is connecting, would fail with "deque mutated during iteration".
    """
    targets: tuple[Any, ...] = (engine, engine.pool, engine.dialect)
    dispatch = next(target.dispatch for target in targets if hasattr(target.dispatch, name))
    with _listen_lock:
        collection = getattr(dispatch, name).for_modify(dispatch)
        collection = getattr(collection, "local", collection)  # A copy of an engine also has the original's listeners.
        collection.listeners = _SnapshotDeque(collection.listeners)
        event.listen(engine, name, listener, insert=insert)
        collection.listeners = deque(collection.listeners)


def get_session_binds(session: Session) -> list[Engine | Connection]:
    """Return the values of the session's ``binds`` argument. The attribute is public from SQLAlchemy 2.1."""
    binds = getattr(session, "binds", None) or getattr(session, "_Session__binds", {})
    return list(binds.values())


def get_session_connections(transaction: SessionTransaction) -> list[Connection]:
    """Return the connections on which a session's transaction has begun, without opening any."""
    return list(dict.fromkeys(entry[0] for entry in vars(transaction)["_connections"].values()))


def get_shards(session: Session) -> list[Engine | Connection]:
    """Return the engines of a ``ShardedSession``."""
    return list(vars(session)["_ShardedSession__shards"].values())


def get_bind_during_flush(session: Session, statement: ClauseElement) -> Engine | Connection:
    """Return the engine that the session would choose for a statement during a flush.

    Sessions that follow SQLAlchemy's recipe for read replicas recognize a write by ``_flushing``. Outside a flush, they
    send even an INSERT to the replica.
    """
    was_flushing, session._flushing = session._flushing, True
    try:
        return session.get_bind(clause=statement)
    finally:
        session._flushing = was_flushing
