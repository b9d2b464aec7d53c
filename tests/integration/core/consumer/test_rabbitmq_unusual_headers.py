"""AMQP headers that are not valid text must not put the consumer in a reconnect loop."""

from typing import Any

import pytest
from pika import BasicProperties

from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.servers.rabbitmq_broker import queue_name

INVALID_UTF8 = b"\xff\xfe"


@pytest.mark.parametrize(
    "unusual_headers",
    [
        {"t": {INVALID_UTF8: 1}},
        {"t": [{INVALID_UTF8: {INVALID_UTF8: "x"}}]},
        {INVALID_UTF8: "x"},
        {"x-death": ["nobody's"]},
    ],
)
def test_message_with_unusual_headers_is_delivered_and_blocks_no_others(
    rabbitmq_url: str, unusual_headers: dict[Any, Any]
) -> None:
    rabbit = Rabbit(rabbitmq_url)
    harness = SourceHarness(rabbit)
    source = RabbitSource(rabbitmq_url, harness.consumer, [harness.source], prefetch=1)
    source.open()
    for headers in (unusual_headers, {"n": "2"}):
        rabbit.channel.basic_publish("", queue_name(harness.source), b"{}", BasicProperties(headers=headers))
    (first,) = fetch(source, 1)
    source.acknowledge([first])
    (second,) = fetch(source, 1)
    assert second.headers == {"n": "2"}
    source.acknowledge([second])
    source.close()
    rabbit.connection.close()
