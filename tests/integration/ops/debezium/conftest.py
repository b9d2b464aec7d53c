"""Fixtures for Kafka Connect and for an outbox that is managed with `pillarbox debezium`.

PostgreSQL, MySQL and MariaDB are dedicated servers, because these tests change settings, take global locks and damage
the transaction log.
"""

from collections.abc import Iterator

import pytest

from services.access import fresh_database, wait_for_removals
from services.mysql import mariadb as mariadb_kind
from services.own_connect import kafka_connect
from services.own_mysql import OwnMySQL, own_mysql
from services.own_postgres import OwnPostgres, own_postgres
from tests.support.cli.fixtures import cli as cli
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.ops.debezium import DebeziumHarness, OpenHarness, open_debezium_harness
from tests.support.plugins.services_fixtures import MakeTopic, require_server


@pytest.fixture(scope="package")
def connect_url(request: pytest.FixtureRequest) -> Iterator[str]:
    with kafka_connect(require_server(request, "kafka").url) as url:
        yield url


@pytest.fixture
def harness_for(inline: Inline, connect_url: str, kafka_url: str, make_topic: MakeTopic) -> OpenHarness:
    return lambda url, prefix="": open_debezium_harness(inline, connect_url, url, kafka_url, make_topic(3), prefix)


@pytest.fixture
def harness(harness_for: OpenHarness, database_url: str) -> Iterator[DebeziumHarness]:
    with harness_for(database_url) as opened:
        yield opened


@pytest.fixture(scope="package")
def postgres(request: pytest.FixtureRequest) -> Iterator[OwnPostgres]:
    require_server(request, "postgres")
    with own_postgres(wal_level="logical", max_wal_senders="30") as server:
        yield server


@pytest.fixture
def postgres_url(postgres: OwnPostgres) -> Iterator[str]:
    with fresh_database(postgres.url) as url:
        yield url
    wait_for_removals()


@pytest.fixture(scope="package")
def mysql(request: pytest.FixtureRequest) -> Iterator[OwnMySQL]:
    require_server(request, "mysql")
    with own_mysql() as server:
        yield server


@pytest.fixture
def mysql_url(mysql: OwnMySQL) -> Iterator[str]:
    with fresh_database(mysql.url) as url:
        yield url
    wait_for_removals()


@pytest.fixture(scope="package")
def mariadb(request: pytest.FixtureRequest) -> Iterator[OwnMySQL]:
    require_server(request, "mariadb")
    with own_mysql(kind=mariadb_kind) as server:
        yield server


@pytest.fixture
def mariadb_url(mariadb: OwnMySQL) -> Iterator[str]:
    with fresh_database(mariadb.url) as url:
        yield url
    wait_for_removals()


@pytest.fixture(params=["postgres", "mysql"])
def database_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)
