"""The private attributes of SQLAlchemy and PyMySQL that Pillarbox uses still exist and still mean the same.

If one of these tests fails after a library upgrade, adapt ``pillarbox.db.drivers.private_sqlalchemy`` or
``pillarbox.db.drivers.private_pymysql`` before you raise the version bound in ``pyproject.toml``.
"""

import sqlite3
import ssl
from contextlib import closing
from typing import Any

import pymysql
from sqlalchemy import Connection, Engine, create_engine, event, insert, literal, select
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session

from pillarbox.db.drivers import private_pymysql, private_sqlalchemy
from pillarbox.db.schema import outbox_event


def test_sqlalchemy_stores_the_engines_isolation_level() -> None:
    with create_engine("sqlite://", isolation_level="AUTOCOMMIT").connect() as connection:
        assert private_sqlalchemy.get_engine_isolation_level(connection) == "AUTOCOMMIT"


def test_engines_can_share_compiled_statements_without_sharing_parameters() -> None:
    cache, compiled = private_sqlalchemy.SharedCompiledCache(), []
    for number in (1, 2):
        with create_engine("sqlite://", execution_options={"compiled_cache": cache}).connect() as connection:
            result = connection.execute(select(literal(number)))
            compiled.append(result.context.compiled)
            assert result.scalar_one() == number
    assert compiled[0] is compiled[1]


def test_pymysql_connections_share_a_tls_context_only_if_they_have_no_tls_options() -> None:
    connect = private_pymysql.build_connection_class()
    first, second = (getattr(connect(defer_connect=True), "ctx", None) for _ in range(2))  # None before PyMySQL 1.2
    assert first is second
    assert connect(defer_connect=True, ssl_verify_cert=True).ctx.verify_mode == ssl.CERT_REQUIRED


def test_sqlalchemy_links_a_copy_of_an_engine_to_its_original() -> None:
    engine = create_engine("sqlite://")
    assert private_sqlalchemy.get_root_engine(engine.execution_options(a=1).execution_options(b=2)) is engine


def test_sqlalchemy_keeps_the_connect_arguments_in_the_pools_creator() -> None:
    arguments = private_sqlalchemy.get_connect_arguments(create_engine("sqlite://", connect_args={"timeout": 7}))
    assert arguments is not None, "Pool._creator no longer closes over cparams"
    assert (arguments[0], arguments[1]["timeout"]) == ([":memory:"], 7)


def test_sqlalchemy_can_call_a_custom_creator_outside_the_pool() -> None:
    engine = create_engine("sqlite://", creator=lambda: sqlite3.connect(":memory:"))
    assert private_sqlalchemy.get_connect_arguments(engine) is None
    with engine.connect() as connection:
        entry = private_sqlalchemy.get_pool_entry(connection)
        assert entry.dbapi_connection is connection.connection.dbapi_connection
        with closing(private_sqlalchemy.call_creator(engine, entry)) as opened:
            assert isinstance(opened, sqlite3.Connection)
            assert opened is not entry.dbapi_connection


def test_sqlalchemy_can_share_an_engines_listeners_with_a_copy() -> None:
    engine, begun = create_engine("sqlite://"), []
    event.listen(engine, "begin", lambda connection: begun.append(connection.engine))
    copy = private_sqlalchemy.copy_engine_without_pool(engine)
    with copy.connect() as connection:
        # The copy's connections only dispatch events once they have a listener of their own, as a consumer's do.
        event.listen(connection, "commit", lambda _connection: None)
        connection.begin()
    assert begun == [copy]
    assert copy.pool is not engine.pool


def test_sqlalchemy_lists_the_binds_and_shards_of_a_session() -> None:
    engine = create_engine("sqlite://")
    assert private_sqlalchemy.get_session_binds(Session(binds={outbox_event: engine})) == [engine]
    chooser: Any = lambda *_args, **_kwargs: "a"  # noqa: E731
    sharded = ShardedSession(chooser, identity_chooser=chooser, execute_chooser=chooser, shards={"a": engine})
    assert private_sqlalchemy.get_shards(sharded) == [engine]


def test_sqlalchemy_marks_a_flush_with_the_attribute_that_routing_sessions_read() -> None:
    primary, replica = create_engine("sqlite://"), create_engine("sqlite://")

    class RoutingSession(Session):
        def get_bind(self, *_args: Any, **_kwargs: Any) -> Engine | Connection:
            return primary if self._flushing else replica

    session = RoutingSession()
    assert private_sqlalchemy.get_bind_during_flush(session, insert(outbox_event)) is primary
    assert session.get_bind() is replica


def test_pymysql_stores_its_socket_timeouts() -> None:
    connection: Any = pymysql.Connection(defer_connect=True, read_timeout=1, write_timeout=2)
    assert (connection._read_timeout, connection._write_timeout) == (1, 2)
    private_pymysql.set_socket_timeouts(connection, read=3, write=4)
    assert (connection._read_timeout, connection._write_timeout) == (3, 4)


def test_sqlalchemy_lists_the_connections_of_a_sessions_transaction() -> None:
    with Session(create_engine("sqlite://")) as session, session.begin() as transaction:
        assert private_sqlalchemy.get_session_connections(transaction) == []
        connection = session.connection()
        assert private_sqlalchemy.get_session_connections(transaction) == [connection]
