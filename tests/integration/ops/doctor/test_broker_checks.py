"""Doctor checks for topics and queues that can lose events, and for messages that bypassed the outbox."""

import subprocess
from pathlib import Path

import pika
import pytest
from confluent_kafka import Producer

from pillarbox import Consumer, install, relay_for
from pillarbox.ops.doctor import Options, examine
from pillarbox.support.config import Config
from services.access import bootstrap_of, unique
from tests.support.ops.doctor import DoctorHarness, evidence_text, on
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.kafka_broker import PASSWORD, KafkaBroker
from tests.support.servers.rabbitmq_management import Management, with_api
from tests.support.servers.redis_server import own_redis

pytestmark = on("sqlite")


def test_each_dangerous_topic_setting_is_reported(doctor: DoctorHarness, kafka_url: str, make_topic: MakeTopic) -> None:
    doctor.settings["broker"] = kafka_url
    doctor.assert_verdict("kafka-topics", "unknown", "no event")
    doctor.order(1, to=make_topic(1, min_insync_replicas="2"))
    doctor.assert_verdict("kafka-topics", "pass", "replication factor 3", within=60)
    unsafe_topic = make_topic(
        1,
        min_insync_replicas="1",
        unclean_leader_election_enable="true",
        cleanup_policy="compact",
        retention_ms="-1",
        max_message_bytes="1000",
    )
    doctor.order(2, to=[unique("t"), unsafe_topic])
    evidence = evidence_text(doctor.assert_verdict("kafka-topics", "fail", "min.insync.replicas 1", within=60))
    for expected_text in ("no topic", "unclean", "compacted", "retention.ms = -1", "max.message.bytes = 1000"):
        assert expected_text in evidence


def test_kafka_record_that_bypassed_the_outbox_is_detected(
    doctor: DoctorHarness, kafka_url: str, make_topic: MakeTopic
) -> None:
    doctor.settings["broker"] = kafka_url
    doctor.order(1, 2, to=(topic := make_topic(2)))
    relay_for(doctor.url, kafka_url).run(until_empty=True)
    doctor.assert_verdict("direct-sends", "pass", within=60)
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    producer.produce(topic, b"{}", partition=1)
    assert producer.flush(30) == 0
    doctor.assert_verdict("direct-sends", "warn", "example at partition 1", within=60)


@pytest.mark.long
def test_missing_kafka_permission_is_reported_with_the_acl_to_add(
    doctor: DoctorHarness, proxied_kafka: KafkaBroker
) -> None:
    proxied_kafka.allow_alice(topic := proxied_kafka.topic(unique("t")))
    doctor.settings["broker"] = (
        f"kafka://alice:{PASSWORD}@{proxied_kafka.sasl_address}?security.protocol=SASL_PLAINTEXT"
    )
    result = doctor.assert_verdict("kafka-topics", "fail", "replication factor 1", destinations=[topic], within=20)
    assert "DescribeConfigs" in result.evidence[-1].fix
    doctor.assert_verdict("direct-sends", "unknown", "may not read", destinations=[topic])


def test_exchanges_and_queues_that_can_lose_events_are_reported(doctor: DoctorHarness, rabbitmq_url: str) -> None:
    doctor.settings["broker"] = with_api(rabbitmq_url)
    doctor.order(1)
    doctor.assert_verdict("quorum-queues", "fail", "no such exchange")
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        channel = connection.channel()
        channel.exchange_declare("orders", "topic", durable=True)
        doctor.assert_verdict("quorum-queues", "fail", "no queue", within=30)
        for queue, verdict, expected_text in (("kept", "warn", "classic"), ("transient", "fail", "not durable")):
            channel.queue_declare(queue, durable=queue == "kept")
            channel.queue_bind(queue, "orders", "#")
            doctor.assert_verdict("quorum-queues", verdict, expected_text, within=30)
    with Management.of(rabbitmq_url).user(may_write_topic=("orders", ".*")) as (name, password):
        doctor.settings["broker"] = f"amqp://{name}:{password}@{with_api(rabbitmq_url).partition('@')[2]}"
        assert "set_user_tags" in doctor.assert_verdict("quorum-queues", "unknown").evidence[0].fix


@pytest.mark.parametrize("limit", ["x-message-ttl", "x-expires", "x-max-length"])
def test_durable_queue_that_discards_events_is_a_failure(doctor: DoctorHarness, rabbitmq_url: str, limit: str) -> None:
    doctor.settings["broker"] = with_api(rabbitmq_url)
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        channel = connection.channel()
        channel.exchange_declare("orders", "topic", durable=True)
        channel.queue_declare("stock", durable=True, arguments={limit: 3_600_000})
        channel.queue_bind("stock", "orders", "#")
    result = doctor.assert_verdict("quorum-queues", "fail", "queue stock", destinations=["orders"], within=30)
    assert "runbook queue-discards" in result.evidence[0].fix


