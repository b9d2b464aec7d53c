"""A Kafka consumer that cannot join its group is not ready, and `status` says why."""

from collections.abc import Iterator
from contextlib import closing

import pytest
from confluent_kafka import Consumer as Client
from confluent_kafka.admin import AdminClient
from sqlalchemy import Engine, NullPool, create_engine

from pillarbox import install
from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.errors import BrokerUnavailableError
from pillarbox.ops.status.diagnose import consumers as consumer_findings
from pillarbox.ops.status.monitor import Monitor
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness
from services.access import bootstrap_of, unique
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.cli.endpoints import HTTP_ON_ANY_PORT, get
from tests.support.cli.processes import Cli
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.kafka_broker import kafka_broker

WAIT = 60
REPLICATION_FACTOR = "offsets.topic.replication.factor"

APPLICATION = """
from pillarbox import Pillarbox

box = Pillarbox({database!r}, broker={broker!r})

def handle(event): ...

for start in ("earliest", "latest"):
    box.consumer(start, sources=["orders"], start_at=start, broker_options=dict(timeout=3)).on("order.placed")(handle)
"""


@pytest.fixture
def harness(
    kafka_url: str, kafka_admin: AdminClient, make_topic: MakeTopic, postgres_url: str
) -> Iterator[ConsumerHarness]:
    engine = consumer_engine(postgres_url)
    install(engine, ["inbox"])
    yield ConsumerHarness(Kafka(kafka_url, kafka_admin, make_topic), engine)
    engine.dispose()


def join_with_another_strategy(kafka_url: str, group: str, topic: str) -> Client:
    settings = {"bootstrap.servers": bootstrap_of(kafka_url), "partition.assignment.strategy": "roundrobin"}
    client = Client({**settings, "group.id": group})
    client.subscribe([topic])
    wait_until(lambda: client.poll(0.1) or client.assignment(), WAIT)
    return client


def find_consumers_reporting(text: str, engine: Engine) -> set[str]:
    findings = Monitor(engine).status().findings
    return {finding.subject for finding in findings if text in " ".join(finding.evidence)}


@pytest.mark.long
def test_refused_join_is_an_outage_until_the_next_assignment(
    harness: ConsumerHarness, kafka_url: str, make_topic: MakeTopic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer_findings, "GRACE_SECONDS", 3.0)
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.5)
    consumer = harness.recording_consumer()
    harness.send(*map(harness.message, range(30)))
    other = join_with_another_strategy(kafka_url, consumer.name, make_topic(1))

    with closing(other), consumer.start() as running:
        running.wait_until(lambda: find_consumers_reporting("Inconsistent group protocol", harness.database), WAIT)
        assert consumer.health().live
        assert not consumer.health().ready

        other.unsubscribe()
        running.wait_until(lambda: other.poll(0) or consumer.stats.applied == 30, WAIT)
        assert consumer.health().ready


@pytest.mark.long
def test_assignment_without_partitions_also_ends_the_outage(kafka_url: str, make_topic: MakeTopic) -> None:
    group = unique("stock")
    topic = make_topic(1)
    first, second = (KafkaSource(kafka_url, group, [topic]) for _ in range(2))

    def count_outages() -> int:
        first.poll(0.1, 1)
        second.poll(0.1, 1)
        return bool(first.outage_reason) + bool(second.outage_reason)

    with closing(first), closing(second):
        with closing(join_with_another_strategy(kafka_url, group, topic)):
            first.open()
            second.open()
            wait_until(lambda: count_outages() == 2, WAIT)
        wait_until(lambda: count_outages() == 0, WAIT)


@pytest.mark.long
def test_refused_join_is_reported_while_a_new_consumer_stores_its_start(kafka_url: str, make_topic: MakeTopic) -> None:
    group = unique("mailer")
    topic = make_topic(1)
    source = KafkaSource(kafka_url, group, [topic])
    source.start_at_latest([topic])
    other = join_with_another_strategy(kafka_url, group, make_topic(1))

    with closing(other), closing(source), pytest.raises(BrokerUnavailableError, match="Inconsistent group protocol"):
        source.open()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_consumers_are_not_ready_until_their_groups_have_a_coordinator(postgres_url: str, cli: Cli) -> None:
    install(postgres_url)
    engine = create_engine(postgres_url, poolclass=NullPool)

    with kafka_broker(offsets_replicas=3) as broker:
        broker.topic("orders")
        (cli.folder / "shop.py").write_text(APPLICATION.format(database=postgres_url, broker=broker.url))

        with cli.started("consume", *HTTP_ON_ANY_PORT, env={"PILLARBOX_APP": "shop:box"}) as process:
            process.until(lambda: find_consumers_reporting(REPLICATION_FACTOR, engine) == {"earliest", "latest"}, WAIT)
            assert get(process, "/ready")[0] == 503
            assert get(process, "/health")[0] == 200

            broker.kill()
            broker.offsets_replicas = 1
            broker.start()
            process.until(lambda: process.err.count("assigned partitions") >= 2, WAIT)
            process.until(lambda: get(process, "/ready")[0] == 200, WAIT)
