"""Reads the members and the lag of Kafka consumer groups, without joining a group."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any, Final

from confluent_kafka import ConsumerGroupState, ConsumerGroupTopicPartitions, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AclOperation, OffsetSpec  # type: ignore[attr-defined]

from pillarbox.brokers.kafka.client import FetchSettings, parse_consumer_url
from pillarbox.brokers.kafka.offsets import is_pillarbox_commit
from pillarbox.brokers.kafka.reader import KafkaReader
from pillarbox.brokers.kafka.url import KafkaUrl
from pillarbox.brokers.subscriptions import (
    Destinations,
    KnownConsumers,
    Subscription,
    SubscriptionReport,
    seconds_until,
)
from pillarbox.errors import BrokerError, BrokerUnavailableError

MAX_GROUPS: Final = 300
"""Kafka needs a request for each group to tell which topics it reads. Pillarbox's own groups are examined first."""
_MAX_PARTITIONS_READ: Final = 32

_Position = tuple[str, int, int]  # a topic, a partition and an offset
_Unread = dict[_Position, int]  # the first unread position of each partition with lag, and the partition's end


def read_subscriptions(
    url: str,
    destinations: Destinations,
    consumers: KnownConsumers,
    *,
    timeout: float,
    config: Mapping[str, Any] | None = None,
) -> SubscriptionReport:
    """Implement the ``subscriptions`` component of `pillarbox.brokers.BrokerAdapter`."""
    parsed_url = parse_consumer_url(url, config or {}, timeout=timeout)
    with closing(_GroupReader(parsed_url, timeout)) as reader:
        return reader.read({destination.name for destination in destinations}, set(consumers))


def _list_hosts(members: Sequence[Any], sources: set[str]) -> list[str]:
    """Return the address of each member, except those that read only unrelated topics under the same group name."""
    hosts = []
    for member in members:
        assigned = member.assignment.topic_partitions
        if not assigned or any(partition.topic in sources for partition in assigned):
            hosts.append(member.host.lstrip("/"))
    return sorted(hosts)


