"""Fixtures for consumers that reach their database through a fault proxy."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine

from pillarbox import Consumer, RetryPolicy
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from pillarbox_lab.proxy import FaultProxy
from tests.support.brokers.memory import InMemory
from tests.support.consumer.shared_database import shared_database


@dataclass
class ProxiedDatabase:
    """A consumer's engine that connects through a fault proxy, and a harness that connects directly."""

    harness: ConsumerHarness
    proxy: FaultProxy
    engine: Engine

    def consumer(self, **changes: Any) -> Consumer:
        return self.harness.recording_consumer(database=self.engine, **changes)


@pytest.fixture(scope="module", params=["postgres", "mysql"])
def database_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def direct(
    request: pytest.FixtureRequest, database_name: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Engine]:
    """Yield an engine without a proxy. The tests share its database and use distinct consumer names."""
    with shared_database(request, database_name, tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def proxied(direct: Engine) -> Iterator[ProxiedDatabase]:
    with FaultProxy(direct.url.host or "", direct.url.port or 0) as proxy:
        engine = create_engine(
            direct.url.set(host="127.0.0.1", port=proxy.port), connect_args={"connect_timeout": 1}, pool_size=1
        )
        yield ProxiedDatabase(ConsumerHarness(InMemory(), direct), proxy, engine)
        engine.dispose()


@pytest.fixture(autouse=True)
def short_outage_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.support.config.retry.OUTAGE_RETRY", RetryPolicy(base=0.01, cap=0.1))


def insert_effect_row(connection: Any, name: str) -> None:
    connection.exec_driver_sql(f"INSERT INTO conformance_effect (event_id, note) VALUES ('{name}', '')")
