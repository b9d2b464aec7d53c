"""Consuming: each event's effect once per consumer, on Kafka, RabbitMQ, NATS and the embedded log."""

from pillarbox.brokers.sources import Broker
from pillarbox.consumer.consumer import Consumer
from pillarbox.consumer.lifecycle import Running
from pillarbox.consumer.received import Received
from pillarbox.consumer.stats import ConsumerStats

__all__ = ["Broker", "Consumer", "ConsumerStats", "Received", "Running"]
