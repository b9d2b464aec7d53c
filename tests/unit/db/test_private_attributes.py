"""The private attributes of SQLAlchemy and PyMySQL that Pillarbox uses still exist and still mean the same.

If one of these tests fails after a library upgrade, adapt ``pillarbox.db.drivers.private_sqlalchemy`` or
``pillarbox.db.drivers.private_pymysql`` before you raise the version bound in ``pyproject.toml``.
"""

import sqlite3
from contextlib import closing
from typing import Any

import pymysql
import pytest
from sqlalchemy import Column, Connection, Engine, Integer, create_engine, event, insert
from sqlalchemy.ext.horizontal_shard import ShardedSession
from sqlalchemy.orm import Session, declarative_base

from pillarbox.db.drivers import private_pymysql, private_sqlalchemy
from pillarbox.db.schema import outbox_event
from pillarbox.errors import IncompatibleDependencyError


def test_sqlalchemy_stores_the_engines_isolation_level() -> None:
    with create_engine("sqlite://", isolation_level="AUTOCOMMIT").connect() as connection:
        assert private_sqlalchemy.get_engine_isolation_level(connection) == "AUTOCOMMIT"


def test_a_missing_attribute_raises_an_error_instead_of_disabling_a_guarantee() -> None:
    engine = create_engine("sqlite://")
    with engine.connect() as connection:
        del engine.dialect._on_connect_isolation_level
        with pytest.raises(IncompatibleDependencyError, match=r"PB-200.*detect autocommit mode.*SQLAlchemy"):
            private_sqlalchemy.get_engine_isolation_level(connection)
    copy = engine.execution_options(a=1)
    del copy._proxied
    with pytest.raises(IncompatibleDependencyError, match="_proxied"):
        private_sqlalchemy.get_root_engine(copy)
    driver_connection = pymysql.Connection(defer_connect=True)
    del driver_connection._write_timeout
    with pytest.raises(IncompatibleDependencyError, match=r"PyMySQL.*_write_timeout"):
        private_pymysql.set_socket_timeouts(driver_connection, read=3, write=4)


def test_an_error_in_the_applications_creator_is_not_blamed_on_sqlalchemy() -> None:
    with pytest.raises(KeyError):
        private_sqlalchemy.call_creator(create_engine("sqlite://", creator=lambda: {}["PASSWORD"]), None)


def test_a_closed_session_leaves_its_new_objects_in_the_collection_that_it_replaces() -> None:
    class Order(declarative_base()):  # type: ignore[misc]
        __tablename__ = "orders"
        id = Column(Integer, primary_key=True)

    with Session() as session:
        has_unflushed_changes = private_sqlalchemy.watch_unflushed_changes(session)
        assert not has_unflushed_changes()
        session.add(Order())

    assert has_unflushed_changes()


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


def test_sqlalchemy_can_keep_the_listeners_of_the_engine_class_from_a_copy() -> None:
    connected: list[Connection] = []
    event.listen(Engine, "engine_connect", listener := lambda connection: connected.append(connection))
    try:
        with private_sqlalchemy.copy_engine_without_pool(create_engine("sqlite://")).connect() as connection:
            assert connected == [connection], "_sa_propagate_class_events has no effect"
    finally:
        event.remove(Engine, "engine_connect", listener)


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


def test_sqlalchemy_knows_whether_a_session_has_opened_its_connection() -> None:
    engine = create_engine("sqlite://")
    with engine.connect() as connection:
        for bind in (engine, connection):
            with Session(bind) as session, session.begin() as transaction:
                assert private_sqlalchemy.session_has_opened(transaction, session.connection()) is (bind is engine)


def test_sqlalchemy_passes_each_change_of_an_object_through_the_observed_attributes() -> None:
    class Row(declarative_base()):
        __tablename__ = "row"
        id = Column(Integer, primary_key=True)

    with Session(create_engine("sqlite://")) as session:
        Row.metadata.create_all(session.connection())
        row, calls = Row(), list[None]()
        private_sqlalchemy.observe_changes(session, lambda: calls.append(None))
        for change in (session.add, lambda _: setattr(row, "id", 7), session.delete):
            calls.clear()
            change(row)
            assert calls
            session.flush()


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
