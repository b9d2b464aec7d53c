"""PostgreSQL can also limit the connections of one database."""

import pytest
from sqlalchemy import NullPool, create_engine

from pillarbox.db.connections.capacity import count_spare_connections

pytestmark = pytest.mark.services


@pytest.mark.parametrize("database_name", ["postgres"], indirect=True)
def test_half_of_a_databases_connections_are_spare(database_url: str) -> None:
    with create_engine(database_url, poolclass=NullPool).connect() as connection:
        connection.exec_driver_sql(f'ALTER DATABASE "{connection.engine.url.database}" CONNECTION LIMIT 2')
        assert count_spare_connections(connection) == 0
