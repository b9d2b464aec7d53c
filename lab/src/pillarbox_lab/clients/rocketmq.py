"""RocketMQ's half messages with its official client (gRPC), and a reader of what was committed."""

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
from pillarbox.errors import LabError
from pillarbox.events.destination import Destination
from pillarbox_lab.alarms import SECONDS
from pillarbox_lab.sandboxes.rocketmq_admin import parse_endpoints, read_messages

_ANSWERS: Final = {
    True: TransactionResolution.COMMIT,
    False: TransactionResolution.ROLLBACK,
    None: TransactionResolution.TRANSACTION_RESOLUTION_UNSPECIFIED,
}


class RocketMQSender:
    """One producer; each thread has one half message at a time.

    ``check_back`` gets an event's id and its age in seconds. True commits, False rolls back, None is "ask again".
    """

    def __init__(self, url: str, topic: str) -> None:
        self.check_back: Callable[[str, float], bool | None] = lambda event_id, age: None
        self._topic = topic
        self._transaction: ContextVar[Any] = ContextVar("transaction")
        host, port = parse_endpoints(url).proxy
        configuration = ClientConfiguration(f"{host}:{port}", Credentials(), request_timeout=SECONDS)
        self._producer = Producer(configuration, (topic,), checker=self)
        self._producer.startup()

    def send(self, event_id: str, key: str, body: bytes, headers: Mapping[str, str]) -> None:
        """Send a half message: when this returns it is stored, and no consumer sees it."""
        message = Message()
        message.topic, message.keys, message.body = self._topic, key, body
        for name, value in {**headers, "id": event_id}.items():
            message.add_property(name, value)
        self._transaction.set(self._producer.begin_transaction())
        self._producer.send(message, self._transaction.get())

    def commit(self) -> None:
        """Let consumers see it."""
        self._transaction.get().commit()

    def abort(self) -> None:
        """Roll it back."""
        self._transaction.get().rollback()

    def check(self, message: Any) -> Any:
        """Called by the client, in a thread of its own, for an undecided message of any producer of the topic."""
        return _ANSWERS[self.check_back(message.properties["id"], time.time() - message.born_timestamp / 1000)]

    def close(self) -> None:
        """Tell the broker not to ask this one any more."""
        self._producer.shutdown()


@dataclass(slots=True)
class TopicReader:
    """Broker and source for the consumers that read a cell's topic once, at its end. No fault hits them, so their
    position is kept in memory."""

    url: str
    topic: str = ""
    _next: int = 0

    def source(self, consumer: str, sources: Sequence[str]) -> TopicReader:
        return TopicReader(self.url, sources[0])

    def open(self) -> None:
        self._next = 0

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        found = list(islice(read_messages(parse_endpoints(self.url).broker, self.topic, self._next), limit))
        self._next += len(found)
        if not found:
            time.sleep(timeout)
        return [
            IncomingMessage(self.topic, one.properties, one.body, None, one.offset, redelivered=False) for one in found
        ]

    def owns(self, incoming: IncomingMessage) -> bool:
        return True

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        """There is no group to tell."""

    def dead_letter(self, incoming: IncomingMessage, reason: str, attempts: int) -> None:
        raise LabError(f"The lab's consumer has failed on {incoming}: {reason}")

    def retry_later(self, incoming: IncomingMessage, seconds: float, reason: str, attempts: int) -> None:
        self.dead_letter(incoming, reason, attempts)

    def close(self) -> None:
        """No connection is kept."""


def open_sender(url: str, destination: Destination, transactional_id: str | None) -> RocketMQSender:
    """Connect, and wait for the topic's route."""
    return RocketMQSender(url, destination.name)


def settings(*, transactional: bool) -> Mapping[str, Any]:
    """What the producer is asked for."""
    return {
        "client": f"rocketmq-python-client {version('rocketmq-python-client')}",
        "retries": "by the client, three attempts",
        "transactions": transactional,
    }
