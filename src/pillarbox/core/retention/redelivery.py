"""Ask a broker for the age of the oldest message that it can still deliver to a consumer.

This examines the messages and not the broker's settings, because brokers often keep messages beyond their retention.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Final

from pillarbox.brokers.consuming import TopicReader
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.errors import BrokerUnavailableError, ConfigError, SourceMissingError
from pillarbox.events.destination import Topic

_TIMEOUT: Final = 10.0
_SEARCH_FACTOR: Final = 1.1


def read_oldest_message_age(
    broker: ResolvedBroker, consumer: str, sources: Sequence[str], received_ages: Mapping[str, float], at_least: float
) -> float:
    """Return an age in seconds that no message in the sources exceeds.

    Args:
        broker: The consumer's broker.
        consumer: The consumer's name.
        sources: Its topics or queues.
        received_ages: For each source, the age of the oldest message that this process has not acknowledged yet.
        at_least: The lowest result that is of interest. It must be positive.

    Raises:
        PillarboxError: The age is unknown.
    """
    if broker.adapter.topic_reader:
        age = at_least
        with closing(broker.load("topic_reader")(timeout=_TIMEOUT)) as reader:
            for source in sources:
                while age < time.time() and has_older_messages(reader, reader.topic_of(Topic(source)), age):
                    age *= _SEARCH_FACTOR

        return min(age, time.time())

    if broker.adapter.oldest_message_age:
        read_age = broker.load("oldest_message_age")
        return max(at_least, float(read_age(sources, timeout=_TIMEOUT)))

    if not broker.adapter.subscriptions:
        raise ConfigError(
            f"The adapter for {broker.scheme}:// cannot tell how old the broker's messages are.",
            fix="Add `oldest_message_age` to the BrokerAdapter, or `subscriptions` if the broker deletes acknowledged"
            " messages (see docs/guides/custom-broker.md).",
        )

    return max(at_least, _read_age_in_queues(broker, consumer, sources, received_ages))


def has_older_messages(reader: TopicReader, topic: str, age: float) -> bool:
    """Return whether a topic still has a message that is more than ``age`` seconds old."""
    cutoff = datetime.now(UTC) - timedelta(seconds=min(age, time.time()))
    try:
        stored = reader.offsets(topic)
        recent = reader.offsets(topic, cutoff)
    except SourceMissingError:
        return False

    return any(offsets and recent[number].start > offsets.start for number, offsets in stored.items())


def _read_age_in_queues(
    broker: ResolvedBroker, consumer: str, queues: Sequence[str], received_ages: Mapping[str, float]
) -> float:
    """Return the age of the oldest message in the queues, or raise BrokerUnavailableError if it is unknown.

    A queue keeps a duplicate for as long as its consumer is stopped. It delivers the oldest messages first.
    """
    read_subscriptions = broker.load("subscriptions")
    report = read_subscriptions((), [(consumer, queue) for queue in queues], timeout=_TIMEOUT)
    waiting = {item.source: item.waiting for item in report.subscriptions if item.consumer in (consumer, "")}
    for queue in queues:
        is_age_unknown = queue not in waiting or (waiting[queue] and queue not in received_ages)
        if is_age_unknown:
            raise BrokerUnavailableError(
                f"The queue {queue!r} may have messages of an unknown age. {report.problem}".strip(),
                fix="Let the consumer empty the queue. It then tries again.",
            )

    return max(received_ages.values(), default=0.0)
