"""An event that crashes its consumer becomes a dead letter. An event that is merely running during a crash does not."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine

from pillarbox import install
from pillarbox.core.consumer.parking.poison_detection import RESTARTS_BEFORE_DETECTION, is_crash_loop
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Crash, crash_at
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.database import DatabaseUnderTest
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.rabbitmq import SINGLE_ACTIVE, Rabbit
from tests.support.consumer.shared_database import shared_database
from tests.support.plugins.services_fixtures import MakeTopic

pytestmark = pytest.mark.timeout(400)


@pytest.fixture
def engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, getattr(request, "param", "postgres"), tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(engine: Engine, rabbitmq_url: str) -> Iterator[ConsumerHarness]:
    rabbit = Rabbit(rabbitmq_url, SINGLE_ACTIVE)
    yield ConsumerHarness(rabbit, engine)
    rabbit.connection.close()


@contextmanager
def supervised(
    harness: ConsumerHarness,
    log: Path,
    *,
    poison: Sequence[str] = (),
    slow: Sequence[str] = (),
    lifetimes: Sequence[float] = (0,),
    atomic: bool = True,
    **options: Any,
) -> Iterator[None]:
    """Keep restarting a consumer. Its processes take their ``lifetimes`` in turn, and 0 is unlimited."""
    database = harness.database.url.render_as_string(hide_password=False)
    arguments = {"database": database, "broker": harness.under_test.broker, "sources": [harness.source], "lease": 0.25}
    config = {
        "arguments": arguments | options,
        "poison": poison,
        "slow": slow,
        "lifetimes": lifetimes,
        "atomic": atomic,
    }
    command = [sys.executable, "-m", "tests.crash.poisoned_consumer", json.dumps(config)]
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out, process_group=0) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)
            print(log.read_text())


def assert_only_poison_events_are_dead_lettered(
    harness: ConsumerHarness, folder: Path, indexes: list[int], *, atomic: bool = True, **options: Any
) -> None:
    """The dead letters hold their keys. After they are discarded, all other events are applied in order."""
    sent = [harness.message(n, key=f"k{n % 4}") for n in range(30)]
    poison, consumer = [sent[index].event_id for index in indexes], harness.consumer(unique("stock"))
    held = {message.event_id for index in indexes for message in sent[index + 4 :: 4]}
    harness.send(*sent)

    def is_idle() -> bool:
        stored = harness.inbox_count(consumer) + len(harness.parked(consumer))
        return stored == len(sent) and not harness.hold_due_at(consumer)

    with supervised(harness, folder / "log", poison=poison, atomic=atomic, name=consumer.name, **options):
        wait_until(lambda: harness.dead_letters(consumer) and is_idle(), 300)
        letters = harness.dead_letters(consumer)
        assert {letter.event_id for letter in letters} == set(poison)
        assert all(letter.cause == "crash-loop" for letter in letters)
        assert {row.event_id for row in harness.parked(consumer, "HELD")} == held
        harness.act(consumer, "discard", *poison)
        wait_until(lambda: not harness.parked(consumer))
    effects = harness.effects() if atomic else list(dict.fromkeys(harness.effects()))
    keys = {message.event_id: str(message.key) for message in sent if message.event_id not in poison}
    assert sorted(effects, key=keys.__getitem__) == sorted(keys, key=keys.__getitem__)


def test_poison_event_is_isolated_among_batches_and_workers_and_other_events_are_applied(
    harness: ConsumerHarness, tmp_path: Path
) -> None:
    assert_only_poison_events_are_dead_lettered(harness, tmp_path, [9], batch=5, workers=3)


@pytest.mark.long
@pytest.mark.parametrize("atomic", [True, False], ids=["in a transaction", "without a transaction"])
def test_only_the_poison_event_is_blamed_if_processes_also_crash_for_other_reasons(
    harness: ConsumerHarness, tmp_path: Path, atomic: bool
) -> None:
    assert_only_poison_events_are_dead_lettered(harness, tmp_path, [9], atomic=atomic, lifetimes=[0.1, 0.4, 0])


@pytest.mark.long
@pytest.mark.parametrize("engine", ["postgres", "mysql"], indirect=True)
def test_poison_event_is_found_although_quick_handlers_run_without_a_claim(engine: Engine, tmp_path: Path) -> None:
    install(engine, ["outbox"])
    with closing(DatabaseUnderTest(engine.url.render_as_string(hide_password=False))) as broker:
        harness = ConsumerHarness(broker, engine)
        assert_only_poison_events_are_dead_lettered(harness, tmp_path, [9], atomic=False, broker_options={"lease": 6})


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


@pytest.mark.long
@pytest.mark.parametrize("atomic", [True, False], ids=["in a transaction", "without a transaction"])
def test_slow_event_is_not_blamed_for_external_kills(harness: ConsumerHarness, tmp_path: Path, atomic: bool) -> None:
    """No process runs for the four leases that are required before the event's last run."""
    slow, log, consumer = harness.message(1), tmp_path / "log", harness.consumer(unique("stock"))
    harness.send(slow)
    with supervised(harness, log, slow=[slow.event_id], lifetimes=[1.5], atomic=atomic, name=consumer.name, lease=1):
        wait_until(lambda: log.read_text().partition("trying it in isolation")[2].count("ended with") > 7, 300)
    with supervised(harness, log, name=consumer.name):
        wait_until(lambda: harness.effects() or harness.dead_letters(consumer))
    assert harness.effects() == [slow.event_id]


def test_runs_that_end_with_an_exception_count_as_a_crash_loop(harness: ConsumerHarness) -> None:
    """A supervisor restarts a process that has raised MemoryError, as it does one that was killed."""
    consumer = harness.recording_consumer(unique("stock"))
    for _ in range(RESTARTS_BEFORE_DETECTION + 1):
        with consumer.start():
            pass
    with harness.database.connect() as connection:
        assert not is_crash_loop(connection, consumer.name)
    harness.send(harness.message())
    for _ in range(RESTARTS_BEFORE_DETECTION + 1):
        with crash_at("consumer.received"), pytest.raises(Crash):
            consumer.run()
    with harness.database.connect() as connection:
        assert is_crash_loop(connection, consumer.name)
