"""The database broker: topics and consumer groups in the ``pillarbox_broker_*`` tables.

The relay copies each event into a topic. Consumers that read the outbox would need the relay's handling of late commits
and scheduled events, and could not use a separate database. A consumer stores one offset per partition, because a row
per message would multiply the writes and the work of vacuum. After a crash, the inbox skips the events of the last
second, whose offsets were not stored yet.
"""

from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.database.publisher:DatabasePublisher",
    source="pillarbox.brokers.database.source:DatabaseSource",
    topic_reader="pillarbox.brokers.database.sql.topics:Topics",
    history="pillarbox.brokers.database.sql.history:read_history",
    subscriptions="pillarbox.brokers.database.sql.topics:read_subscriptions",
    install="pillarbox.brokers.database.connection:install_tables",
)
