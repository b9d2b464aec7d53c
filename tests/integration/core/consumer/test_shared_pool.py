"""Consumers that share a SQLite engine also share its connection pool."""

import pytest
from sqlalchemy import create_engine

from pillarbox import install
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from tests.support.brokers.memory import InMemory
from tests.support.deadlines import FOREVER


def test_consumers_with_more_workers_than_the_pool_has_connections_all_make_progress(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.core.consumer.threads.workers.IDLE_EXIT_SECONDS", FOREVER)
    engine = create_engine(sqlite_url, pool_size=2, max_overflow=0, pool_timeout=FOREVER)
    install(engine)
    harness = ConsumerHarness(InMemory(), engine)
    stock, mail = (harness.recording_consumer(name, workers=2) for name in ("stock", "mail"))
    with stock.start() as running, mail.start():
        for total in (10, 20):
            harness.send(*[harness.message(n, key=f"k{n}") for n in range(10)])
            running.wait_until(lambda total=total: stock.stats.applied == mail.stats.applied == total, WAIT)
        assert len(harness.effects()) == 40, "idle workers must leave a connection for the application"
    engine.dispose()
