"""The NATS JetStream adapter, built on nats-py."""

from pillarbox.brokers.registry import BrokerAdapter
from pillarbox.brokers.subjects import may_route

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.nats.publisher:NatsPublisher.from_url",
    source="pillarbox.brokers.nats.source:NatsSource",
    dead_letters="pillarbox.brokers.nats.dead_letters:NatsDeadLetters",
    topic_reader="pillarbox.brokers.nats.browser:NatsTopicReader",
    client_module="nats",
    requirement="pillarbox[nats]",
    may_route=may_route,
)
