"""Read events from a broker and call their handlers. ``loop.py`` shows the steps for each message."""

from pillarbox.brokers.registry import Broker
from pillarbox.consumer.consumer import Consumer
from pillarbox.consumer.handling.decoding import FailedEvent, Received
from pillarbox.consumer.handling.middleware import HandlerCall
from pillarbox.consumer.handling.parsing import ForeignMessage, ParsedMessage
from pillarbox.consumer.lifecycle import RunningConsumer
from pillarbox.consumer.settings import ConsumerSettings, FailurePolicy
from pillarbox.consumer.stats import ConsumerStats

__all__ = [
    "Broker",
    "Consumer",
    "ConsumerSettings",
    "ConsumerStats",
    "FailedEvent",
    "FailurePolicy",
    "ForeignMessage",
    "HandlerCall",
    "ParsedMessage",
    "Received",
    "RunningConsumer",
]
