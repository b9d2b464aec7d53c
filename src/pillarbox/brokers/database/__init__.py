"""The database broker: topics and consumer groups in the ``pillarbox_broker_*`` tables."""

from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.database.publisher:DatabasePublisher",
    source="pillarbox.brokers.database.source:DatabaseSource",
    topic_reader="pillarbox.brokers.database.topics:Topics",
    history="pillarbox.brokers.database.history:read_history",
    subscriptions="pillarbox.brokers.database.topics:read_subscriptions",
    install="pillarbox.brokers.database.connection:install_tables",
)
