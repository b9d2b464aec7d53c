"""Fixtures that start dedicated servers, because these tests damage the server-wide transaction log."""

from collections.abc import Iterator

import pytest

from pillarbox.cdc import reader, switching
from pillarbox.db import modes
from pillarbox.outbox.sql import writer
from pillarbox.relay import leases
from tests.integration.cdc.harness import CdcHarness, open_cdc_harness
from tests.own_mysql import OwnMySQL, own_mysql
from tests.own_postgres import OwnPostgres, own_postgres
from tests.servers import fresh_database, wait_for_removals
from tests.services_fixtures import require_server


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "HEARTBEAT_SECONDS", 0.3)
    monkeypatch.setattr(reader, "CHECKPOINT_SECONDS", 0.05)
    monkeypatch.setattr(switching, "MIN_RECOVERY_INTERVAL", 0.1)
    monkeypatch.setattr(leases, "REBALANCE_INTERVAL", 0.1)
    monkeypatch.setattr(modes, "CACHE_SECONDS", 0.3)
    monkeypatch.setattr(writer, "MODE_REFRESH_INTERVAL", 0.1)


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


@pytest.fixture(params=["postgres", "mysql"])
def database_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def harness(database_url: str) -> Iterator[CdcHarness]:
    with open_cdc_harness(database_url) as harness:
        yield harness
