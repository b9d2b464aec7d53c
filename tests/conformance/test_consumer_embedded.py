"""Runs the consumer conformance suite against the embedded log and SQLite."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import Engine

from pillarbox.brokers.embedded.log import EmbeddedLog, NewRecord
from pillarbox.brokers.registry import open_publisher
from pillarbox.db.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox.events.message import Message
from pillarbox_lab.conformance.consumer import ConsumerCapabilities, ConsumerConformance, DeadLetterCopy
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness


class Embedded:
    capabilities = ConsumerCapabilities("embedded", missing_sources=False)

    def __init__(self, path: Path) -> None:
        self.broker = f"embedded://{path}"
        self.log = EmbeddedLog(path)

    def new_source(self) -> str:
        name = f"source-{uuid4().hex[:8]}"
        self.log.create_topic(name)
        return name

    def send(self, messages: Sequence[Message]) -> None:
        publisher = open_publisher(self.broker)
        publisher.publish(messages)
        publisher.close()

    def send_raw(self, source: str, body: bytes) -> None:
        self.log.append([NewRecord(source, None, [], body)])

    def dead_letters(self, name: str, at_least: int) -> list[DeadLetterCopy]:
        return [DeadLetterCopy(record.key, record.headers, record.body) for record in self.log.records(name)]

    def unacknowledged(self, source: str, consumer: str) -> int:
        return self.log.lag(consumer).get(source, 0)


class TestEmbedded(ConsumerConformance):
    @pytest.fixture
    def under_test(self, tmp_path: Path) -> Iterator[Embedded]:
        under_test = Embedded(tmp_path / "events.log")
        yield under_test
        under_test.log.close()

    @pytest.fixture
    def database(self, sqlite_url: str) -> Iterator[Engine]:
        engine = consumer_engine(sqlite_url)
        install(engine, ["inbox"])
        yield engine
        engine.dispose()

    def test_missing_source_is_reported_at_startup(self, harness: ConsumerHarness, under_test: Embedded) -> None:
        """The embedded log differs from other brokers: it creates a missing topic instead of reporting it."""
        consumer = harness.recording_consumer(sources=["not-there-yet"])
        with consumer.start() as running:
            harness.send(harness.message(destination="not-there-yet"))
            running.wait_until(lambda: consumer.stats.applied == 1)
