"""The real client keeps a message's callback until the broker has acknowledged the message or it has failed.

The errors-only mode depends on that. These tests need no server, so they also run with the lowest dependencies.
"""

import gc
from functools import partial
from typing import Any

import pytest

from pillarbox.brokers.kafka.batch import KafkaBatch
from pillarbox.brokers.kafka.client import TrackedProducer
from pillarbox.brokers.publishing import Confirmed
from pillarbox.events.destination import Topic
from pillarbox_lab.conformance.publisher_harness import messages
from pillarbox_lab.ports import free_port
from tests.deadlines import FOREVER


def produce(config: dict[str, Any]) -> tuple[TrackedProducer, KafkaBatch]:
    producer = TrackedProducer({"delivery.report.only.error": True, "log_level": 0, **config})
    producer.reports_only_errors = True
    batch = KafkaBatch(messages(Topic("orders"), 3, keys=3), deadline=FOREVER)
    callback = batch.create_callbacks(producer, [0, 1, 2])["orders"]
    for index in range(3):
        producer.produce("orders", b"{}", on_delivery=partial(callback, index))
    return producer, batch


def test_acknowledged_messages_are_confirmed() -> None:
    producer, batch = produce({"test.mock.num.brokers": 1})  # librdkafka's built-in broker
    assert producer.flush(60) == 0
    batch.collect_confirmations()
    assert batch.outcomes == [Confirmed()] * 3


def test_queued_messages_are_not_confirmed() -> None:
    producer, batch = produce({"bootstrap.servers": f"127.0.0.1:{free_port()}"})
    gc.collect()
    producer.poll(0)
    batch.collect_confirmations()
    assert (batch.outcomes, batch.failures) == ([None] * 3, {})
    producer.purge()


@pytest.mark.parametrize("ending", ["timeout", "purge"])
def test_messages_that_leave_the_queue_unsent_fail(ending: str) -> None:
    timeout_ms = 10 if ending == "timeout" else 0  # 0 means no timeout
    producer, batch = produce({"bootstrap.servers": f"127.0.0.1:{free_port()}", "message.timeout.ms": timeout_ms})
    if ending == "purge":
        producer.purge()
    assert producer.flush(60) == 0
    batch.collect_confirmations()
    assert (batch.outcomes, sorted(batch.failures)) == ([None] * 3, [0, 1, 2])
