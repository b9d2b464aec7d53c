"""The NATS JetStream adapter, built on nats-py."""

from pillarbox.brokers.nats.url import may_route
from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.nats.publisher:NatsPublisher",
    source="pillarbox.brokers.nats.source:NatsSource",
    topic_reader="pillarbox.brokers.nats.reader:NatsTopicReader",
    history="pillarbox.brokers.nats.reader:read_history",
    subscriptions="pillarbox.brokers.nats.subscriptions:read_subscriptions",
    client_module="nats",
    requirement="pillarbox[nats]",
    may_route=may_route,
)
