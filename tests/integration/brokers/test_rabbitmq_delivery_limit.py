"""RabbitMQ 4 drops a message from a quorum queue after 20 redeliveries by default.

Queues declared by Pillarbox have a limit that is never reached, and consumers refuse other queues that may have one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from pillarbox.brokers.publishing import Confirmed
from pillarbox.brokers.rabbitmq.inspection import inspect
from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox.errors import PillarboxError
from pillarbox.events.destination import Exchange, Topic
from pillarbox_lab.brokers import open_publisher
from pillarbox_lab.conformance.publisher_harness import message
from services.waiting import wait_until
from tests.support.servers.rabbitmq_management import Management, with_api

QUORUM = {"x-queue-type": "quorum"}


@pytest.fixture
def channel(rabbitmq4_url: str) -> Iterator[BlockingChannel]:
    with closing(pika.BlockingConnection(pika.URLParameters(rabbitmq4_url))) as connection:
        yield connection.channel()


def test_queue_created_by_a_consumer_has_no_delivery_limit(rabbitmq4_url: str, channel: BlockingChannel) -> None:
    with closing(RabbitSource(with_api(rabbitmq4_url), "stock", ["shop"])) as source:
        source.open()
    with closing(open_publisher(rabbitmq4_url, timeout=20)) as publisher:
        assert publisher.publish([message(Topic("shop"))]) == [Confirmed()]
    deliveries = channel.consume("stock.shop", inactivity_timeout=30)
    for _ in range(26):
        method, _, _ = next(deliveries)
        assert method is not None
        channel.basic_nack(method.delivery_tag, requeue=True)


def start_consumer(url: str, queue: str) -> None:
    with closing(RabbitSource(url, "stock", [f"queue:{queue}"])) as source:
        source.open()


def without_api(url: str) -> str:
    return f"{url}?management=http://127.0.0.1:1"


def test_a_queue_with_a_limit_is_refused_before_anything_is_fetched(
    rabbitmq4_url: str, channel: BlockingChannel
) -> None:
    """RabbitMQ compares the other arguments first, so they must not hide the limit."""
    others = {"x-single-active-consumer": True, "x-max-length": 9, "x-overflow": "reject-publish"}
    channel.queue_declare("default", durable=True, arguments=QUORUM | others)
    channel.queue_declare("explicit", durable=True, arguments=QUORUM | {"x-delivery-limit": 5})
    channel.queue_declare("unlimited", durable=True, arguments=QUORUM | others | {"x-delivery-limit": -1})
    channel.queue_declare("classic", durable=True, arguments=others)
    channel.confirm_delivery()
    channel.basic_publish("", "explicit", b"{}")
    url = without_api(rabbitmq4_url)
    for queue, limit in (("default", 20), ("explicit", 5)):
        with pytest.raises(PillarboxError, match=f"PB-005.*'{queue}'.* delivery limit of {limit}.*Policies could not"):
            start_consumer(url, queue)
        with pytest.raises(PillarboxError, match=f"PB-140.*'{queue}'.* delivery limit of {limit}"):
            start_consumer(with_api(rabbitmq4_url), queue)
    assert not channel.basic_get("explicit", auto_ack=True)[0].redelivered
    start_consumer(with_api(rabbitmq4_url), "unlimited")
    start_consumer(url, "classic")
    start_consumer(f"{url}&allow_delivery_limit=other,explicit", "explicit")


def test_a_limit_from_100_000_is_accepted(rabbitmq4_url: str, channel: BlockingChannel) -> None:
    for queue, limit in (("low", 99_999), ("harmless", 100_000), ("highest", 2_147_483_647)):
        channel.queue_declare(queue, durable=True, arguments=QUORUM)
        Management.of(rabbitmq4_url).set_policy(queue, delivery_limit=limit)
    start_consumer(with_api(rabbitmq4_url), "harmless")
    start_consumer(with_api(rabbitmq4_url), "highest")
    with pytest.raises(PillarboxError, match=r"PB-140.*delivery limit of 99999"):
        start_consumer(with_api(rabbitmq4_url), "low")


def test_a_quorum_queue_is_refused_if_its_policy_cannot_be_checked(each_rabbitmq_url: str) -> None:
    with pika.BlockingConnection(pika.URLParameters(each_rabbitmq_url)) as connection:
        connection.channel().queue_declare("orders", durable=True, arguments=QUORUM | {"x-delivery-limit": 100_000})
    url = without_api(each_rabbitmq_url)
    with pytest.raises(PillarboxError, match=r"PB-005.*from a policy.*rabbitmq_management.*allow_delivery_limit=QUEUE"):
        start_consumer(url, "orders")
    start_consumer(f"{url}&allow_delivery_limit=orders", "orders")
    start_consumer(f"{url}&allow_delivery_limit=*", "orders")


def test_the_management_api_of_another_broker_proves_nothing(
    rabbitmq4_url: str, rabbitmq_url: str, channel: BlockingChannel
) -> None:
    channel.queue_declare("orders", durable=True, arguments=QUORUM | {"x-delivery-limit": -1})
    with pytest.raises(PillarboxError, match=r"PB-005.*does not know this queue"):
        start_consumer(f"{rabbitmq4_url}?{with_api(rabbitmq_url).partition('?')[2]}", "orders")


@pytest.mark.long
def test_the_policy_of_a_new_queue_on_rabbitmq_3_is_awaited(rabbitmq_url: str) -> None:
    """RabbitMQ 3 describes a new queue without its policy for several seconds."""
    Management.of(rabbitmq_url).set_policy("orders", wait=False, delivery_limit=2)
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        connection.channel().queue_declare("orders", durable=True, arguments=QUORUM)
    with pytest.raises(PillarboxError, match="delivery limit of 2"):
        start_consumer(with_api(rabbitmq_url), "orders")


def test_a_policy_decides_if_the_management_api_is_available(rabbitmq4_url: str, channel: BlockingChannel) -> None:
    channel.queue_declare("removed", durable=True, arguments=QUORUM)
    channel.queue_declare("added", durable=True, arguments=QUORUM | {"x-delivery-limit": -1})
    Management.of(rabbitmq4_url).set_policy("removed", delivery_limit=-1)
    Management.of(rabbitmq4_url).set_policy("added", delivery_limit=5)
    url = with_api(rabbitmq4_url)
    start_consumer(url, "removed")
    with pytest.raises(PillarboxError, match="delivery limit of 5"):
        start_consumer(url, "added")
    queues = [inspect(url, [Exchange("", name)])[0].queues[0] for name in ("removed", "added")]
    assert [queue.name for queue in queues if "are returned more than" in " ".join(queue.warnings)] == ["added"]


def test_a_queue_that_is_declared_again_with_a_limit_is_refused_on_reconnection(
    rabbitmq4_url: str, channel: BlockingChannel
) -> None:
    channel.queue_declare("orders", durable=True)
    with closing(RabbitSource(without_api(rabbitmq4_url), "stock", ["queue:orders"])) as source:
        source.open()
        channel.queue_delete("orders")
        channel.queue_declare("orders", durable=True, arguments=QUORUM)
        wait_until(lambda: "delivery limit of 20" in source.outage_reason)
        assert "?allow_delivery_limit=QUEUE" in source.outage_reason  # masking must not hide the remedy
        assert channel.queue_declare("orders", passive=True).method.consumer_count == 0


def test_a_queue_that_cannot_be_inspected_is_refused(rabbitmq4_url: str, channel: BlockingChannel) -> None:
    channel.queue_declare("orders", durable=True, arguments=QUORUM)
    api = Management.of(rabbitmq4_url)
    with api.user(may_write_topic=("none", ""), configure=r"\.stock\.") as (name, password):
        url = without_api(f"amqp://{name}:{password}@{rabbitmq4_url.rpartition('@')[2]}")
        with pytest.raises(PillarboxError, match=r"may have a delivery limit.*ACCESS_REFUSED"):
            start_consumer(url, "orders")


def test_rabbitmq_3_treats_a_limit_of_minus_one_as_zero(rabbitmq_url: str) -> None:
    with pika.BlockingConnection(pika.URLParameters(rabbitmq_url)) as connection:
        connection.channel().queue_declare("orders", durable=True, arguments=QUORUM | {"x-delivery-limit": -1})
    with pytest.raises(PillarboxError, match="delivery limit of 0"):
        start_consumer(without_api(rabbitmq_url), "orders")
