"""Brokers before Kafka 2.8, and some compatible servers, report the zero UUID as every topic's ID."""

from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import Uuid

from pillarbox.brokers.kafka.topics import TopicIdMonitor


def test_broker_without_topic_ids_causes_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    response: Future[Any] = Future()
    response.set_result(SimpleNamespace(topic_id=Uuid(0, 0)))
    admin: Any = SimpleNamespace(describe_topics=lambda *_, **__: {"orders": response})
    monitor = TopicIdMonitor(lambda: admin, ["orders"], iter(range(0, 1_000, 10)).__next__)
    for _ in range(4):
        monitor.poll()
    assert caplog.text.count("cannot detect that the topic was recreated") == 1
