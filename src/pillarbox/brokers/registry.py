"""From a broker URL to its publisher. Clients are imported only when their scheme is asked for."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, cast

from pillarbox.brokers.clients import known_scheme, load
from pillarbox.brokers.publishing import Publisher

PUBLISHERS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "kafka": "pillarbox.brokers.kafka.publisher:KafkaPublisher",
        "amqp": "pillarbox.brokers.rabbitmq.publisher:RabbitPublisher",
        "amqps": "pillarbox.brokers.rabbitmq.publisher:RabbitPublisher",
        "nats": "pillarbox.brokers.nats.publisher:NatsPublisher",
        "embedded": "pillarbox.brokers.embedded.publisher:EmbeddedPublisher",
        "memory": "pillarbox.brokers.memory.publisher:MemoryPublisher",
    }
)
"""Scheme -> module of this package : class with ``from_url(url, *, deadline, **options)``."""


def open_publisher(url: str, *, deadline: float = 20.0, **options: object) -> Publisher:
    """The opened publisher for ``url``. ``deadline``: the longest that one ``publish`` may take, in seconds.

    Raises InvalidUrlError (PB-002), MissingDependencyError (PB-003), BrokerUnavailableError (PB-005) or AccessDeniedError (PB-008).

    >>> open_publisher("memory:").capabilities.scheme
    'memory'
    """
    publisher = make_publisher(url, deadline=deadline, **options)
    try:
        publisher.open()
    except BaseException:
        publisher.close()
        raise
    return publisher


def make_publisher(url: str, *, deadline: float = 20.0, **options: object) -> Publisher:
    """As :func:`open_publisher`, but not opened: nothing was sent over the network yet."""
    publisher = load(scheme_of(url), PUBLISHERS)
    return cast("Publisher", publisher.from_url(url, deadline=deadline, **options))


def scheme_of(url: str) -> str:
    """The scheme of a broker URL that this release can publish to; InvalidUrlError (PB-002) lists them otherwise."""
    return known_scheme(url, PUBLISHERS)
