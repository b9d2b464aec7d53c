"""An event that crashes its consumer becomes a dead letter. An event that is merely running during a crash does not."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine, text

from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from tests.conformance.shared_database import shared_database
from tests.conformance.test_consumer_kafka import Kafka
from tests.conformance.test_consumer_rabbitmq import Rabbit
from tests.servers import unique
from tests.services_fixtures import MakeTopic
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(400)


@pytest.fixture
def engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, getattr(request, "param", "postgres"), tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(engine: Engine, rabbitmq_url: str) -> Iterator[ConsumerHarness]:
    rabbit = Rabbit(rabbitmq_url)
    yield ConsumerHarness(rabbit, engine)
    rabbit.connection.close()


@contextmanager
def supervised(
    harness: ConsumerHarness, log: Path, poison: list[str], lifetime: float = 0, **options: Any
) -> Iterator[None]:
    database = harness.database.url.render_as_string(hide_password=False)
    arguments = {
        "name": "stock",
        "database": database,
        "broker": harness.under_test.broker,
        "sources": [harness.source],
    }
    config = json.dumps({"arguments": arguments | options, "poison": poison, "lifetime": lifetime})
    command = [sys.executable, "-m", "tests.crash.poisoned_consumer", config]
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out, process_group=0) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            print(log.read_text())


def dead_letter_ids(harness: ConsumerHarness) -> set[str]:
    with harness.database.connect() as connection:
        return set(connection.scalars(text("SELECT event_id FROM inbox_effect WHERE state = 'dead'")))


def assert_only_poison_events_are_dead_lettered(
    harness: ConsumerHarness, folder: Path, indexes: list[int], **options: Any
) -> None:
    sent = [harness.message(n, key=f"k{n % 4}") for n in range(30)]
    poison, name = [sent[index].event_id for index in indexes], unique("stock")
    harness.send(*sent)
    with supervised(harness, folder / "log", poison, name=name, **options):
        wait_until(lambda: len(harness.effects()) + len(poison) >= len(sent), 300)
    assert sorted(harness.effects() + poison) == sorted(message.event_id for message in sent)
    assert dead_letter_ids(harness) == set(poison)
    letters = harness.under_test.dead_letters(f"{harness.source}.{name}.dead", len(poison))
    assert len(letters) >= len(poison)
    assert all("crash-loop" in str(message.headers) for message in letters)


def test_poison_event_is_isolated_among_batches_and_workers_and_other_events_are_applied(
    harness: ConsumerHarness, tmp_path: Path
) -> None:
    assert_only_poison_events_are_dead_lettered(harness, tmp_path, [9], batch=5, workers=3)


@pytest.mark.long
def test_async_consumer_isolates_two_poison_events(harness: ConsumerHarness, tmp_path: Path) -> None:
    database = harness.database.url.set(drivername="postgresql+asyncpg").render_as_string(hide_password=False)
    assert_only_poison_events_are_dead_lettered(harness, tmp_path, [9, 10], workers=3, database=database)


@pytest.mark.long
@pytest.mark.parametrize("engine", ["mysql"], indirect=True)
def test_poison_event_is_isolated_on_kafka_which_has_no_redelivery_flag(
    engine: Engine, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, tmp_path: Path
) -> None:
    kafka = Kafka(kafka_url, kafka_admin, make_topic)
    options = {"config": {"group.instance.id": "stock-1"}}
    assert_only_poison_events_are_dead_lettered(ConsumerHarness(kafka, engine), tmp_path, [9], broker_options=options)


def test_slow_event_is_not_blamed_for_external_kills(harness: ConsumerHarness, tmp_path: Path) -> None:
    slow, log = harness.message(1), tmp_path / "log"
    harness.send(slow)
    with supervised(harness, log, [slow.event_id], lifetime=0.7):
        wait_until(
            lambda: log.read_text().count("trying it in isolation") >= 2 and log.read_text().count("ended with") > 10,
            300,
        )
    with supervised(harness, log, []):
        wait_until(lambda: harness.effects() == [slow.event_id])
    assert not dead_letter_ids(harness)
