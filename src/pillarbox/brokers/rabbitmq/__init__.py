"""The RabbitMQ adapter, built on pika."""

from pillarbox.brokers.rabbitmq.names import check_queues, may_route, queue_of
from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.rabbitmq.publisher:RabbitPublisher",
    source="pillarbox.brokers.rabbitmq.source:RabbitSource",
    subscriptions="pillarbox.brokers.rabbitmq.subscriptions:read_subscriptions",
    declare_queues="pillarbox.brokers.rabbitmq.declaring:declare_queues",
    find_abandoned_queues="pillarbox.brokers.rabbitmq.abandoned:find_abandoned_queues",
    client_module="pika",
    requirement="pillarbox[rabbitmq]",
    may_route=may_route,
    queue_name=queue_of,
    check_queues=check_queues,
)
