"""A full disk is an outage of the database, and not a failure of the event whose handler notices it."""

from collections.abc import Callable
from contextlib import closing

import pytest
from sqlalchemy import Connection, Engine, create_engine
from sqlalchemy.exc import DBAPIError

from pillarbox.consumer.inbox_connection import InboxConnection
from tests.own_postgres import own_postgres


def is_outage(engine: Engine, *statements: str, wrap: Callable[[Exception], Exception] = lambda error: error) -> bool:
    """Run statements as a handler does, and return whether their error is an outage that no event has caused."""

    def run(connection: Connection) -> None:
        for sql in statements:
            connection.exec_driver_sql(sql)

    with closing(InboxConnection(engine)) as inbox:
        session = inbox.begin()
        with pytest.raises(DBAPIError) as raised:
            run(session.connection())
        error = wrap(raised.value)
        assert inbox.is_outage(error) == inbox.rejects_writes(error)
        result = inbox.is_outage(error)
        inbox.end(session)
    engine.dispose()
    return result


def raise_from(cause: Exception) -> Exception:
    error = RuntimeError("The order could not be saved.")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize("wrap", [lambda error: error, raise_from], ids=["raised", "wrapped by the handler"])
def test_a_full_sqlite_database_is_an_outage(sqlite_url: str, wrap: Callable[[Exception], Exception]) -> None:
    fill = ("PRAGMA max_page_count = 10", "CREATE TABLE filler AS SELECT zeroblob(1000000)")
    assert is_outage(create_engine(sqlite_url), *fill, wrap=wrap)


@pytest.mark.parametrize("database_name", ["mysql", "mariadb"], indirect=True)
def test_a_full_mysql_table_is_an_outage(database_url: str) -> None:
    """InnoDB reports a full disk with the same error, 1114."""
    create = ("SET max_heap_table_size = 16384", "CREATE TABLE filler (note BINARY(255)) ENGINE = MEMORY")
    assert is_outage(create_engine(database_url), *create, "INSERT INTO filler VALUES " + ", ".join(["('x')"] * 5_000))


@pytest.mark.long
def test_a_full_postgres_disk_is_an_outage_unless_the_query_has_filled_it_with_temporary_files() -> None:
    with own_postgres() as server:
        if not server.mount_small():
            pytest.skip("no permission to mount a small file system")
        engine = create_engine(server.url)
        with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
            connection.exec_driver_sql(f"CREATE TABLESPACE small LOCATION '{server.small}'")
        rows = "SELECT repeat('x', 1000) || n FROM generate_series(1, 50000) AS n"
        assert not is_outage(engine, "SET temp_tablespaces = small", f"{rows} ORDER BY 1")
        assert is_outage(engine, f"CREATE TABLE filler TABLESPACE small AS {rows}")
