"""No spelling of a librdkafka option can weaken a guarantee."""

from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import pytest

from pillarbox.brokers.kafka.consumer_client import parse_consumer_url
from pillarbox.brokers.kafka.publisher import KafkaPublisher
from pillarbox.brokers.kafka.source import KafkaSource
from pillarbox.brokers.kafka.url import gapless_config, parse_kafka_url
from pillarbox.errors import InvalidUrlError

URL = "kafka://host:9092"

# Each row has an option's names, an unsafe value, and Pillarbox's own value.
FOR_ALL_CLIENTS = [
    ("acks request.required.acks topic.acks topic.request.required.acks", 1, -1),
    ("partitioner topic.partitioner", "random", "murmur2_random"),
    ("partitioner", " random", "murmur2_random"),
    ("queuing.strategy topic.queuing.strategy", "lifo", "FIFO"),
    ("bootstrap.servers metadata.broker.list", "other:9092", "host:9092"),
    ("enable.idempotence", False, True),
    ("enable.gapless.guarantee", "f", "t"),
    ("delivery.report.only.error", True, "false"),
    ("api.version.request", 0, 1),
    ("test.mock.num.brokers", 3, 0),
    ("topic.blacklist", "ord.*", ""),
    ("transactional.id", "shop", None),
    ("topic.metadata.refresh.interval.ms", -1, None),
    ("topic.metadata.refresh.interval.ms", "0x0", None),
]
FOR_CONSUMERS = [
    ("auto.offset.reset topic.auto.offset.reset", "latest", "earliest"),
    ("auto.offset.reset", "END", "smallest"),
    ("auto.offset.reset", "error", "Beginning"),
    ("enable.auto.commit auto.commit.enable topic.enable.auto.commit topic.auto.commit.enable", True, False),
    ("enable.auto.offset.store", "true", "false"),
    ("offset.store.method topic.offset.store.method", "file", "broker"),
    ("isolation.level", "read_uncommitted", "read_committed"),
]


def list_spellings(names: str, value: object) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each URL and ``config`` that sets the option."""
    for name in names.split():
        yield f"{URL}?{urlencode({name: value})}", {}
        yield URL, {name: value}
        yield URL, {"default.topic.config": {name: value}}


@pytest.mark.parametrize(("names", "unsafe", "_"), FOR_ALL_CLIENTS)
def test_PB_002_publisher_refuses_an_unsafe_value(names: str, unsafe: object, _: object) -> None:
    for url, config in list_spellings(names, unsafe):
        with pytest.raises(InvalidUrlError, match=f"Fix: Remove {names.split()[0]}"):
            KafkaPublisher.from_url(url, timeout=5, config=config)


@pytest.mark.parametrize(("names", "unsafe", "_"), [*FOR_ALL_CLIENTS, *FOR_CONSUMERS, ("group.id", "other", "stock")])
def test_PB_002_consumer_refuses_an_unsafe_value(names: str, unsafe: object, _: object) -> None:
    for url, config in list_spellings(names, unsafe):
        with pytest.raises(InvalidUrlError, match=f"Fix: Remove {names.split()[0]}"):
            KafkaSource(url, "stock", ["orders"], config=config)


@pytest.mark.parametrize(("names", "_", "ours"), [row for row in FOR_ALL_CLIENTS + FOR_CONSUMERS if row[2] is not None])
def test_our_own_value_is_accepted_and_changes_nothing(names: str, _: object, ours: object) -> None:
    for url, config in list_spellings(names, ours):
        assert parse_consumer_url(url, config, timeout=5).settings == parse_consumer_url(URL, {}, timeout=5).settings


def test_group_id_may_repeat_the_name_of_the_consumer() -> None:
    KafkaSource(URL, "stock", ["orders"], config={"group.id": "stock"}).close()


def test_no_spelling_lets_messages_expire_in_the_gapless_producer() -> None:
    expected = gapless_config(parse_kafka_url(URL, timeout=5), 1_000)
    timeouts = "message.timeout.ms delivery.timeout.ms topic.message.timeout.ms topic.delivery.timeout.ms"
    for url, config in list_spellings(f"{timeouts} retries message.send.max.retries", 1):
        assert gapless_config(parse_kafka_url(url, timeout=5, config=config), 1_000) == expected


def test_every_spelling_of_a_safe_partitioner_replaces_the_default() -> None:
    for url, config in list_spellings("partitioner topic.partitioner", "consistent_random"):
        assert parse_kafka_url(url, timeout=5, config=config).settings["partitioner"] == "consistent_random"


def test_PB_002_static_member_refuses_the_cooperative_strategy() -> None:
    url = f"{URL}?partition.assignment.strategy=cooperative-sticky"
    with pytest.raises(InvalidUrlError, match="static member"):
        KafkaSource(url, "stock", ["orders"], instance_id="a")
    with pytest.raises(InvalidUrlError, match="static member"):
        KafkaSource(f"{url}&group.instance.id=a", "stock", ["orders"])

    KafkaSource(f"{URL}?group.protocol=consumer", "stock", ["orders"], instance_id="a").close()


def test_PB_002_default_topic_config_must_be_a_dictionary() -> None:
    with pytest.raises(InvalidUrlError, match="dictionary"):
        parse_kafka_url(f"{URL}?default.topic.config=acks", timeout=5)


def test_bootstrap_servers_may_list_the_hosts_in_another_order_and_with_spaces() -> None:
    url = "kafka://first:9092,second:9092"
    KafkaSource(url, "stock", ["orders"], config={"bootstrap.servers": "second:9092, first:9092"}).close()


@pytest.mark.parametrize("name", ["batch.size", "queue.buffering.max.kbytes"])
def test_PB_002_size_must_be_a_whole_number(name: str) -> None:
    for url, config in list_spellings(name, "1MB"):
        with pytest.raises(InvalidUrlError, match=f"sets {name}=1MB, which is not a whole number"):
            KafkaPublisher.from_url(url, timeout=5, config=config)
