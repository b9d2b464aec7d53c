"""Consumers are killed with SIGKILL at each fault point: with workers, with batches, and in an event loop.

The tests use RabbitMQ with PostgreSQL, and Kafka with MySQL. A second process with the same name finishes the work.
"""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine, text

from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from services.access import unique
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.rabbitmq import SINGLE_ACTIVE, Rabbit
from tests.support.consumer.shared_database import shared_database
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.programs.killed_consumer import EVENTS, MODES, POINTS, ConsumerScript, duplicates_of
from tests.support.servers.rabbitmq_broker import queue_name

QUICK_CASES = {
    "rabbitmq": set(zip(POINTS, ["batch=10", "workers=3", "batch=5, workers=2", "workers=1"], strict=True)),
    "kafka": {("consumer.after-handler", "batch=5, workers=2"), ("consumer.after-commit", "workers=3")},
}
"""The cases that are not marked `long`. Each case starts two processes, and all cases together take minutes."""


def cases(broker: str) -> list[object]:
    return [
        pytest.param(point, mode, marks=[] if (point, mode) in QUICK_CASES[broker] else [pytest.mark.long])
        for point in POINTS
        for mode in MODES
    ]


@pytest.fixture(scope="module")
def postgres(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "postgres", tmp_path_factory) as engine:
        yield engine


@pytest.fixture(scope="module")
def mysql(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, "mysql", tmp_path_factory) as engine:
        yield engine


def assert_recovers_after_kill(
    harness: ConsumerHarness, script: ConsumerScript, point: str, start_successor: Callable[[], subprocess.Popen[str]]
) -> None:
    """Kill a consumer at ``point`` and check that its successor completes the work.

    ``start_successor`` must return a process that has received every message, or that exits once it has.
    """
    with harness.database.begin() as connection:
        connection.execute(text("DELETE FROM pillarbox_inbox_event"))
        connection.execute(
            text("DELETE FROM pillarbox_inbox_consumer")
        )  # Earlier tests' kills would look like a crash loop.
    sent = [harness.message(n, key=f"k{n % 7}") for n in range(EVENTS)]
    harness.send(*sent[:-1])
    script.run_until_killed_at(point)

    # One offset commit can cover all earlier events. This event leaves the successor some work in that case too.
    harness.send(sent[-1])
    with start_successor() as successor:
        duplicates = duplicates_of(successor)
    assert sorted(harness.effects()) == sorted(message.event_id for message in sent)
    with harness.database.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM pillarbox_inbox_event")) == EVENTS
    if point == "consumer.after-commit":
        assert duplicates > 0  # otherwise the kill missed its fault point
    assert harness.under_test.unacknowledged(harness.source, script.name) == 0


def run_on_rabbitmq(engine: Engine, url: str, folder: Path, *, point: str, mode: str, driver: str) -> None:
    rabbit = Rabbit(url, SINGLE_ACTIVE)
    harness = ConsumerHarness(rabbit, engine)
    database = engine.url.set(drivername=driver).render_as_string(hide_password=False)

    script = ConsumerScript(folder, database, url, harness.source, mode)

    def start_successor() -> subprocess.Popen[str]:
        # The queue's message count is accurate only after the broker has noticed that the process is gone.
        wait_until(
            lambda: rabbit.channel.queue_declare(queue_name(harness.source), passive=True).method.consumer_count == 0
        )
        return script.start_successor(rabbit.unacknowledged(harness.source, script.name))

    assert_recovers_after_kill(harness, script, point, start_successor)
    rabbit.connection.close()


@pytest.mark.parametrize(("point", "mode"), cases("rabbitmq"))
@pytest.mark.matrix("once")
def test_rabbitmq_consumer_killed_at_a_fault_point_applies_each_event_once(
    postgres: Engine, rabbitmq_url: str, tmp_path: Path, point: str, mode: str
) -> None:
    """Uncommitted events are redelivered, and committed ones are recognized by their inbox record."""
    run_on_rabbitmq(postgres, rabbitmq_url, tmp_path, point=point, mode=mode, driver="postgresql+psycopg")


def test_async_consumer_killed_at_a_fault_point_applies_each_event_once(
    postgres: Engine, rabbitmq_url: str, tmp_path: Path
) -> None:
    run_on_rabbitmq(
        postgres, rabbitmq_url, tmp_path, point="consumer.after-commit", mode="workers=3", driver="postgresql+asyncpg"
    )


@pytest.mark.parametrize(("point", "mode"), cases("kafka"))
@pytest.mark.matrix("once")
def test_kafka_consumer_killed_at_a_fault_point_applies_each_event_once(
    mysql: Engine,
    kafka_url: str,
    kafka_admin: AdminClient,
    make_topic: MakeTopic,
    tmp_path: Path,
    point: str,
    mode: str,
) -> None:
    """The successor is the same static member, so the group does not have to wait for the session to time out."""
    kafka = Kafka(kafka_url, kafka_admin, make_topic)
    harness = ConsumerHarness(kafka, mysql)
    script = ConsumerScript(
        tmp_path,
        mysql.url.render_as_string(hide_password=False),
        kafka_url,
        harness.source,
        mode,
        name=unique("stock"),
        options={"config": {"group.instance.id": "stock-1", "session.timeout.ms": 6000}},
    )
    assert_recovers_on_kafka(harness, script, point)


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_killed_consumer_is_replaced_with_kafkas_new_group_protocol(
    mysql: Engine, kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, tmp_path: Path
) -> None:
    """The successor waits for the broker's session timeout of 45 s, which a client cannot change."""
    harness = ConsumerHarness(Kafka(kafka_url, kafka_admin, make_topic), mysql)
    database, broker = mysql.url.render_as_string(hide_password=False), f"{kafka_url}?group.protocol=consumer"
    script = ConsumerScript(tmp_path, database, broker, harness.source, "workers=3", name=unique("stock"))

    assert_recovers_on_kafka(harness, script, "consumer.after-commit")
    assert kafka_admin.describe_consumer_groups([script.name])[script.name].result(30).type.name == "CONSUMER"


def assert_recovers_on_kafka(harness: ConsumerHarness, script: ConsumerScript, point: str) -> None:
    def start_successor() -> subprocess.Popen[str]:
        # An offset commit of the killed process may still be in flight, so the remaining count is not reliable.
        successor = script.start_successor(None)
        try:
            wait_until(lambda: harness.under_test.unacknowledged(harness.source, script.name) == 0, 100)
            successor.terminate()
        except BaseException:
            successor.kill()
            raise
        return successor

    assert_recovers_after_kill(harness, script, point, start_successor)
