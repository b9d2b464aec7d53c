"""Interfaces for publishing to and consuming from message brokers.

Use this module to open a publisher from a broker URL, to inspect a broker, or to add support for another broker. To add
a broker, subclass `Publisher` (to send) and implement `Source` (to receive), or only one of them. Describe them in a
`BrokerAdapter`, and register the adapter in the ``pillarbox.brokers`` entry point group. The built-in brokers are the
subpackages of this package, and they are registered in the same way.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from pillarbox.brokers.consuming import HistorySource, IncomingMessage, Source, StoredRecord, TopicReader
from pillarbox.brokers.ordering import publish_one_by_one
from pillarbox.brokers.publishing import (
    BrokerIdentity,
    Confirmed,
    Outcome,
    Publisher,
    PublisherCapabilities,
    Rejected,
    Unavailable,
    Unknown,
    Withheld,
)
from pillarbox.brokers.registry import Broker, BrokerAdapter, load_component, open_publisher
from pillarbox.brokers.subscriptions import Subscription, SubscriptionReport
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message

if TYPE_CHECKING:
    from pillarbox.brokers.kafka.topics import TopicReplication
    from pillarbox.brokers.rabbitmq.inspection import DestinationInfo

__all__ = [
    "Broker",
    "BrokerAdapter",
    "BrokerIdentity",
    "Confirmed",
    "HistorySource",
    "IncomingMessage",
    "Message",
    "Outcome",
    "Publisher",
    "PublisherCapabilities",
    "Rejected",
    "Source",
    "StoredRecord",
    "Subscription",
    "SubscriptionReport",
    "TopicReader",
    "Unavailable",
    "Unknown",
    "Withheld",
    "inspect_kafka_topics",
    "inspect_rabbitmq_destinations",
    "open_publisher",
    "publish_one_by_one",
]


def inspect_kafka_topics(url: str, topics: Iterable[str], *, timeout: float = 10.0) -> tuple[TopicReplication, ...]:
    """Report how Kafka replicates the given topics.

    Args:
        url: A ``kafka://`` URL. Reading ``min.insync.replicas`` requires the ``DESCRIBE_CONFIGS`` privilege.
        topics: The topic names. Topics that do not exist are omitted from the result.
        timeout: The timeout of each request, in seconds. Defaults to 10.

    Returns:
        The replicas, the in-sync replicas and ``min.insync.replicas`` of each topic.

    Raises:
        InvalidUrlError: The URL is not valid (PB-002).
        MissingDependencyError: ``pillarbox[kafka]`` is not installed (PB-003).
        BrokerUnavailableError: The cluster did not respond in time (PB-005).
        AccessDeniedError: The cluster rejected the credentials (PB-008).

    Example:
        >>> for topic in inspect_kafka_topics("kafka://localhost:9092", ["orders"]):  # doctest: +SKIP
        ...     print(topic.warning() or "safe")
        safe
    """
    load_component("kafka:", "publisher")  # raises MissingDependencyError if the client library is missing
    from pillarbox.brokers.kafka.topics import observe_topics

    return observe_topics(url, topics, timeout=timeout)


def inspect_rabbitmq_destinations(
    url: str, destinations: Sequence[Destination], *, timeout: float = 10.0
) -> list[DestinationInfo]:
    """Report which RabbitMQ queues each destination routes to, and how those queues could lose messages.

    Args:
        url: An ``amqp://`` or ``amqps://`` URL whose user has the ``management`` tag. The management API is expected on
            port 15672 of the first host (15671 for ``amqps``), unless the URL has the ``management`` option.
        destinations: The topics and exchanges to inspect.
        timeout: The timeout for all requests together, in seconds. Defaults to 10.

    Returns:
        The queues and warnings of each destination, in the order of ``destinations``.

    Raises:
        InvalidUrlError: The URL is not valid (PB-002).
        MissingDependencyError: ``pillarbox[rabbitmq]`` is not installed (PB-003).
        BrokerUnavailableError: The management API did not respond in time (PB-005).
        AccessDeniedError: The management API rejected the user (PB-008).

    Example:
        >>> from pillarbox import Topic
        >>> (orders,) = inspect_rabbitmq_destinations("amqp://localhost", [Topic("orders")])  # doctest: +SKIP
        >>> [(queue.name, queue.type, queue.warnings) for queue in orders.queues]  # doctest: +SKIP
        [('orders', 'quorum', ())]
    """
    load_component("amqp:", "publisher")  # raises MissingDependencyError if the client library is missing
    from pillarbox.brokers.rabbitmq.inspection import inspect

    return inspect(url, destinations, timeout=timeout)