class _GroupReader(KafkaReader):
    def __init__(self, url: KafkaUrl, timeout: float) -> None:
        fetching = FetchSettings(prefetch=1_000, prefetch_bytes=1 << 20)
        super().__init__(url, "pillarbox.browser", fetching, timeout)
        self._deadline = time.monotonic() + timeout
        self._problem = ""
        self._ages: dict[_Position, float | None] = {}  # of the first record from a position on, if it has a timestamp
        self._ends: dict[_Position, int] = {}  # the offset at which reading from a position ended without a record

    def read(self, destinations: set[str], known: set[tuple[str, str]]) -> SubscriptionReport:
        self._clients.connect(self._timeout / 2)
        try:
            topics = self._clients.admin().list_topics(timeout=self._remaining).topics
            wanted = (destinations | {source for _, source in known}) & topics.keys()
            partitions = {topic: list(topics[topic].partitions) for topic in sorted(wanted)}

            groups = self._list_groups()
            own = sorted({group for group, topic in known if topic in wanted})
            names = [*own, *sorted(groups.difference(own))] if wanted else []
            if len(names) > MAX_GROUPS:
                self._problem = f"only {MAX_GROUPS} of {len(names):,} consumer groups were examined"

            subscribed = list(self._read_groups(names[:MAX_GROUPS], partitions, known))
        except KafkaException as error:
            reason = self._clients.reason(error)
            raise BrokerUnavailableError(f"Kafka at {self._clients.url.redacted}: {reason}.") from error

        searched = [] if self._problem else sorted(destinations & wanted)
        self._read_first_records([unread for _, unread in subscribed])

        subscriptions = []
        for subscription, unread in subscribed:
            matching = list({subscription.source} & destinations)
            subscriptions.append(self._add_lag(subscription._replace(destinations=matching), unread))
        return SubscriptionReport(subscriptions, searched, self._problem)

    def _add_lag(self, subscription: Subscription, unread: _Unread) -> Subscription:
        """Return the subscription with the number of its waiting records and the age of the oldest."""
        waiting = 0
        ages = []
        for position, end in unread.items():
            _topic, _number, offset = position
            # Skip transaction markers and aborted records. They have offsets, but a consumer never commits them.
            waiting += max(0, end - self._ends.get(position, offset))

            age = self._ages.get(position)
            if age is not None:
                ages.append(age)

        default_age = None if waiting else 0.0
        return subscription._replace(waiting=waiting, oldest_age=max(ages, default=default_age))

    @property
    def _remaining(self) -> float:
        return seconds_until(self._deadline)

    def _list_groups(self) -> set[str]:
        admin = self._clients.admin()
        listing = admin.list_consumer_groups(request_timeout=self._remaining)
        cluster = admin.describe_cluster(request_timeout=self._remaining, include_authorized_operations=True)
        # Without this privilege, Kafka silently omits the groups that the user may not describe.
        if cluster.exception() or AclOperation.DESCRIBE not in (cluster.result().authorized_operations or ()):
            self._problem = "listing all consumer groups needs the DESCRIBE privilege on the cluster"

        for error in listing.result().errors:
            self._problem = f"a broker did not list its consumer groups: {error}"

        return {
            group.group_id for group in listing.result().valid if not group.group_id.startswith("console-consumer-")
        }

    def _read_groups(
        self, groups: list[str], partitions: Mapping[str, list[int]], known: set[tuple[str, str]]
    ) -> Iterator[tuple[Subscription, _Unread]]:
        """Yield each subscription with its unread offsets. The partitions that have the most lag come first."""
        if not groups:
            return

        admin = self._clients.admin()
        commits = dict[str, Any]()
        descriptions = admin.describe_consumer_groups(groups, request_timeout=self._remaining)
        for group in groups:
            request = [ConsumerGroupTopicPartitions(group)]
            commits |= admin.list_consumer_group_offsets(request, request_timeout=self._remaining)

        errors = {group: commits[group].exception() or descriptions[group].exception() for group in groups}
        # The end offsets are read after the committed offsets, so that the lag is never negative.
        starts = self._list_offsets(partitions, OffsetSpec.earliest())  # type: ignore[no-untyped-call]
        ends = self._list_offsets(partitions, OffsetSpec.latest())  # type: ignore[no-untyped-call]

        for group in groups:
            if error := errors[group]:
                self._problem = f"the consumer group {group!r} cannot be read: {error.args[0].str()}"
                continue

            description = descriptions[group].result()
            members = description.members
            assigned = {item.topic for member in members for item in member.assignment.topic_partitions}
            offsets = commits[group].result().topic_partitions
            committed = {(item.topic, item.partition): item.offset for item in offsets if item.offset >= 0}

            known_topics = {topic for name, topic in known if name == group}
            topics = set(assigned or known_topics)
            # A group keeps its offsets for days after it has unsubscribed from a topic. Its assignment shows that.
            if not assigned or description.state != ConsumerGroupState.STABLE:
                topics |= {topic for topic, _ in committed}

            is_pillarbox = any(map(is_pillarbox_commit, offsets))  # This also works if it uses another database.
            for topic in sorted(topics & partitions.keys()):
                unread = {}
                for number in partitions[topic]:
                    start = starts[topic, number]
                    end = ends[topic, number]
                    # Without a committed offset, Pillarbox starts at the beginning. Other clients may start at the end.
                    default = start if is_pillarbox or topic in known_topics else end
                    position = max(start, committed.get((topic, number), default))
                    if position < end:
                        unread[number] = range(position, end)

                longest = sorted(unread, key=lambda number: -len(unread[number]))
                firsts = {(topic, number, unread[number].start): unread[number].stop for number in longest}
                hosts = _list_hosts(members, {topic, *known_topics})
                yield Subscription(group, topic, len(hosts), 0, hosts=hosts), firsts

    def _list_offsets(self, partitions: Mapping[str, list[int]], spec: Any) -> dict[tuple[str, int], int]:
        request = {TopicPartition(topic, number): spec for topic, numbers in partitions.items() for number in numbers}
        futures = self._clients.admin().list_offsets(request, request_timeout=self._remaining)
        return {(key.topic, key.partition): future.result().offset for key, future in futures.items()}

    def _choose_positions(self, subscriptions: Sequence[_Unread]) -> set[_Position]:
        """Return the next positions to read, for each subscription in which no waiting record was found yet."""
        positions: set[_Position] = set()
        for unread in subscriptions:
            if self._ages.keys().isdisjoint(unread):
                untried = [position for position in unread if position not in self._ends]
                positions.update(untried[:_MAX_PARTITIONS_READ])
        return positions

    def _read_first_records(self, subscriptions: Sequence[_Unread]) -> None:
        """Fill `_ages` and `_ends`."""
        positions = self._choose_positions(subscriptions)
        try:
            while positions:
                # Starting to fetch takes most of the time, so fetch from all partitions at once.
                batch = {(topic, number): (topic, number, offset) for topic, number, offset in positions}
                positions = positions - set(batch.values())
                self._read_positions(batch)
                if not positions:
                    positions = self._choose_positions(subscriptions)
        except BrokerError as failure:
            self._problem = f"the age of the waiting messages cannot be read: {failure.message}"

    def _read_positions(self, batch: dict[tuple[str, int], _Position]) -> None:
        """Read the first record from one position in each partition. This empties ``batch``."""
        with self._connected() as consumer:
            consumer.assign([TopicPartition(*position) for position in batch.values()])
            while batch:
                message = consumer.poll(min(0.1, self._remaining))
                if message is None:
                    continue

                error = message.error()
                if error and error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED:
                    continue  # the partitions are assigned manually, so the group does not matter
                if error and error.code() != KafkaError._PARTITION_EOF:
                    raise KafkaException(error)

                position = batch.pop((message.topic() or "", message.partition() or 0), None)
                if position is None:
                    continue

                consumer.incremental_unassign([TopicPartition(*position)])
                if error:
                    self._ends[position] = message.offset() or 0
                else:
                    _, timestamp_ms = message.timestamp()
                    seconds = timestamp_ms / 1_000
                    self._ages[position] = max(0.0, time.time() - seconds) if seconds > 0 else None
