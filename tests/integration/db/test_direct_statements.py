"""A statement on the driver's cursor ends and fails like one that SQLAlchemy executes."""

from collections.abc import Iterator

import pytest
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError

from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.raw_sql import fetch_directly

pytestmark = pytest.mark.services


@pytest.fixture
def own_engine(postgres_url: str) -> Iterator[Engine]:
    engine = create_own_engine(postgres_url, table_prefix="shop_")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE pillarbox_event (payload text)")
    yield engine
    engine.dispose()


def test_it_gets_the_table_prefix_and_is_committed_even_as_the_first_statement(own_engine: Engine) -> None:
    insert = "INSERT INTO pillarbox_event VALUES (%s) RETURNING 1"
    with own_engine.connect() as connection:
        for payloads in (["alone"], ["first", "second"]):
            for payload in payloads:
                fetch_directly(connection, insert, (payload,))
            connection.commit()
            connection.connection.rollback()

        assert connection.exec_driver_sql("SELECT COUNT(*) FROM pillarbox_shop_event").scalar() == 3


def test_a_lost_connection_is_invalidated_and_its_error_hides_the_parameters(own_engine: Engine) -> None:
    with pytest.raises(DBAPIError) as caught, own_engine.begin() as connection:
        fetch_directly(connection, "SELECT pg_terminate_backend(pg_backend_pid()), %s", ("secret",))

    assert caught.value.connection_invalidated
    assert "secret" not in str(caught.value)
