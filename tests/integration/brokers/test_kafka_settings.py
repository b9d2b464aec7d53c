"""URL options are passed to the Kafka client, and invalid values are reported."""

from contextlib import closing

import pytest
from confluent_kafka import Consumer, TopicPartition

from pillarbox.brokers.publishing import Confirmed
from pillarbox.errors import InvalidUrlError
from pillarbox.events.destination import Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from services.access import unique
from tests.support.servers.kafka_broker import KafkaBroker

pytestmark = pytest.mark.services

BODY = b'{"sku":"4711","text":"the same again and again"}' * 20


@pytest.mark.long
@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_compression_shrinks_the_log_and_preserves_the_payloads(proxied_kafka: KafkaBroker, codec: str) -> None:
    sizes = []
    for chosen in ("none", codec):
        destination = Topic(proxied_kafka.topic(unique("t")))
        sent = [message(destination, payload=BODY) for _ in range(200)]
        url = f"{proxied_kafka.url}?compression.type={chosen}"
        with closing(open_publisher(url, timeout=10)) as publisher:
            assert {type(outcome) for outcome in publisher.publish(sent)} == {Confirmed}
        sizes.append(proxied_kafka.log_of(destination.name).stat().st_size)
        assert bodies(proxied_kafka, destination.name) == [BODY] * 200
    plain, compressed = sizes
    assert plain > 200 * len(BODY)
    assert compressed < plain / 5


def test_PB_002_unknown_codec_is_an_invalid_url(proxied_kafka: KafkaBroker) -> None:
    with pytest.raises(InvalidUrlError, match="zip"):
        open_publisher(f"{proxied_kafka.url}?compression.type=zip", timeout=5)


def bodies(broker: KafkaBroker, topic: str) -> list[bytes]:
    """Read all message bodies from the topic's only partition."""
    with closing(Consumer({"bootstrap.servers": broker.direct, "group.id": "reader", "log_level": 0})) as consumer:
        end = consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=10)[1]
        consumer.assign([TopicPartition(topic, 0, 0)])
        results: list[bytes] = []
        while len(results) < end:
            records = consumer.consume(end, timeout=10)
            assert records, f"{end - len(results)} records are missing"
            results += [record.value() for record in records]
        return results
