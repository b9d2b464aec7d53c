"""Create, identify and delete the lab's Kafka topics.

The lab recognizes its topics by a *marker*: a value of `delete.retention.ms` that is derived from the topic's name. It
is set atomically when the topic is created, and has no effect on a topic that is not compacted. The name of a marked
topic is a *base*: a topic such as `<base>.orders` belongs to it.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Final
from zlib import crc32

from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # documented, but not in its __all__
    AdminClient,
    ConfigResource,
    NewTopic,
    ResourceType,
)

from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.errors import BrokerError, BrokerUnavailableError
from pillarbox.support.text.logs import get_logger
from pillarbox_lab.sandboxes.reservations import (
    abandoned_reservations,
    belongs_to,
    delete_journal,
    locally_reserved_names,
    reserved_base_name,
)

log = get_logger("pillarbox_lab")

RESOURCE_KIND: Final = "kafka"
REQUEST_TIMEOUT: Final = 10.0
_MARKER_SETTING: Final = "delete.retention.ms"
_READY_TIMEOUT: Final = 20.0
_RESULT_TIMEOUT: Final = REQUEST_TIMEOUT + 5  # the client's own timeout expires first
# A topic counts as unmarked if it was deleted after it was listed, or if the user may not read its configuration.
_NOT_READABLE: Final = frozenset({KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError.TOPIC_AUTHORIZATION_FAILED})
_NOT_FOUND: Final = frozenset({KafkaError.UNKNOWN_TOPIC_OR_PART})


def find_conflicting_names(url: str, prefix: str) -> list[str]:
    """Return the topics whose names start with ``prefix`` but that the lab did not create."""
    _, admin = connect(url)
    names = sorted(name for name in fetch_metadata(admin).topics if name.startswith(prefix))

    base_names = [reserved_base_name(name) for name in names]
    bases = {base for base in base_names if base is not None and base in names}
    marked = {base for base, marker in _read_markers(admin, bases).items() if marker == _marker_value(base)}
    owned = marked | locally_reserved_names()
    return [name for name in names if not belongs_to(name, owned)]


def remove_leftover_names(url: str) -> list[str]:
    """Delete the topics and groups that killed runs on this machine left behind, and return the topics' names."""
    _, admin = connect(url)
    with abandoned_reservations(RESOURCE_KIND) as reservations:
        bases = {reservation.name for reservation in reservations}
        removed = delete_topics_and_groups(admin, bases, bases | set(map(clock_topic, bases)))
        for reservation in reservations:
            if reservation.name in removed:
                delete_journal(reservation.name)  # the local file that records that the lab reserved this name
    return removed


def connect(url: str) -> tuple[dict[str, Any], AdminClient]:
    """Return the client configuration for a URL and a new admin client."""
    parsed = parse_kafka_url(url, timeout=REQUEST_TIMEOUT)
    return dict(parsed.config), AdminClient({**parsed.config})


def marker_config(name: str) -> dict[str, str]:
    """Return the topic configuration that marks a topic as the lab's."""
    return {_MARKER_SETTING: _marker_value(name)}


def clock_topic(topic: str) -> str:
    """Return the name of the companion topic that is used to read the broker's clock."""
    return f"{topic}.clock"


def _marker_value(name: str) -> str:
    """Return Kafka's default of one day, in milliseconds, plus a checksum of the topic's name."""
    return str(86_400_000 + crc32(f"pillarbox lab {name}".encode()))


def _read_markers(admin: AdminClient, names: Collection[str]) -> dict[str, str]:
    resources = {ConfigResource(ResourceType.TOPIC, name): name for name in names}
    futures = admin.describe_configs(list(resources), request_timeout=REQUEST_TIMEOUT) if resources else {}
    configs = {resources[resource]: wait_for_result(future, _NOT_READABLE) for resource, future in futures.items()}
    return {name: str(config[_MARKER_SETTING].value) for name, config in configs.items() if config is not _NOT_READABLE}


