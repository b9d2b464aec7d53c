"""The adapter for Redis Streams and Valkey, built on redis-py."""

from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.redis.publisher:RedisPublisher",
    source="pillarbox.brokers.redis.source:RedisSource",
    history="pillarbox.brokers.redis.history:read_history",
    subscriptions="pillarbox.brokers.redis.inspection:read_subscriptions",
    oldest_message_age="pillarbox.brokers.redis.inspection:read_oldest_entry_age",
    client_module="redis",
    requirement="pillarbox[redis]",
)