@pytest.mark.matrix("once")
@pytest.mark.parametrize("service", ["publishes", "has an empty outbox", "has only an inbox"])
def test_a_consumers_own_queue_and_its_binding_are_checked(
    doctor: DoctorHarness, rabbitmq4_url: str, tmp_path: Path, service: str
) -> None:
    doctor.settings["broker"] = with_api(rabbitmq4_url)
    if service == "publishes":
        doctor.order(1)
    elif service == "has only an inbox":
        doctor.settings["database"] = f"sqlite:///{tmp_path / 'inbox.db'}"
        install(doctor.settings["database"], ["inbox"])
    broker = f"{doctor.settings['broker']}&declare=classic"
    consumer = Consumer("stock", sources=["orders"], database=doctor.settings["database"], broker=broker)
    consumer.on("placed")(lambda event: None)
    consumer.start().stop()
    with pika.BlockingConnection(pika.URLParameters(rabbitmq4_url)) as connection:
        channel = connection.channel()
        channel.queue_declare("billing", durable=True)  # It accepts the events that `stock` misses.
        channel.queue_bind("billing", "orders", "#")
        result = doctor.assert_verdict("quorum-queues", "warn")
        assert evidence_text(result).count("queue stock.orders: it is a classic queue") == 1

        channel.queue_unbind("stock.orders", "orders", "#")
        result = doctor.assert_verdict("quorum-queues", "fail", "queue stock.orders: it is not bound")
        assert "runbook queue-discards" in result.evidence[0].fix

        channel.queue_delete("stock.orders")
        assert "queue stock.orders was deleted" in evidence_text(doctor.run_check("quorum-queues"))


def test_database_topic_that_never_had_a_consumer_is_reported(doctor: DoctorHarness) -> None:
    doctor.settings["broker"] = "database"
    doctor.assert_verdict("database-broker", "pass")
    doctor.order(1)
    relay_for(doctor.url, "database").run(until_empty=True)
    doctor.assert_verdict("database-broker", "warn", "orders has never had a consumer")


def test_a_pasted_fix_does_not_run_a_command_in_a_destinations_name(doctor: DoctorHarness, tmp_path: Path) -> None:
    doctor.settings["broker"] = "database"
    doctor.order(1, to="orders$(mkdir${IFS}ran)")
    relay_for(doctor.url, "database").run(until_empty=True)
    (evidence,) = doctor.assert_verdict("database-broker", "warn", "has never had a consumer").evidence

    script = f'pillarbox() {{ echo "$2"; }}; {evidence.fix}'
    output = subprocess.check_output(["bash", "-c", script], cwd=tmp_path, text=True)

    assert not (tmp_path / "ran").exists()
    assert output == "orders$(mkdir${IFS}ran)\n"


@pytest.mark.long
def test_rabbitmq_message_that_bypassed_the_outbox_is_detected(doctor: DoctorHarness, each_rabbitmq_url: str) -> None:
    doctor.settings["broker"] = with_api(each_rabbitmq_url)
    with pika.BlockingConnection(pika.URLParameters(each_rabbitmq_url)) as connection:
        channel = connection.channel()
        channel.exchange_declare("orders", "topic", durable=True)
        channel.queue_declare("stock", durable=True)
        channel.queue_bind("stock", "orders", "#")
        doctor.order(1, 2, 3)
        with relay_for(doctor.url, each_rabbitmq_url).running():
            doctor.assert_verdict("direct-sends", "pass", "received 3", within=40)
            channel.basic_publish("orders", "placed", b"{}")
            doctor.assert_verdict("direct-sends", "warn", "received 4", within=40)


@pytest.mark.usefixtures("redis_url")
def test_redis_persistence_and_eviction_are_checked_even_if_the_outbox_is_empty(doctor: DoctorHarness) -> None:
    with own_redis() as server:
        doctor.settings["broker"] = server.url
        doctor.assert_verdict("redis-settings", "pass", "each sent event is on disk")
        server.client.config_set("appendfsync", "everysec")
        doctor.assert_verdict("redis-settings", "warn", "waits up to a second")
        doctor.settings["broker"] = f"{server.url}?replicas=1"
        doctor.assert_verdict("redis-settings", "fail", "0 replicas")
        server.client.config_set("appendonly", "no")
        doctor.assert_verdict("redis-settings", "fail", "appendonly is off")
        doctor.settings["broker"] = f"{server.url}?durable=no"
        doctor.assert_verdict("redis-settings", "warn", "can lose sent events")
        server.client.config_set("maxmemory-policy", "allkeys-lru")
        doctor.assert_verdict("redis-settings", "fail", "can evict whole streams")


@pytest.mark.parametrize(
    "url",
    ["amqp://{0}?management=http://{0}", "nats://{}", "redis://{}", pytest.param("kafka://{}", marks=pytest.mark.long)],
)
def test_a_wrong_broker_address_is_reported_before_the_first_event(doctor: DoctorHarness, url: str) -> None:
    report = examine(Config(database=doctor.url, broker=url.format("127.0.0.1:1")), Options(destinations=["orders"]))
    assert [error.code for error in report.errors] == ["PB-005"]