def create_topics(admin: AdminClient, topics: Sequence[NewTopic]) -> None:
    """Create topics, and wait until each partition has a leader and all its replicas are in sync."""
    for future in admin.create_topics(list(topics), operation_timeout=REQUEST_TIMEOUT).values():
        wait_for_result(future)
    deadline = time.monotonic() + _READY_TIMEOUT
    while not all(_is_ready(admin, topic) for topic in topics):
        if time.monotonic() > deadline:
            raise BrokerUnavailableError(f"The topic {topics[0].topic} has no leaders after {_READY_TIMEOUT:g} s.")
        time.sleep(0.02)


def _is_ready(admin: AdminClient, topic: NewTopic) -> bool:
    partitions = fetch_metadata(admin, topic.topic).topics[topic.topic].partitions.values()
    ready = [
        partition
        for partition in partitions
        if partition.leader >= 0 and len(partition.isrs) == topic.replication_factor
    ]
    return len(ready) == topic.num_partitions


def new_topic(name: str, partitions: int, replicas: int, settings: Mapping[str, str]) -> NewTopic:
    """Define a topic that has the lab's marker and uses the broker's timestamps."""
    config = {_MARKER_SETTING: _marker_value(name), "message.timestamp.type": "LogAppendTime", **settings}
    return NewTopic(name, partitions, replicas, config=config)


def delete_topics_and_groups(admin: AdminClient, bases: Collection[str], known: Collection[str] = ()) -> list[str]:
    """Delete the topics and consumer groups that belong to ``bases``, and return the deleted topics.

    The base topics are deleted last, because their markers show that the lab owns the other topics. ``known`` lists
    topics to delete even if the broker's metadata does not include them yet.
    """
    if not bases:
        return []
    names = {name for name in fetch_metadata(admin).topics if belongs_to(name, bases)} | set(known)
    deleted = _delete_topics(admin, names.difference(bases)) + _delete_topics(admin, names.intersection(bases))
    _delete_groups(admin, bases)
    return deleted


def _delete_topics(admin: AdminClient, names: Collection[str]) -> list[str]:
    futures = admin.delete_topics(sorted(names), operation_timeout=REQUEST_TIMEOUT) if names else {}
    return [name for name, future in futures.items() if wait_for_result(future, _NOT_FOUND) is not _NOT_FOUND]


def _delete_groups(admin: AdminClient, bases: Collection[str]) -> None:
    """Delete the consumer groups. A group that still lists a killed member cannot be deleted, but expires later."""
    listed = wait_for_result(admin.list_consumer_groups(request_timeout=REQUEST_TIMEOUT))
    groups = [group.group_id for group in listed.valid if belongs_to(group.group_id, bases)]
    for group, future in (
        admin.delete_consumer_groups(groups, request_timeout=REQUEST_TIMEOUT) if groups else {}
    ).items():
        try:
            wait_for_result(future)
        except BrokerError as error:
            log.debug("Could not delete the group %s; the broker will expire it: %s", group, error)


def fetch_metadata(admin: AdminClient, topic: str | None = None) -> Any:
    """Return the metadata of the brokers and of one or all topics, or raise BrokerUnavailableError (PB-005)."""
    try:
        return (
            admin.list_topics(topic, timeout=REQUEST_TIMEOUT) if topic else admin.list_topics(timeout=REQUEST_TIMEOUT)
        )
    except KafkaException as error:
        raise _unavailable(error) from error


def wait_for_result(future: Future[Any], tolerated: Collection[int] = ()) -> Any:
    """Return the result of an admin request.

    If the request fails with one of the `tolerated` error codes, return the `tolerated` collection itself, so that the
    caller can detect this case with `is`.

    Raises:
        BrokerUnavailableError: The request failed with another error or timed out (PB-005).
    """
    try:
        return future.result(_RESULT_TIMEOUT)
    except (KafkaException, TimeoutError) as error:
        if isinstance(error, KafkaException) and error.args[0].code() in tolerated:
            return tolerated
        raise _unavailable(error) from error


def _unavailable(error: KafkaException | TimeoutError) -> BrokerError:
    reason = error.args[0].str() if isinstance(error, KafkaException) else "timed out"
    return BrokerUnavailableError(f"A Kafka admin request failed: {reason}.")
