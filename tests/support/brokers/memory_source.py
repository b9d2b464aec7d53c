"""A fake broker for testing consumers. It supports redelivery and simulated outages."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.brokers.registry import BrokerAdapter
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.errors import BrokerUnavailableError, SourceMissingError
from pillarbox.events.message import Message, to_headers
from pillarbox.support.process.health import HealthCause


class MemoryRecord(NamedTuple):
    """One stored message."""

    key: str | None
    headers: dict[str, str]
    body: bytes


class MemoryBroker:
    """An in-memory broker. Pass its ``resolved`` as ``Consumer(broker=...)``.

    Each new consumer name starts at the beginning of a topic. Consumers with the same name share the topic's messages.

    Attributes:
        unavailable: Set it to True to simulate an outage.

    Example:
        >>> broker = MemoryBroker()
        >>> broker.publish("orders", b"{}", {"id": "1", "eventType": "order.created"})
        >>> broker.unacknowledged("orders", consumer="billing")
        1
    """

    def __init__(self) -> None:
        adapter = BrokerAdapter(source=lambda url, consumer, sources, **_: self.source(consumer, sources))
        self.resolved = ResolvedBroker("memory", adapter, url="memory://")
        self.unavailable = False
        self.changed = threading.Condition(threading.RLock())
        self.topics: dict[str, list[MemoryRecord]] = {}
        self._groups: dict[tuple[str, str], _Group] = {}

    def declare(self, name: str) -> None:
        """Create a topic, unless it exists. Publishing also creates topics.

        Args:
            name: The topic name.
        """
        with self.changed:
            self.topics.setdefault(name, [])

    def publish(self, name: str, body: bytes, headers: Mapping[str, str], key: str | None = None) -> None:
        """Append a raw message to a topic.

        Args:
            name: The topic name.
            body: The encoded payload.
            headers: The message headers.
            key: The ordering key. Defaults to no key.
        """
        with self.changed:
            self.declare(name)
            self.topics[name].append(MemoryRecord(key, dict(headers), body))
            self.changed.notify_all()

    def send(self, message: Message) -> None:
        """Append a message in the form in which a relay would publish it.

        Args:
            message: The message. Its destination is the topic name.
        """
        self.publish(message.destination, message.payload, dict(to_headers(message)), message.key)

    def records(self, name: str) -> list[MemoryRecord]:
        """List the records of a topic.

        Args:
            name: The topic name.

        Returns:
            The records in order, or an empty list if the topic does not exist.
        """
        with self.changed:
            return list(self.topics.get(name, ()))

    def unacknowledged(self, name: str, consumer: str) -> int:
        """Count the messages that a consumer has not acknowledged.

        Args:
            name: The topic name.
            consumer: The consumer's name.

        Returns:
            The number of messages.
        """
        with self.changed:
            return len(self.records(name)) - len(self.group(consumer, name).acknowledged)

    def group(self, consumer: str, name: str) -> _Group:
        return self._groups.setdefault((consumer, name), _Group())

    def source(self, consumer: str, sources: Sequence[str]) -> MemorySource:
        """Create the object through which a consumer receives messages. The caller must open it.

        Args:
            consumer: The consumer's name.
            sources: The topics to read.

        Returns:
            The new source.
        """
        return MemorySource(self, consumer, sources)


@dataclass(slots=True)
class _Group:
    """A consumer's progress in one topic. Messages are identified by their index."""

    has_started: bool = False
    in_flight: dict[int, MemorySource] = field(default_factory=dict)
    ever_delivered: set[int] = field(default_factory=set)
    acknowledged: set[int] = field(default_factory=set)


class MemorySource:
    """Implements `pillarbox.brokers.Source` for a `MemoryBroker`. A message's position is (topic, index)."""

    def __init__(self, broker: MemoryBroker, consumer: str, sources: Sequence[str]) -> None:
        self._broker = broker
        self._consumer = consumer
        self._sources = tuple(sources)
        self._at_latest = set[str]()

    @property
    def outage_cause(self) -> HealthCause | None:
        return "broker-unavailable" if self._broker.unavailable else None

    @property
    def outage_reason(self) -> str:
        return "The in-memory broker is unavailable." if self._broker.unavailable else ""

    def start_at_latest(self, sources: Collection[str]) -> None:
        self._at_latest = set(sources)

    def open(self) -> None:
        self._check_available()
        for name in self._sources:
            if name not in self._broker.topics:
                raise SourceMissingError(f"The topic {name!r} does not exist.")

            with self._broker.changed:
                group = self._broker.group(self._consumer, name)
                if name in self._at_latest and not group.has_started:
                    group.acknowledged.update(range(len(self._broker.records(name))))
                group.has_started = True

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        """Return the next messages, except those that another source with the same consumer name is processing."""
        until = time.monotonic() + timeout
        with self._broker.changed:
            while True:
                messages = [] if self._broker.unavailable else self._take_messages(limit)
                remaining = until - time.monotonic()
                if messages or remaining <= 0:
                    return messages
                self._broker.changed.wait(remaining)

    def owns(self, incoming: IncomingMessage) -> bool:
        """Return True until the message is acknowledged or the source is closed."""
        topic, index = incoming.position
        with self._broker.changed:
            return self._broker.group(self._consumer, topic).in_flight.get(index) is self

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        self._check_available()
        with self._broker.changed:
            for incoming in filter(self.owns, done):
                topic, index = incoming.position
                group = self._broker.group(self._consumer, topic)
                del group.in_flight[index]
                group.acknowledged.add(index)

    def close(self) -> None:
        """Make the unacknowledged messages available for redelivery."""
        with self._broker.changed:
            for name in self._sources:
                group = self._broker.group(self._consumer, name)
                own_indexes = [index for index, source in group.in_flight.items() if source is self]
                for index in own_indexes:
                    del group.in_flight[index]

            self._broker.changed.notify_all()

    def _take_messages(self, limit: int) -> list[IncomingMessage]:
        messages: list[IncomingMessage] = []
        for name in self._sources:
            group = self._broker.group(self._consumer, name)
            for index, (key, headers, body) in enumerate(self._broker.records(name)):
                if len(messages) >= limit:
                    return messages
                if index in group.in_flight or index in group.acknowledged:
                    continue

                incoming = IncomingMessage(
                    source=name,
                    headers=headers,
                    body=body,
                    key=key,
                    position=(name, index),
                    redelivered=index in group.ever_delivered,
                    origin=str(index),
                    broker_message_id=str(index),
                )
                group.in_flight[index] = self
                group.ever_delivered.add(index)
                messages.append(incoming)

        return messages

    def _check_available(self) -> None:
        if self._broker.unavailable:
            raise BrokerUnavailableError(self.outage_reason)
