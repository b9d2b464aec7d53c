"""Read events from a broker and apply each one exactly once. See ``loop.py`` for the life of a message."""

from pillarbox.brokers.registry import Broker
from pillarbox.consumer.consumer import Consumer
from pillarbox.consumer.decoding import Received
from pillarbox.consumer.lifecycle import RunningConsumer
from pillarbox.consumer.monitoring import ConsumerStats
from pillarbox.consumer.settings import ConsumerSettings, FailurePolicy

__all__ = ["Broker", "Consumer", "ConsumerSettings", "ConsumerStats", "FailurePolicy", "Received", "RunningConsumer"]
