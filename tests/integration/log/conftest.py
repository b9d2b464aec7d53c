"""PostgreSQL is a server of these tests' own: a new slot waits for every open transaction of a server, whoever's."""

from collections.abc import Iterator

import pytest

from pillarbox.relay import rebalancing
from pillarbox.store.insert import writer
from pillarbox.store.log import reader
from pillarbox.store.tables import modes
from tests.integration.log.world import World, world_at
from tests.own_postgres import OwnPostgres, own_postgres
from tests.servers import fresh_database, wait_for_removals
from tests.services_fixtures import _need


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "HEARTBEAT_SECONDS", 0.3)
    monkeypatch.setattr(reader, "CHECKPOINT_SECONDS", 0.05)
    monkeypatch.setattr(rebalancing, "LOOK_SECONDS", 0.1)
    monkeypatch.setattr(modes, "TRUSTED_FOR", 0.3)
    monkeypatch.setattr(writer, "ASK_EVERY", 0.1)


@pytest.fixture(scope="package")
def postgres(request: pytest.FixtureRequest) -> Iterator[OwnPostgres]:
    _need(request, "postgres")
    with own_postgres(wal_level="logical") as server:
        yield server


@pytest.fixture
def postgres_url(postgres: OwnPostgres) -> Iterator[str]:
    with fresh_database(postgres.url) as url:
        yield url
    wait_for_removals()


@pytest.fixture(params=["postgres", "mysql"])
def database_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def world(database_url: str) -> Iterator[World]:
    with world_at(database_url) as found:
        yield found
