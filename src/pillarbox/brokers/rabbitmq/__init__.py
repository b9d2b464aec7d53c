"""The RabbitMQ adapter, built on pika."""

from pillarbox.brokers.rabbitmq.names import may_route
from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.rabbitmq.publisher:RabbitPublisher.from_url",
    source="pillarbox.brokers.rabbitmq.source:RabbitSource",
    subscriptions="pillarbox.brokers.rabbitmq.subscriptions:read_subscriptions",
    client_module="pika",
    requirement="pillarbox[rabbitmq]",
    may_route=may_route,
)
