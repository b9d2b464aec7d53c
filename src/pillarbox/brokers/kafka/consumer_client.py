"""The consuming client: its configuration, and a look at what topics there are before it subscribes."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.cimpl import Consumer as Client  # the package's own name may be instrumented

from pillarbox.brokers.kafka.client import Client as ProducerClient
from pillarbox.brokers.kafka.url import KafkaUrl, parse_kafka_url
from pillarbox.errors import AccessDeniedError, BrokerUnavailableError, InvalidUrlError, SourceMissingError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.brokers.kafka")

Setting = str | int | float | bool

MISSING: Final = frozenset({KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC})
NEW_TOPIC_SECONDS: Final = 2.0
"""A topic that was made a moment ago is not known to every broker at once."""
_PAUSE: Final = 0.1

_DEFAULTS: Final[Mapping[str, Setting]] = {
    "auto.offset.reset": "earliest",  # a new consumer misses nothing
    "partition.assignment.strategy": "cooperative-sticky",  # a rebalance stops only what moves
    "session.timeout.ms": 10_000,  # a killed consumer's partitions go on elsewhere after this
    "heartbeat.interval.ms": 1_000,  # also how soon a member hears of a rebalance
    "topic.metadata.refresh.interval.ms": 30_000,  # how soon a topic that came back is read again
}
STATIC_SESSION_MS: Final = 45_000
"""A static member that restarts within this time finds its partitions where it left them."""
_STATIC_STRATEGY: Final = "roundrobin"
"""A static member that comes back is told what the group had decided last, without a rebalance. That has to be a whole
decision: a cooperative one takes two steps, and what is to move has no owner if its member is killed between them."""
_PRODUCERS_ONLY: Final = frozenset(
    {"acks", "enable.idempotence", "partitioner", "linger.ms", "request.timeout.ms", "message.timeout.ms"}
)
_NOT_YOURS: Final = {
    "group.id": "the consumer's name is the group",
    "enable.auto.commit": "offsets are committed after the database",
    "enable.auto.offset.store": "offsets are committed after the database",
}


def read_url(url: str, config: Mapping[str, Setting], *, deadline: float) -> KafkaUrl:
    """The settings of the URL and of ``config``, which wins. Raises InvalidUrlError (PB-002) for those that are ours."""
    parsed = parse_kafka_url(url, deadline=deadline, config=config)
    settings = parsed.settings
    for name in sorted(settings.keys() & _NOT_YOURS):
        raise InvalidUrlError(f"{parsed.redacted} sets {name}: {_NOT_YOURS[name]}.", fix=f"Leave {name} out.")
    return KafkaUrl(settings, parsed.redacted, password=parsed.password)


class Fetching(NamedTuple):
    """How a member fetches. ``prefetch`` messages and ``prefetch_bytes`` wait in the client at most, beyond those that
    were handed out. ``instance_id`` makes it a static member: a restart is no rebalance."""

    prefetch: int = 2_000
    prefetch_bytes: int = 16 * 1024 * 1024
    instance_id: str | None = None


def make_client(url: KafkaUrl, group: str, fetching: Fetching, more: Mapping[str, Any]) -> Client:
    """The consuming client; InvalidUrlError (PB-002) for an option that it does not know. Nothing is connected yet."""
    given = {name: value for name, value in url.config.items() if name not in _PRODUCERS_ONLY}
    own: dict[str, Any] = {
        "queued.min.messages": fetching.prefetch,
        "queued.max.messages.kbytes": max(1, fetching.prefetch_bytes // 1024),
    }
    if fetching.instance_id is not None:
        own |= {"group.instance.id": fetching.instance_id, "session.timeout.ms": STATIC_SESSION_MS}
    if "group.instance.id" in own | given:
        own["partition.assignment.strategy"] = _STATIC_STRATEGY
    fixed = {"group.id": group, "enable.auto.commit": False, "enable.auto.offset.store": False, **more}
    try:
        return Client({**_DEFAULTS, **own, **given, **fixed}, logger=_log)
    except KafkaException as error:
        raise InvalidUrlError(
            f"{url.redacted}: {error.args[0].str()}.", fix="Correct the option; options are those of librdkafka."
        ) from error


def topics_there(producers: ProducerClient, url: KafkaUrl, sources: Sequence[str], deadline: float) -> set[str]:
    """The names of all topics, ``sources`` among them. Raises SourceMissingError (PB-042), BrokerUnavailableError (PB-005), and
    AccessDeniedError (PB-008) for one of ``sources``."""
    until = time.monotonic() + NEW_TOPIC_SECONDS
    while True:
        there = _existing_topics(producers, url, sources, deadline)
        missing = [name for name in sources if name not in there]
        if not missing:
            return there
        if time.monotonic() > until:
            raise SourceMissingError(f"Kafka at {url.redacted} has no topic {missing[0]!r}.")
        time.sleep(_PAUSE)


def _existing_topics(producers: ProducerClient, url: KafkaUrl, sources: Sequence[str], deadline: float) -> set[str]:
    # All topics, because asking for one by name may create it (auto.create.topics.enable).
    try:
        topics = producers.admin().list_topics(timeout=deadline).topics
    except KafkaException as error:
        raise BrokerUnavailableError(f"Kafka at {url.redacted} does not answer: {error.args[0].str()}.") from error
    for name in sources:
        refused = topics[name].error if name in topics else None
        if refused is not None and refused.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise AccessDeniedError(f"Kafka at {url.redacted} refused access to the topic {name!r}: {refused.str()}.")
    return {name for name, topic in topics.items() if topic.error is None or topic.error.code() not in MISSING}
