"""A record that was damaged on Kafka's disk reaches no handler, and stops only its own partition."""

from contextlib import closing
from pathlib import Path

from confluent_kafka import Producer

from pillarbox.brokers.kafka.source import KafkaSource
from services.access import unique
from services.waiting import wait_until
from tests.support.servers.kafka_broker import KafkaBroker


def replace_in_place(segment: Path, old: bytes, new: bytes) -> None:
    with segment.open("r+b") as file:
        file.seek(file.read().index(old))
        file.write(new)


def test_a_damaged_record_pauses_only_its_partition_until_it_is_repaired(proxied_kafka: KafkaBroker) -> None:
    topic, group = proxied_kafka.topic(unique("t"), 2), unique("stock")
    proxied_kafka.wait_for_coordinator(topic)
    producer = Producer({"bootstrap.servers": proxied_kafka.direct})
    received: list[bytes] = []

    def send(partition: int, body: bytes) -> None:
        producer.produce(topic, body, partition=partition)
        assert producer.flush(30) == 0  # Each record has a record batch of its own.

    def read(source: KafkaSource) -> list[bytes]:
        for incoming in source.poll(0.1, 100):
            received.append(incoming.body)
            source.acknowledge([incoming])
        return received

    for amount in (b"amount=1000", b"amount=1001", b"amount=1002"):
        send(0, amount)
    (segment,) = proxied_kafka.folder.glob(f"**/{topic}-0/*.log")
    replace_in_place(segment, b"amount=1001", b"amount=9001")

    with closing(KafkaSource(proxied_kafka.url, group, [topic])) as source:
        source.open()
        wait_until(lambda: len(read(source)) > 1 or "damaged" in source.outage_reason, 60)
        send(1, b"other")
        wait_until(lambda: b"other" in read(source), 60)

        assert received == [b"amount=1000", b"other"]
        assert f"partition 0 of {topic!r} is paused" in source.outage_reason

    replace_in_place(segment, b"amount=9001", b"amount=1001")
    with closing(KafkaSource(proxied_kafka.url, group, [topic])) as source:
        source.open()
        wait_until(lambda: len(read(source)) >= 4, 60)

    assert received[2:] == [b"amount=1001", b"amount=1002"]
