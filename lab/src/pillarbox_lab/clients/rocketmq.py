"""A sender of RocketMQ half messages that uses the official gRPC client, and a reader of committed messages.

A *half message* is hidden from consumers until its producer commits it. If the producer neither commits nor rolls back,
the broker asks a producer what to do. That request is a *check-back*.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from importlib.metadata import version
from itertools import islice
from typing import Any, Final

from rocketmq import ClientConfiguration, Credentials, Message, Producer, TransactionResolution

from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.events.destination import Destination
from pillarbox_lab.alarms import CLIENT_TIMEOUT
from pillarbox_lab.sandboxes.rocketmq_admin import parse_endpoints, read_messages

_RESOLUTIONS: Final = {
    True: TransactionResolution.COMMIT,
    False: TransactionResolution.ROLLBACK,
    None: TransactionResolution.TRANSACTION_RESOLUTION_UNSPECIFIED,
}


class RocketMQSender:
    """Wraps one producer. Each thread can have one open half message at a time.

    Set ``check_back`` to a function that answers check-backs. The function receives the event ID and the message's age
    in seconds. It returns True to commit the message, False to roll it back, or None to be asked again later.
    """

    def __init__(self, url: str, topic: str) -> None:
        self.check_back: Callable[[str, float], bool | None] = lambda event_id, age: None
        self._topic = topic
        self._transaction: ContextVar[Any] = ContextVar("transaction")
        host, port = parse_endpoints(url).proxy
        configuration = ClientConfiguration(f"{host}:{port}", Credentials(), request_timeout=CLIENT_TIMEOUT)
        self._producer = Producer(configuration, (topic,), checker=self)
        self._producer.startup()

    def send(self, event_id: str, key: str, body: bytes, headers: Mapping[str, str]) -> None:
        """Send a half message. The broker stores it but hides it from consumers until it is committed."""
        message = Message()
        message.topic = self._topic
        message.keys = key
        message.body = body
        for name, value in {**headers, "id": event_id}.items():
            message.add_property(name, value)
        self._transaction.set(self._producer.begin_transaction())
        self._producer.send(message, self._transaction.get())

    def commit(self) -> None:
        """Commit the half message, which makes it visible to consumers."""
        self._transaction.get().commit()

    def abort(self) -> None:
        self._transaction.get().rollback()

    def check(self, message: Any) -> Any:
        """Answer a check-back, even for another producer's message. The client calls this in a background thread."""
        return _RESOLUTIONS[self.check_back(message.properties["id"], time.time() - message.born_timestamp / 1000)]

    def close(self) -> None:
        """Shut down the producer, so that the broker stops sending it check-backs."""
        self._producer.shutdown()


@dataclass(slots=True)
class TopicReader:
    """Lets a `Consumer` read a topic once, at the end of a test. It implements `Source`.

    The lab injects no faults into a consumer that uses this reader, so the offset does not have to survive a crash and
    is kept in memory.
    """

    url: str
    topic: str
    outage_reason: str = ""
    _next_offset: int = 0

    def open(self) -> None:
        self._next_offset = 0

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        messages = list(islice(read_messages(parse_endpoints(self.url).broker, self.topic, self._next_offset), limit))
        self._next_offset += len(messages)
        if not messages:
            time.sleep(timeout)
        return [
            IncomingMessage(self.topic, message.properties, message.body, None, message.offset, redelivered=False)
            for message in messages
        ]

    def owns(self, incoming: IncomingMessage) -> bool:
        return True

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        """Do nothing, because there is no consumer group."""

    def close(self) -> None:
        """Do nothing, because the reader keeps no connection open."""


def open_sender(url: str, destination: Destination, transactional_id: str | None) -> RocketMQSender:
    """Connect, and wait until the client knows which brokers serve the topic."""
    return RocketMQSender(url, destination.name)


def settings(*, transactional: bool) -> Mapping[str, Any]:
    """Return the producer's settings, for the report."""
    return {
        "client": f"rocketmq-python-client {version('rocketmq-python-client')}",
        "retries": "by the client, three attempts",
        "transactions": transactional,
    }
