"""One RabbitMQ consumer stops and another takes over, as in a deployment."""

from __future__ import annotations

import threading
import time
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pika
import pytest

from pillarbox import Consumer, Received
from pillarbox.db.connections.consumer_engine import consumer_engine
from pillarbox.db.migrations.install import install
from pillarbox_lab.conformance.consumer_harness import ConsumerHarness, Thing
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.servers.rabbitmq_management import without_limit_check

KEYS, EVENTS = 5, 200


@pytest.mark.matrix("once")
def test_the_successor_of_a_stopped_consumer_keeps_the_order_of_each_key(
    each_rabbitmq_url: str, tmp_path: Path
) -> None:
    """With a single active consumer, the first one's prefetched messages are requeued before the second starts."""
    with closing(pika.BlockingConnection(pika.URLParameters(each_rabbitmq_url))) as connection:
        arguments = {"x-queue-type": "quorum", "x-single-active-consumer": True, "x-delivery-limit": 2**31 - 1}
        connection.channel().queue_declare("things", durable=True, arguments=arguments)
    engine = consumer_engine(f"sqlite:///{tmp_path / 'inbox.db'}")
    install(engine, ["inbox"])
    harness = ConsumerHarness(Rabbit(each_rabbitmq_url), engine)
    applied: list[tuple[int, str]] = []
    sent, some_applied = threading.Event(), threading.Event()

    def make_consumer(name: str) -> Consumer:
        consumer = harness.consumer("stock", sources=["queue:things"], broker=without_limit_check(each_rabbitmq_url))

        @consumer.on("thing.happened", atomic=True)
        def handle(event: Received[Thing]) -> None:
            sent.wait(30)
            applied.append((event.payload.n, name))
            if len(applied) == KEYS:
                some_applied.set()
            time.sleep(0.001)

        return consumer

    first, second = make_consumer("first"), make_consumer("second")
    with first.start() as stopping, second.start() as successor:
        # Publish only now. Each consumer records its start in the database, and on SQLite the second consumer would
        # have to wait for the first one's handler.
        harness.send(
            *[harness.message(n, key=str(n % KEYS), destination="", routing_key="things") for n in range(EVENTS)]
        )
        sent.set()
        assert some_applied.wait(10)
        stopping.stop()
        successor.wait_until(lambda: len(applied) >= EVENTS, 20)
    engine.dispose()
    assert {name for _, name in applied} == {"first", "second"}
    for key in range(KEYS):
        numbers = [n for n, _ in applied if n % KEYS == key]
        assert all(earlier <= later for earlier, later in pairwise(numbers)), f"key {key}: {numbers}"
