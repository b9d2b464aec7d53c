"""Checks the outbox's Kafka topics for `register` and `confirm`, because the connector would accept any topic."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing
from typing import Final

from confluent_kafka import KafkaException

from pillarbox.brokers.kafka.client import KafkaClients
from pillarbox.brokers.kafka.topics import TopicCache
from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.brokers.publishing import Unavailable
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.errors import BrokerMisconfiguredError, BrokerUnavailableError

_TIMEOUT: Final = 10.0


def require_usable_topics(broker: ResolvedBroker, names: Collection[str], consequence: str) -> None:
    """Raise BrokerMisconfiguredError (PB-170), starting with ``consequence``, if a relay would refuse a topic."""
    url = parse_kafka_url(broker.url, timeout=_TIMEOUT, config=broker.options.get("config") or {})
    with closing(KafkaClients(url)) as clients:
        topics = TopicCache(clients)
        for name in names:
            try:
                failure = topics.fetch_state(name, _TIMEOUT).rejection or topics.check_durability(name, _TIMEOUT)
            except KafkaException as error:
                failure = Unavailable(f"Kafka at {url.redacted} does not answer: {clients.reason(error)}")

            if failure is not None:
                error_class = BrokerUnavailableError if isinstance(failure, Unavailable) else BrokerMisconfiguredError
                raise error_class(
                    f"{consequence}: {failure.reason.rstrip('.')}.",
                    fix=f"Run the command again when the topic {name!r} exists and is durable.",
                )
