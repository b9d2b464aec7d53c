"""A confluent-kafka sender with the safest settings. It uses acks=all and idempotence, and awaits each delivery."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any, Final

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, libversion, version

from pillarbox.brokers.kafka.consumer_client import FetchSettings, create_consumer
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.events.destination import Destination
from pillarbox.support.faultpoints import reach

DELIVERY_TIMEOUT: Final = 1.5
"""Seconds for which the client retries a message. It is short because a test may wait this long for each event."""

_TIMEOUT: Final = 10.0
_PRODUCER_CONFIG: Final = {
    "linger.ms": 0,
    "request.timeout.ms": 1_000,
    "message.timeout.ms": int(DELIVERY_TIMEOUT * 1_000),
    "statistics.interval.ms": 50,
}


class KafkaSender:
    """Wraps one producer. A transactional sender starts by aborting any open transaction with the same ID."""

    def __init__(self, config: Mapping[str, Any], topic: str, *, transactional: bool) -> None:
        self._topic = topic
        self._idempotence_state = ""
        self._producer = Producer({**config, "stats_cb": self._on_statistics})
        if transactional:
            self._producer.init_transactions(_TIMEOUT)
        else:
            self._producer.list_topics(topic, timeout=_TIMEOUT)
            self._wait_for_producer_id()

    def send(self, event_id: str, key: str, body: bytes, headers: Mapping[str, str]) -> None:
        """Produce a message and wait for its delivery report. Raise ``KafkaException`` on failure or timeout."""
        reports: list[KafkaError | None] = []
        self._producer.produce(
            self._topic,
            body,
            key,
            headers={name: value.encode() for name, value in headers.items()},
            on_delivery=lambda error, _message: reports.append(error),
        )
        deadline = time.monotonic() + _TIMEOUT
        while not reports and time.monotonic() < deadline:
            self._producer.poll(0.05)
        if not reports or reports[0] is not None:
            raise KafkaException(reports[0] if reports else KafkaError(KafkaError._TIMED_OUT))

        reach("sender.acknowledged")  # The lab can inject a fault at this step.

    def begin(self) -> None:
        self._producer.begin_transaction()

    def commit(self) -> None:
        """Commit the transaction. Raise ``KafkaException`` on failure or timeout."""
        self._producer.commit_transaction(DELIVERY_TIMEOUT)
        reach("sender.committed")

    def abort(self) -> None:
        self._producer.abort_transaction(_TIMEOUT)

    def close(self) -> None:
        """Discard any unsent messages."""
        self._producer.purge()
        self._producer.flush(1.0)

    def _on_statistics(self, statistics: str) -> None:
        self._idempotence_state = json.loads(statistics).get("eos", {}).get("idemp_state", "")

    def _wait_for_producer_id(self) -> None:
        """Wait until the broker has assigned a producer ID.

        An idempotent producer sends nothing without an ID. If the lab started to drop the broker's responses before
        the ID arrived, the message would never reach the broker.
        """
        deadline = time.monotonic() + _TIMEOUT
        while self._idempotence_state != "Assigned":
            if time.monotonic() > deadline:
                raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
            self._producer.poll(0.05)


def fence_producer(url: str, transactional_id: str) -> None:
    """Fence the producer that uses ``transactional_id``, so that the broker rejects its commit."""
    successor = Producer(
        {**parse_kafka_url(url, timeout=DELIVERY_TIMEOUT).config, "transactional.id": transactional_id}
    )
    successor.init_transactions(_TIMEOUT)


def open_sender(url: str, destination: Destination, transactional_id: str | None) -> KafkaSender:
    """Connect and wait until the producer has its ID."""
    config = {**parse_kafka_url(url, timeout=DELIVERY_TIMEOUT).config, **_PRODUCER_CONFIG}
    if transactional_id is not None:
        config |= {"transactional.id": transactional_id, "transaction.timeout.ms": 10_000}
    return KafkaSender(config, destination.name, transactional=transactional_id is not None)


def settings(*, transactional: bool) -> Mapping[str, Any]:
    """Return the producer's settings, for the report."""
    return {
        "client": f"confluent-kafka {version()[0]}, librdkafka {libversion()[0]}",
        "acks": "all",
        "idempotence": True,
        "retries": f"by the client, within {DELIVERY_TIMEOUT:g} s",
        "max_in_flight": 5,
        "transactions": transactional,
    }


@contextmanager
def open_transactional_clients(
    url: str, group: str, topic: str, config: Mapping[str, Any]
) -> Iterator[tuple[Consumer, Producer]]:
    """Yield a consumer and a transactional producer for a consume-transform-produce loop.

    The previous producer of ``group`` is fenced, and its open transaction is aborted.
    """
    parsed = parse_kafka_url(url, timeout=_TIMEOUT)
    producer = Producer({**parsed.config, "transactional.id": group})
    producer.init_transactions(2 * _TIMEOUT)
    with closing(
        create_consumer(parsed, group, FetchSettings(), {**config, "isolation.level": "read_committed"})
    ) as consumer:
        consumer.subscribe([topic])
        yield consumer, producer
