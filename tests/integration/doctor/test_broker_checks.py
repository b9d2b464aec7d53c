"""Doctor checks for topics and queues that can lose events, and for messages that bypassed the outbox."""

import pika
import pytest
from confluent_kafka import Producer

from pillarbox import relay_for
from tests.integration.doctor.harness import Patient, evidence_text, on
from tests.kafka_broker import PASSWORD, KafkaBroker
from tests.management import Management, with_api
from tests.servers import bootstrap_of, unique
from tests.services_fixtures import MakeTopic

pytestmark = on("sqlite")


def test_each_dangerous_topic_setting_is_reported(patient: Patient, kafka_url: str, make_topic: MakeTopic) -> None:
    patient.settings["broker"] = kafka_url
    patient.has("kafka-topics", "unknown", "no event")
    patient.order(1, to=make_topic(1, min_insync_replicas="2"))
    patient.has("kafka-topics", "pass", "replication factor 3", within=60)
    unsafe_topic = make_topic(
        1,
        min_insync_replicas="1",
        unclean_leader_election_enable="true",
        cleanup_policy="compact",
        retention_ms="-1",
        max_message_bytes="1000",
    )
    patient.order(2, to=[unique("t"), unsafe_topic])
    evidence = evidence_text(patient.has("kafka-topics", "fail", "min.insync.replicas 1", within=60))
    for expected_text in ("no topic", "unclean", "compacted", "retention.ms = -1", "max.message.bytes = 1000"):
        assert expected_text in evidence


def test_kafka_record_that_bypassed_the_outbox_is_detected(
    patient: Patient, kafka_url: str, make_topic: MakeTopic
) -> None:
    patient.settings["broker"] = kafka_url
    patient.order(1, 2, to=(topic := make_topic(2)))
    relay_for(patient.url, kafka_url).run(until_empty=True)
    patient.has("direct-sends", "pass", within=60)
    producer = Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    producer.produce(topic, b"{}", partition=1)
    assert producer.flush(30) == 0
    patient.has("direct-sends", "warn", "example at partition 1", within=60)


@pytest.mark.long
def test_missing_kafka_permission_is_reported_with_the_acl_to_add(patient: Patient, lone_kafka: KafkaBroker) -> None:
    lone_kafka.allow_alice(topic := lone_kafka.topic(unique("t")))
    patient.settings["broker"] = f"kafka://alice:{PASSWORD}@{lone_kafka.sasl_address}?security.protocol=SASL_PLAINTEXT"
    result = patient.has("kafka-topics", "fail", "replication factor 1", destinations=[topic], within=20)
    assert "DescribeConfigs" in result.evidence[-1].fix
    patient.has("direct-sends", "unknown", "may not read", destinations=[topic])


def test_exchanges_and_queues_that_can_lose_events_are_reported(patient: Patient, rabbitmq_url: str) -> None:
    patient.settings["broker"] = with_api(rabbitmq_url)
    patient.order(1)
    patient.has("quorum-queues", "fail", "no such exchange")
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        channel = connection.channel()
        channel.exchange_declare("orders", "topic", durable=True)
        patient.has("quorum-queues", "fail", "no queue", within=30)
        for queue, verdict, expected_text in (("kept", "warn", "classic"), ("transient", "fail", "not durable")):
            channel.queue_declare(queue, durable=queue == "kept")
            channel.queue_bind(queue, "orders", "#")
            patient.has("quorum-queues", verdict, expected_text, within=30)
    with Management.of(rabbitmq_url).user(may_write_topic=("orders", ".*")) as (name, password):
        patient.settings["broker"] = f"amqp://{name}:{password}@{with_api(rabbitmq_url).partition('@')[2]}"
        assert "set_user_tags" in patient.has("quorum-queues", "unknown").evidence[0].fix


@pytest.mark.long
def test_rabbitmq_message_that_bypassed_the_outbox_is_detected(patient: Patient, each_rabbitmq_url: str) -> None:
    patient.settings["broker"] = with_api(each_rabbitmq_url)
    with pika.BlockingConnection(pika.URLParameters(each_rabbitmq_url)) as connection:
        channel = connection.channel()
        channel.exchange_declare("orders", "topic", durable=True)
        channel.queue_declare("stock", durable=True)
        channel.queue_bind("stock", "orders", "#")
        patient.order(1, 2, 3)
        with relay_for(patient.url, each_rabbitmq_url).started():
            patient.has("direct-sends", "pass", "received 3", within=40)
            channel.basic_publish("orders", "placed", b"{}")
            patient.has("direct-sends", "warn", "received 4", within=40)
