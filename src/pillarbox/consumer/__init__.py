"""Read events from a broker and apply each one exactly once. See ``loop.py`` for the life of a message."""

from pillarbox.brokers.registry import Broker
from pillarbox.consumer.consumer import Consumer
from pillarbox.consumer.lifecycle import Running
from pillarbox.consumer.received import Received
from pillarbox.consumer.settings import ConsumerSettings, FailurePolicy
from pillarbox.consumer.stats import ConsumerStats

__all__ = ["Broker", "Consumer", "ConsumerSettings", "ConsumerStats", "FailurePolicy", "Received", "Running"]
