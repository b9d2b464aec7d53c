"""The sandbox on RabbitMQ: an exchange, a quorum queue per consumer, and a stream of everything, to be read again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import uuid4

import pika
from pika.adapters.blocking_connection import BlockingChannel

from pillarbox.brokers.dead_letters import dead_letter_name
from pillarbox.brokers.rabbitmq.private_pika import underlying_connection
from pillarbox.brokers.rabbitmq.url import RabbitUrl, parse_rabbitmq_url
from pillarbox.brokers.retries import retry_name
from pillarbox.brokers.url import URL_PATTERN
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Destination, Exchange
from pillarbox.testing.proxy import Address
from pillarbox_lab.model import EventId, NotVisible, Record
from pillarbox_lab.sandboxes.claims import MARK, Claim
from pillarbox_lab.sandboxes.rabbitmq_names import ARGUMENT, Management, NoManagement, open_channel, remove

ROUTING_KEY: Final = "lab.alarm"
_UNUSED_MS: Final = 86_400_000  # a killed run's queues are deleted by the broker after a day without use
_QUEUE: Final = {"x-queue-type": "quorum", "x-expires": _UNUSED_MS, ARGUMENT: MARK}
_STREAM: Final = {"x-queue-type": "stream", ARGUMENT: MARK}

_OFFSET: Final = "x-stream-offset"
_LOOK: Final = "pillarbox_lab.look"
_SECONDS: Final = 10.0  # without a further message, before a stream's end
_AHEAD: Final = 1_000


@dataclass(slots=True)
class RabbitSandbox:
    """A :class:`~.broker.BrokerSandbox` on a virtual host."""

    url: str
    exchange: str
    _parsed: RabbitUrl
    _api: Management
    name: str = "rabbitmq"
    _queues: dict[str, None] = field(default_factory=dict)
    _beside: set[str] = field(default_factory=set)
    """What a consumer of the product makes beside its queue: they are known by name where none can be listed."""

    @property
    def address(self) -> Address | None:
        """The first node of the URL; None with TLS, whose certificate a proxy does not have."""
        node = self._parsed.nodes[0]
        return None if node.ssl_options else Address(node.host, node.port)

    @property
    def audit(self) -> str:
        """The stream that gets everything, and from which reading takes nothing."""
        return f"{self.exchange}.audit"

    @property
    def destination(self) -> Destination:
        """The exchange of this cell."""
        return Exchange(self.exchange, ROUTING_KEY)

    def source(self, consumer: str) -> str:
        """A quorum queue of this consumer's own, which gets all that is sent from now on."""
        queue = consumer if consumer.startswith(f"{self.exchange}.") else f"{self.exchange}.{consumer}"
        self._beside |= {dead_letter_name(queue, consumer), retry_name(queue, consumer)}
        if queue not in self._queues:
            with open_channel(self._parsed) as channel:
                self._make(channel, queue, _QUEUE)
        return queue

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        """A killed consumer's messages go back at once, when its connection ends.

        What the product's consumer makes beside its queue is marked, and ends by itself, like the queue.
        """
        return {"dead_queue_arguments": dict(_QUEUE), "retry_queue_arguments": dict(_QUEUE)}

    def through(self, port: int) -> str | NotVisible:
        """The URL through a proxy on 127.0.0.1; not with TLS, where the certificate would not fit."""
        if self.address is None:
            return NotVisible("the connection is encrypted, and a proxy at another address has no certificate for it")
        parts = URL_PATTERN.fullmatch(self.url)
        assert parts is not None  # it was understood before
        netloc, path, query = parts.group("netloc", "path", "query")
        login, at, _ = (netloc or "").rpartition("@")
        return f"amqp://{login}{at}127.0.0.1:{port}{path}" + (f"?{query}" if query else "")

    def records(self) -> tuple[Record, ...]:
        """Everything in the audit stream, in its order, by offset."""
        with open_channel(self._parsed) as channel:
            return tuple(_record(self.audit, offset, one) for offset, one in read_stream(channel, self.audit))

    def state(self) -> Mapping[str, Any]:
        """By queue: its type, what is ready, members and leader. And how many records the audit stream has."""
        with open_channel(self._parsed) as channel:
            counts = {queue: _counts(channel, queue) for queue in self._queues if queue != self.audit}
        return {
            "exchange": self.exchange,
            "queues": {queue: {**counts[queue], **self._members(queue)} for queue in counts},
            "audit": {"type": "stream", **self._members(self.audit)},
            "records": len(self.records()),
        }

    def committed(self, consumer: str) -> Mapping[str, Any]:
        """The consumer's queue: messages that are ready, and those that were handed out and are not acknowledged."""
        queue = self.source(consumer)
        with open_channel(self._parsed) as channel:
            counts = _counts(channel, queue)
        return {"queue": queue, **counts, "unacknowledged": self._unacknowledged(queue, counts)}

    def settings(self) -> Mapping[str, Any]:
        """What the server says of itself when it greets, and how the lab's queues are made."""
        with open_channel(self._parsed) as channel:
            said = _properties_of(channel)
        return {
            "broker": self.name,
            "server_version": said.get("version", NotVisible("the server did not say")),
            "product": said.get("product", NotVisible("the server did not say")),
            "platform": said.get("platform", NotVisible("the server did not say")),
            "queue_type": "quorum",
            "durable": True,
        }

    def clock_offset(self) -> float | NotVisible:
        """AMQP has no question for it."""
        return NotVisible("RabbitMQ does not tell its clients the time")

    def _make(self, channel: BlockingChannel, queue: str, arguments: Mapping[str, Any]) -> None:
        channel.queue_declare(queue, durable=True, arguments=dict(arguments))
        channel.queue_bind(queue, self.exchange, "#")
        self._queues[queue] = None

    def _members(self, queue: str) -> Mapping[str, Any]:
        try:
            told = self._api.queue(queue)
        except NoManagement as error:
            return dict.fromkeys(("leader", "members", "online"), NotVisible(str(error)))
        why = NotVisible("the management API does not say")
        return {name: told.get(name, why) for name in ("leader", "members", "online")}

    def _unacknowledged(self, queue: str, counts: Mapping[str, Any]) -> int | NotVisible:
        if counts["consumers"] == 0:
            return 0  # what a consumer has not acknowledged goes back when it leaves
        try:
            told = self._api.queue(queue).get("messages_unacknowledged", "none")
        except NoManagement as error:
            return NotVisible(str(error))
        return NotVisible(f"the queue has a consumer, and the management API counts every 5 s; its last count: {told}")


