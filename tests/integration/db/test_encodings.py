"""PostgreSQL databases whose default client encoding is not UTF-8."""

import pytest
from sqlalchemy import create_engine, make_url

from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.connections.engines import create_own_engine


@pytest.mark.parametrize("encoding", ["SQL_ASCII", "LATIN1"])
def test_relay_and_consumer_use_utf8_whatever_the_default_encoding(postgres_url: str, encoding: str) -> None:
    with create_engine(postgres_url, isolation_level="AUTOCOMMIT").connect() as admin:
        admin.exec_driver_sql(f"ALTER DATABASE {make_url(postgres_url).database} SET client_encoding = '{encoding}'")
        admin.detach()
    for engine in (create_own_engine(postgres_url), consumer_engine(postgres_url)):
        with engine.connect() as connection:
            assert connection.exec_driver_sql("SELECT CAST(%s AS text)", ("🛒",)).scalar() == "🛒"
        engine.dispose()
