"""Consuming: each event's effect once per consumer, on Kafka, RabbitMQ, NATS and the embedded log."""

from pillarbox.brokers.sources import Broker
from pillarbox.consume.consumer import Consumer
from pillarbox.consume.lifecycle import Running
from pillarbox.consume.received import Received
from pillarbox.consume.stats import ConsumerStats

__all__ = ["Broker", "Consumer", "ConsumerStats", "Received", "Running"]
