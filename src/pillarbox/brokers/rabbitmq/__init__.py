"""The RabbitMQ adapter, built on pika."""

from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.rabbitmq.publisher:RabbitPublisher.from_url",
    source="pillarbox.brokers.rabbitmq.source:RabbitSource",
    subscriptions="pillarbox.brokers.rabbitmq.subscriptions:read_subscriptions",
    client_module="pika",
    requirement="pillarbox[rabbitmq]",
    # Any destination may reach any queue: that depends on the bindings, which only the broker knows.
    may_route=lambda destination, source: True,
)
