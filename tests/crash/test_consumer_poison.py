"""An event that kills its consumer's process is set aside; one that is in hand while others kill it is not."""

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
    with shared_database(request, getattr(request, "param", "postgres"), tmp_path_factory) as found:
        yield found


@pytest.fixture
def world(engine: Engine, rabbitmq_url: str) -> Iterator[ConsumerHarness]:
    rabbit = Rabbit(rabbitmq_url)
    yield ConsumerHarness(rabbit, engine)
    rabbit.connection.close()


@contextmanager
def supervised(
    world: ConsumerHarness, log: Path, poison: list[str], lifetime: float = 0, **more: Any
) -> Iterator[None]:
    database = world.database.url.render_as_string(hide_password=False)
    arguments = {"name": "stock", "database": database, "broker": world.under_test.broker, "sources": [world.source]}
    told = json.dumps({"arguments": arguments | more, "poison": poison, "lifetime": lifetime})
    command = [sys.executable, "-m", "tests.crash.poisoned_consumer", told]
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out, process_group=0) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            print(log.read_text())


def given_up(world: ConsumerHarness) -> set[str]:
    with world.database.connect() as connection:
        return set(connection.scalars(text("SELECT event_id FROM inbox_effect WHERE state = 'dead'")))


def only_the_poison_is_set_aside(world: ConsumerHarness, folder: Path, places: list[int], **more: Any) -> None:
    sent = [world.message(n, key=f"k{n % 4}") for n in range(30)]
    poison, name = [sent[place].event_id for place in places], unique("stock")
    world.send(*sent)
    with supervised(world, folder / "log", poison, name=name, **more):
        wait_until(lambda: len(world.effects()) + len(poison) >= len(sent), 300)
    assert sorted(world.effects() + poison) == sorted(one.event_id for one in sent)
    assert given_up(world) == set(poison)
    letters = world.under_test.dead_letters(f"{world.source}.{name}.dead", len(poison))
    assert len(letters) >= len(poison)
    assert all("crash-loop" in str(one.headers) for one in letters)


def test_it_is_found_among_batches_and_workers_and_its_neighbours_are_applied(
    world: ConsumerHarness, tmp_path: Path
) -> None:
    only_the_poison_is_set_aside(world, tmp_path, [9], batch=5, workers=3)


@pytest.mark.long
def test_two_are_found_by_an_async_consumer(world: ConsumerHarness, tmp_path: Path) -> None:
    database = world.database.url.set(drivername="postgresql+asyncpg").render_as_string(hide_password=False)
    only_the_poison_is_set_aside(world, tmp_path, [9, 10], workers=3, database=database)


@pytest.mark.long
@pytest.mark.parametrize("engine", ["mysql"], indirect=True)
def test_it_is_found_on_kafka_which_tells_of_no_redelivery(
    engine: Engine, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, tmp_path: Path
) -> None:
    kafka = Kafka(kafka_url, kafka_admin, make_topic)
    options = {"config": {"group.instance.id": "stock-1"}}
    only_the_poison_is_set_aside(ConsumerHarness(kafka, engine), tmp_path, [9], broker_options=options)
    kafka.clean_up()


def test_a_slow_event_is_not_blamed_for_deaths_from_outside(world: ConsumerHarness, tmp_path: Path) -> None:
    slow, log = world.message(1), tmp_path / "log"
    world.send(slow)
    with supervised(world, log, [slow.event_id], lifetime=0.7):
        wait_until(lambda: log.read_text().count("tried alone") >= 2 and log.read_text().count("ended with") > 10, 300)
    with supervised(world, log, []):
        wait_until(lambda: world.effects() == [slow.event_id])
    assert not given_up(world)
