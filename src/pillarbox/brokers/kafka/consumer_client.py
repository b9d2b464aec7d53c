"""Creates confluent-kafka consumers, and checks their settings and topics."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.cimpl import Consumer  # instrumentation libraries replace the top-level classes

from pillarbox.brokers.kafka.client import KafkaClients, explain_creation_errors
from pillarbox.brokers.kafka.options import FIXED_CONSUMER_OPTIONS, remove_fixed_options
from pillarbox.brokers.kafka.url import KafkaUrl, parse_kafka_url
from pillarbox.errors import (
    AccessDeniedError,
    BrokerUnavailableError,
    InvalidUrlError,
    SourceMissingError,
)
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.kafka")


Setting = str | int | float | bool

NO_SUCH_TOPIC: Final = frozenset({KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC})
NEW_TOPIC_SECONDS: Final = 2.0
"""How long to wait for a new topic to appear. The brokers do not all learn about a new topic at once."""
_RETRY_PAUSE_SECONDS: Final = 0.1

_CONSUMER_DEFAULTS: Final[Mapping[str, Setting]] = {
    "auto.offset.reset": "earliest",  # so that a new consumer misses nothing
    "check.crcs": True,  # the broker sends a damaged record as it is on its disk
    "partition.assignment.strategy": "cooperative-sticky",  # a rebalance pauses only the partitions that move
    "session.timeout.ms": 10_000,  # how soon the partitions of a killed consumer are reassigned
    "heartbeat.interval.ms": 1_000,  # also how soon a member notices a rebalance
    "fetch.queue.backoff.ms": 10,  # by default, fetching pauses for a whole second whenever the buffer is full
    "topic.metadata.refresh.interval.ms": 30_000,  # how soon a recreated topic is read again
}
_CLASSIC_PROTOCOL_OPTIONS: Final = ("partition.assignment.strategy", "session.timeout.ms", "heartbeat.interval.ms")
"""With ``group.protocol=consumer`` (KIP-848), the broker chooses these values, and librdkafka rejects them."""
STATIC_SESSION_MS: Final = 45_000
"""A static member (one with a ``group.instance.id``) that restarts within this time keeps its partitions."""
_STATIC_STRATEGY: Final = "roundrobin"
"""Static members do not use the cooperative strategy. A cooperative rebalance has two steps, and if a member is killed
between them, some partitions have no owner. A restarted static member receives the group's last assignment without a
new rebalance, so those partitions would stay unassigned."""
_PRODUCER_OPTIONS: Final = frozenset(
    {"acks", "enable.idempotence", "partitioner", "linger.ms", "request.timeout.ms", "message.timeout.ms"}
)


def parse_consumer_url(url: str, config: Mapping[str, Setting], *, timeout: float) -> KafkaUrl:
    """Parse a consumer's URL. ``config`` overrides its options. Raise InvalidUrlError for an unsafe option."""
    parsed = parse_kafka_url(url, timeout=timeout, config=config)
    settings = remove_fixed_options(parsed.settings, FIXED_CONSUMER_OPTIONS, parsed.redacted)
    return KafkaUrl(settings, parsed.redacted, password=parsed.password, secret_names=parsed.secret_names)


class FetchSettings(NamedTuple):
    """A consumer's fetch options.

    ``prefetch`` (messages) and ``prefetch_bytes`` limit the client's buffer. ``instance_id`` enables static group
    membership, so that a restart does not cause a rebalance.
    """

    prefetch: int = 2_000
    prefetch_bytes: int = 16 * 1024 * 1024
    instance_id: str | None = None


def create_consumer(url: KafkaUrl, group: str, fetching: FetchSettings, overrides: Mapping[str, Any]) -> Consumer:
    """Create a consumer without connecting it. Raise InvalidUrlError if librdkafka rejects an option."""
    fixed_settings = {"group.id": group, "enable.auto.commit": False, "enable.auto.offset.store": False, **overrides}
    with explain_creation_errors(url):
        return Consumer({**_merge_consumer_settings(url, fetching), **fixed_settings}, logger=_log)


