"""An in-memory broker for tests. Consumers are given a ``MemoryBroker`` object instead of a URL."""

from pillarbox.brokers.registry import BrokerAdapter

ADAPTER = BrokerAdapter(
    publisher="pillarbox.brokers.memory.publisher:MemoryPublisher.from_url",
)
