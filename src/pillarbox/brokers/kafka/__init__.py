"""The Kafka adapter, built on confluent-kafka."""

from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.kafka.publisher:KafkaPublisher.from_url",
    source="pillarbox.brokers.kafka.source:KafkaSource",
    topic_reader="pillarbox.brokers.kafka.reader:KafkaTopicReader",
    history="pillarbox.brokers.kafka.reader:read_history",
    subscriptions="pillarbox.brokers.kafka.subscriptions:read_subscriptions",
    subscriptions_timeout=15.0,  # The query needs dozens of round trips.
    connection_options=("config",),
    client_module="confluent_kafka",
    requirement="pillarbox[kafka]",
)