@contextmanager
def sandbox(url: str, claimed: Claim) -> Iterator[RabbitSandbox]:
    """An exchange and its audit queue; removed at the end with all queues that belong to it, also after an error."""
    parsed = parse_rabbitmq_url(url, connect_timeout=5.0)
    sandbox = RabbitSandbox(url, claimed.name, parsed, Management(parsed))
    made = False
    try:
        with open_channel(parsed) as channel:
            made = True
            channel.exchange_declare(claimed.name, "topic", durable=True, arguments={ARGUMENT: MARK})
            sandbox._make(channel, sandbox.audit, _STREAM)
        yield sandbox
    finally:
        with claimed.removing():
            if made:
                remove(parsed, sandbox._api, {claimed.name}, sandbox._queues.keys() | sandbox._beside)


def _counts(channel: BlockingChannel, queue: str) -> dict[str, Any]:
    answer = channel.queue_declare(queue, passive=True).method
    return {"type": "quorum", "ready": int(answer.message_count), "consumers": int(answer.consumer_count)}


def _record(queue: str, offset: int, properties: pika.BasicProperties) -> Record:
    given = (properties.headers or {}).items()
    headers = {str(name): str(value) for name, value in given if name != _OFFSET}
    place = f"{queue}@{offset}"
    stamp = (properties.headers or {}).get("timestamp_in_ms")  # where the broker is set up to put it in
    event_id = properties.message_id or headers.get("id") or place
    return Record(EventId(event_id), place, headers, None if stamp is None else int(stamp) / 1000)


def _properties_of(channel: BlockingChannel) -> dict[str, str]:
    """pika gives the server's greeting to the connection's implementation alone."""
    said: Mapping[Any, Any] = getattr(underlying_connection(channel.connection), "server_properties", None) or {}
    return {_text(name): _text(value) for name, value in said.items() if isinstance(value, (str, bytes))}


def _text(value: Any) -> str:
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)


def read_stream(channel: BlockingChannel, stream: str) -> Iterator[tuple[int, pika.BasicProperties]]:
    """The offset and properties of each message that is in the stream by now, in its order. Nothing is taken out.

    Not from a quorum queue: what is given back there comes in another order next time, and counts as a failed
    delivery; after 20 of those RabbitMQ 4 drops a message. Where a stream ends, AMQP does not tell, so this sends a
    mark and reads up to it; marks of earlier looks are passed over.

    The channel is used up. Raises BrokerUnavailableError (PB-005) when messages stop coming.
    """
    look = str(uuid4())
    channel.confirm_delivery()
    channel.basic_publish("", stream, b"", pika.BasicProperties(type=_LOOK, message_id=look), mandatory=True)
    channel.basic_qos(prefetch_count=_AHEAD)
    arguments = {"x-stream-offset": "first"}
    unread = 0
    for method, properties, _ in channel.consume(stream, arguments=arguments, inactivity_timeout=_SECONDS):
        if method is None or properties is None:
            raise BrokerUnavailableError(f"RabbitMQ stopped handing out {stream} before its end, for {_SECONDS:g} s.")
        if properties.type == _LOOK:
            if properties.message_id == look:
                return
        else:
            yield int((properties.headers or {})[_OFFSET]), properties
        unread += 1
        if unread >= _AHEAD // 2:  # credit for more; nothing is removed by it
            channel.basic_ack(method.delivery_tag, multiple=True)
            unread = 0
