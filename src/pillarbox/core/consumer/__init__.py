"""Read events from a broker and call their handlers. ``scheduling/workflow.py`` shows the steps for each message."""

from pillarbox.core.consumer.consumer import Consumer
from pillarbox.core.consumer.handlers.decoding import FailedEvent, Received
from pillarbox.core.consumer.handlers.handler_calls import HandlerCall
from pillarbox.core.consumer.handlers.parsing import ForeignMessage, ParsedMessage
from pillarbox.core.consumer.reporting.stats import ConsumerStats
from pillarbox.core.consumer.resources import Resource
from pillarbox.core.consumer.settings import FailurePolicy
from pillarbox.core.consumer.state.lifecycle import RunningConsumer
from pillarbox.support.config.consumer import ConsumerSettings

__all__ = [
    "Consumer",
    "ConsumerSettings",
    "ConsumerStats",
    "FailedEvent",
    "FailurePolicy",
    "ForeignMessage",
    "HandlerCall",
    "ParsedMessage",
    "Received",
    "Resource",
    "RunningConsumer",
]
