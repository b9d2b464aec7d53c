"""AMQP headers that are not valid text must not put the consumer in a reconnect loop."""

from typing import Any

import pytest
from pika import BasicProperties

from pillarbox.brokers.rabbitmq.source import RabbitSource
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from tests.conformance.test_consumer_rabbitmq import Rabbit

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
@pytest.mark.parametrize("queue", ["source", "retry"])
def test_message_with_unusual_headers_can_be_dead_lettered_and_blocks_no_others(
    rabbitmq_url: str, unusual_headers: dict[Any, Any], queue: str
) -> None:
    rabbit = Rabbit(rabbitmq_url)
    harness = SourceHarness(rabbit)
    source = RabbitSource(rabbitmq_url, harness.consumer, [harness.source], prefetch=1)
    source.open()
    name = harness.source if queue == "source" else f"{harness.source}.{harness.consumer}.retry"
    for headers in (unusual_headers, {"n": "2"}):
        rabbit.channel.basic_publish("", name, b"{}", BasicProperties(headers=headers))
    (first,) = fetch(source, 1)
    source.dead_letter(first, "odd", 1)
    source.acknowledge([first])
    (second,) = fetch(source, 1)
    assert second.headers == {"n": "2"}
    source.acknowledge([second])
    source.close()
    rabbit.connection.close()
