"""Isolating the invalid record in a rejected batch while the broker is unreachable."""

import time
from contextlib import closing
from unittest.mock import Mock

from pillarbox.brokers.kafka.batch import KafkaBatch
from pillarbox.brokers.kafka.client import KafkaClients
from pillarbox.brokers.kafka.epochs import EpochSender
from pillarbox.brokers.kafka.url import parse_kafka_url
from tests.support.relay.deliveries import MESSAGE


def test_isolation_continues_in_the_next_call_after_a_timeout() -> None:
    with closing(KafkaClients(parse_kafka_url("kafka://127.0.0.1:1", timeout=5))) as client:
        client.limit_batches(1)
        topics = Mock(partly_primed=lambda _names: {})
        EpochSender(client, topics, KafkaBatch([MESSAGE], deadline=time.monotonic() + 0.3), lambda *_: False).run()
        assert client.is_searching_for_invalid_record
