"""A consumer on an in-memory SQLite database, as in a user's test."""

import logging
from pathlib import Path

import pytest
from sqlalchemy import StaticPool, create_engine

from pillarbox import Consumer, install
from pillarbox.core.consumer.threads import heartbeat
from services.waiting import wait_until


def test_a_consumer_stays_ready_and_logs_no_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(heartbeat, "WATCH_SECONDS", 0.01)
    caplog.set_level(logging.DEBUG, "pillarbox.consumer")
    engine = create_engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})
    install(engine, ["inbox"])
    broker_database = f"sqlite:///{tmp_path / 'broker.db'}"
    install(broker_database, ["outbox"])
    consumer = Consumer("stock", database=engine, broker=f"database+{broker_database}", sources=["orders"])
    consumer.on("order.placed")(lambda event: None)

    def find_warnings() -> list[str]:
        return [record.message for record in caplog.records if record.levelno >= logging.WARNING]

    with consumer.start():
        wait_until(lambda: caplog.text.count("could not look for the consumers' holds") >= 5 or find_warnings())
        assert find_warnings() == []
        wait_until(lambda: consumer.health().ready)
