"""A handler that runs for a long time neither loses its Kafka partitions nor blocks the rest of the group."""

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from pillarbox import Received
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing
from tests.support.brokers.kafka import Kafka
from tests.support.deadlines import FOREVER
from tests.support.plugins.services_fixtures import MakeTopic

CONSUMERS = {
    "sync": """
consumer = pillarbox.Consumer(name, database=database, **options)

@consumer.on("thing.happened", atomic=True)
def handle(event):
    time.sleep(seconds_for(event))
""",
    "async": """
consumer = pillarbox.Consumer(name, database=database.replace("+psycopg", "+asyncpg"), **options)

@consumer.on("thing.happened", atomic=True)
async def handle(event):
    await asyncio.sleep(seconds_for(event))
""",
    "django": """
import django, django.conf, django.core.management
databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}}
django.conf.settings.configure(
    INSTALLED_APPS=["pillarbox.frameworks.django"], DATABASES=databases, PILLARBOX={"BROKER": broker}
)
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from pillarbox.frameworks.django import Consumer
consumer = Consumer(name, **options)

@consumer.on("thing.happened")
def handle(event):
    time.sleep(seconds_for(event))
""",
}
SCRIPT = """
import asyncio, json, sys, time
import pillarbox

database, broker, name = sys.argv[1:]
config = {{"session.timeout.ms": 6000, "max.poll.interval.ms": 6000}}
options = dict(broker=broker, sources=[name], broker_options={{"config": config}})

def seconds_for(event):
    return 9 if event.payload["n"] == 0 else 0
{consumer}
with consumer.start() as running:
    running.wait_until(lambda: consumer.stats.applied == 300, 90)
print(json.dumps(consumer.stats.as_dict()))
"""


@pytest.fixture
def harness(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, postgres_url: str
) -> Iterator[ConsumerHarness]:
    engine = consumer_engine(postgres_url)
    install(engine, ["inbox"])
    under_test = Kafka(kafka_url, kafka_admin, make_topic)
    yield ConsumerHarness(under_test, engine)
    engine.dispose()


@pytest.mark.long
@pytest.mark.parametrize("kind", CONSUMERS)
def test_handler_may_take_longer_than_the_poll_interval(
    harness: ConsumerHarness, kafka_url: str, postgres_url: str, tmp_path: Path, kind: str
) -> None:
    harness.send(*[harness.message(n) for n in range(300)])
    command = [sys.executable, "-c", SCRIPT.format(consumer=CONSUMERS[kind]), postgres_url, kafka_url, harness.source]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, cwd=tmp_path, check=False)
    assert result.returncode == 0, result.stderr
    stats = json.loads(result.stdout)
    assert (stats["received"], stats["revoked"], stats["duplicates"]) == (300, 0, 0)


@pytest.mark.long
def test_new_member_receives_partitions_while_a_handler_of_another_member_runs(harness: ConsumerHarness) -> None:
    """A rebalance needs a poll from every member."""
    busy, joining = harness.consumer("shared"), harness.recording_consumer("shared")
    started, proceed = threading.Event(), threading.Event()

    @busy.on("thing.happened", atomic=True)
    def handle(event: Received[Thing]) -> None:
        started.set()
        proceed.wait(FOREVER)

    harness.send(*[harness.message(n, key=f"k{n}") for n in range(60)])
    with busy.start() as running:
        try:
            running.wait_until(started.is_set, 30)
            with joining.start():
                running.wait_until(lambda: joining.stats.applied > 0, 60)
                proceed.set()
                running.wait_until(lambda: harness.inbox_count(busy) == 60, 60)
        finally:
            proceed.set()
    assert busy.stats.applied + joining.stats.applied == 60