def _merge_consumer_settings(url: KafkaUrl, fetching: FetchSettings) -> dict[str, Any]:
    url_settings = {name: value for name, value in url.config.items() if name not in _PRODUCER_OPTIONS}
    fetch_settings: dict[str, Any] = {
        "queued.min.messages": fetching.prefetch,
        "queued.max.messages.kbytes": max(1, fetching.prefetch_bytes // 1024),
    }
    if fetching.instance_id is not None:
        fetch_settings |= {"group.instance.id": fetching.instance_id, "session.timeout.ms": STATIC_SESSION_MS}
    if "group.instance.id" in fetch_settings | url_settings:
        fetch_settings["partition.assignment.strategy"] = _STATIC_STRATEGY

    defaults = {**_CONSUMER_DEFAULTS, **fetch_settings}
    if _uses_consumer_protocol(url):
        defaults = {name: value for name, value in defaults.items() if name not in _CLASSIC_PROTOCOL_OPTIONS}

    return {**defaults, **url_settings}


def _uses_consumer_protocol(url: KafkaUrl) -> bool:
    return str(url.settings.get("group.protocol")).strip().lower() == "consumer"


def is_cooperative(url: KafkaUrl, fetching: FetchSettings) -> bool:
    """Return whether an assignment adds to the member's partitions. With the eager protocol, it replaces them."""
    if _uses_consumer_protocol(url):
        return True

    # librdkafka refuses a list that has both eager and cooperative strategies.
    strategies = _merge_consumer_settings(url, fetching)["partition.assignment.strategy"]
    return "cooperative-sticky" in str(strategies)


def refuse_unsafe_membership(url: KafkaUrl, group: str, fetching: FetchSettings) -> None:
    """Check the options that matter only to a member of a group. Raise InvalidUrlError."""
    other_group = url.settings.get("group.id", group)
    if other_group != group:
        raise InvalidUrlError(
            f"{url.redacted} sets group.id={other_group}, but the group ID is the consumer's name, {group!r}.",
            fix="Remove group.id. To continue from the offsets of an existing group, give the consumer its name.",
        )

    is_static = fetching.instance_id or url.settings.get("group.instance.id")
    if is_static and is_cooperative(url, fetching) and not _uses_consumer_protocol(url):  # See _STATIC_STRATEGY.
        raise InvalidUrlError(
            f"{url.redacted} sets partition.assignment.strategy=cooperative-sticky for a static member."
            " If that member restarts during a rebalance, some partitions can stay without an owner.",
            fix="Remove partition.assignment.strategy, or use group.protocol=consumer with Kafka 4.",
        )


def require_topics(clients: KafkaClients, sources: Sequence[str], timeout: float) -> None:
    """Check that all ``sources`` exist.

    Raises:
        BrokerUnavailableError: The cluster did not respond (PB-005).
        AccessDeniedError: Access to one of the sources was denied (PB-008).
        SourceMissingError: One of the sources does not exist (PB-042).
    """
    deadline = time.monotonic() + NEW_TOPIC_SECONDS
    while True:
        existing = _list_topic_names(clients, sources, timeout)
        missing = [name for name in sources if name not in existing]
        if not missing:
            return
        if time.monotonic() > deadline:
            raise SourceMissingError(f"Kafka at {clients.url.redacted} has no topic {missing[0]!r}.")

        time.sleep(_RETRY_PAUSE_SECONDS)


def _list_topic_names(clients: KafkaClients, sources: Sequence[str], timeout: float) -> set[str]:
    # List all topics, because requesting one by name may create it (auto.create.topics.enable).
    try:
        topics = clients.admin().list_topics(timeout=timeout).topics
    except KafkaException as error:
        raise BrokerUnavailableError(
            f"Kafka at {clients.url.redacted} does not answer: {error.args[0].str()}."
        ) from error

    for name in sources:
        if name not in topics:
            continue

        topic_error = topics[name].error
        if topic_error is not None and topic_error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise AccessDeniedError(
                f"Kafka at {clients.url.redacted} refused access to the topic {name!r}: {topic_error.str()}."
            )

    return {name for name, topic in topics.items() if topic.error is None or topic.error.code() not in NO_SUCH_TOPIC}
