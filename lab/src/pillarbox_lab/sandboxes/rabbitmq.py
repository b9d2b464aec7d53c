"""A temporary RabbitMQ setup for one test: an exchange, a quorum queue per consumer, and a stream of all messages.

The exchange, the queues and the stream are declared with an argument, the *marker*, that identifies them as the lab's.
If the sandbox cannot read a value, it returns a `NotVisible` placeholder instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import uuid4

import pika
from pika.adapters.blocking_connection import BlockingChannel

from pillarbox.brokers.queues import QUEUE_PREFIX
from pillarbox.brokers.rabbitmq.url import RabbitUrl, parse_rabbitmq_url
from pillarbox.brokers.url import URL_PATTERN
from pillarbox.errors import BrokerUnavailableError
from pillarbox.events.destination import Destination, Exchange
from pillarbox_lab.model import EventId, NotVisible, Record
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes.rabbitmq_admin import (
    MARKER_ARGUMENT,
    ManagementClient,
    ManagementUnavailableError,
    delete_exchanges_and_queues,
    open_channel,
    read_server_properties,
)
from pillarbox_lab.sandboxes.reservations import OWNERSHIP_MARKER, Reservation

ROUTING_KEY: Final = "lab.alarm"
_QUEUE_EXPIRY_MS: Final = 86_400_000  # the broker deletes a killed run's queues after a day without use
_QUEUE_ARGUMENTS: Final = {
    "x-queue-type": "quorum",
    "x-single-active-consumer": True,
    "x-expires": _QUEUE_EXPIRY_MS,
    MARKER_ARGUMENT: OWNERSHIP_MARKER,
}
_STREAM_ARGUMENTS: Final = {"x-queue-type": "stream", MARKER_ARGUMENT: OWNERSHIP_MARKER}

_OFFSET_HEADER: Final = "x-stream-offset"
_SENTINEL_TYPE: Final = "pillarbox_lab.sentinel"
_INACTIVITY_TIMEOUT: Final = 10.0  # seconds to wait for the next message of a stream
_PREFETCH: Final = 1_000


@dataclass(slots=True)
class RabbitSandbox:
    """A `BrokerSandbox` on a RabbitMQ virtual host."""

    url: str
    exchange: str
    _parsed: RabbitUrl
    _api: ManagementClient
    name: str = "rabbitmq"
    _queues: dict[str, None] = field(default_factory=dict)  # used as an ordered set

    @property
    def address(self) -> Address | None:
        """The first node in the URL, or None with TLS, because a proxy does not have the node's certificate."""
        node = self._parsed.nodes[0]
        return None if node.ssl_options else Address(node.host, node.port)

    @property
    def audit_stream(self) -> str:
        """The name of the stream that receives a copy of every message."""
        return f"{self.exchange}.audit"

    @property
    def destination(self) -> Destination:
        return Exchange(self.exchange, ROUTING_KEY)

    def source(self, consumer: str) -> str:
        """Return the consumer's queue as a source. The sandbox declares it, so that it has the marker and expires."""
        return QUEUE_PREFIX + self._ensure_queue(consumer)

    def _ensure_queue(self, consumer: str) -> str:
        """Declare the consumer's quorum queue if needed, and return its name. A new queue gets only later messages."""
        queue = consumer if consumer.startswith(f"{self.exchange}.") else f"{self.exchange}.{consumer}"
        if queue not in self._queues:
            with open_channel(self._parsed) as channel:
                self._declare_queue(channel, queue, _QUEUE_ARGUMENTS)
        return queue

    def source_options(self, member: str = "") -> Mapping[str, Any]:
        """Return no options. RabbitMQ requeues a killed consumer's messages as soon as the connection closes."""
        return {}

    def url_through_proxy(self, port: int) -> str | NotVisible:
        """Return the URL through a proxy on this local port. With TLS, return the reason why that is impossible."""
        if self.address is None:
            return NotVisible("the connection uses TLS, and the proxy has no matching certificate")
        parts = URL_PATTERN.fullmatch(self.url)
        assert parts is not None  # the URL has already been parsed once
        netloc, path, query = parts.group("netloc", "path", "query")
        login, at, _ = (netloc or "").rpartition("@")
        return f"amqp://{login}{at}127.0.0.1:{port}{path}" + (f"?{query}" if query else "")

    def records(self) -> tuple[Record, ...]:
        """Return all messages in the audit stream, by offset."""
        with open_channel(self._parsed) as channel:
            return tuple(
                _to_record(self.audit_stream, offset, properties)
                for offset, properties in read_stream(channel, self.audit_stream)
            )

    def state(self) -> Mapping[str, Any]:
        """Return each queue's type, waiting messages, replicas and leader, and the length of the audit stream."""
        with open_channel(self._parsed) as channel:
            counts = {queue: _queue_counts(channel, queue) for queue in self._queues if queue != self.audit_stream}
        return {
            "exchange": self.exchange,
            "queues": {queue: {**counts[queue], **self._replica_state(queue)} for queue in counts},
            "audit": {"type": "stream", **self._replica_state(self.audit_stream)},
            "records": len(self.records()),
        }

    def consumer_position(self, consumer: str) -> Mapping[str, Any]:
        """Return the numbers of ready and unacknowledged messages in the consumer's queue."""
        queue = self._ensure_queue(consumer)
        with open_channel(self._parsed) as channel:
            counts = _queue_counts(channel, queue)
        return {"queue": queue, **counts, "unacknowledged": self._unacknowledged(queue, counts)}

    def settings(self) -> Mapping[str, Any]:
        """Return the server's properties from the connection handshake, and the settings of the lab's queues."""
        properties = read_server_properties(self._parsed)
        missing = NotVisible("the server did not report it")
        return {
            "broker": self.name,
            "server_version": properties.get("version", missing),
            "product": properties.get("product", missing),
            "platform": properties.get("platform", missing),
            "queue_type": "quorum",
            "durable": True,
        }

    def clock_offset(self) -> float | NotVisible:
        """Return the reason why the broker's clock cannot be compared with the local clock."""
        return NotVisible("RabbitMQ does not report its time to clients")

    def _declare_queue(self, channel: BlockingChannel, queue: str, arguments: Mapping[str, Any]) -> None:
        channel.queue_declare(queue, durable=True, arguments=dict(arguments))
        channel.queue_bind(queue, self.exchange, "#")
        self._queues[queue] = None

    def _replica_state(self, queue: str) -> Mapping[str, Any]:
        try:
            details = self._api.queue(queue)
        except ManagementUnavailableError as error:
            return dict.fromkeys(("leader", "members", "online"), NotVisible(str(error)))
        missing = NotVisible("the management API did not report it")
        return {name: details.get(name, missing) for name in ("leader", "members", "online")}

    def _unacknowledged(self, queue: str, counts: Mapping[str, Any]) -> int | NotVisible:
        if counts["consumers"] == 0:
            return 0  # unacknowledged messages are requeued when their consumer disconnects
        try:
            last_count = self._api.queue(queue).get("messages_unacknowledged", "none")
        except ManagementUnavailableError as error:
            return NotVisible(str(error))
        return NotVisible(f"the queue has a consumer, and the count is only updated every 5 s (last: {last_count})")


@contextmanager
def sandbox(url: str, reservation: Reservation) -> Iterator[RabbitSandbox]:
    """Create an exchange and its audit stream. On exit, delete them and all queues that belong to them."""
    parsed = parse_rabbitmq_url(url, connect_timeout=5.0)
    # The lab declares its own queues without a delivery limit, and must also work without the management API.
    if "allow_delivery_limit=" not in url:
        url += f"{'&' if '?' in url else '?'}allow_delivery_limit=*&allow_discard=*"

    sandbox = RabbitSandbox(url, reservation.name, parsed, ManagementClient(parsed))
    connected = False
    try:
        with open_channel(parsed) as channel:
            connected = True
            channel.exchange_declare(
                reservation.name, "topic", durable=True, arguments={MARKER_ARGUMENT: OWNERSHIP_MARKER}
            )
            sandbox._declare_queue(channel, sandbox.audit_stream, _STREAM_ARGUMENTS)

        yield sandbox
    finally:
        with reservation.cleanup():
            if connected:
                delete_exchanges_and_queues(parsed, sandbox._api, {reservation.name}, set(sandbox._queues))


def _queue_counts(channel: BlockingChannel, queue: str) -> dict[str, Any]:
    declared = channel.queue_declare(queue, passive=True).method
    return {"type": "quorum", "ready": declared.message_count or 0, "consumers": declared.consumer_count or 0}


def _to_record(queue: str, offset: int, properties: pika.BasicProperties) -> Record:
    raw_headers = (properties.headers or {}).items()
    headers = {str(name): str(value) for name, value in raw_headers if name != _OFFSET_HEADER}
    position = f"{queue}@{offset}"
    timestamp = (properties.headers or {}).get("timestamp_in_ms")  # only set if the broker is configured to add it
    event_id = properties.message_id or headers.get("id") or position
    return Record(EventId(str(event_id)), position, headers, None if timestamp is None else int(timestamp) / 1000)


def read_stream(channel: BlockingChannel, stream: str) -> Iterator[tuple[int, pika.BasicProperties]]:
    """Yield the offset and properties of each message that is currently in a stream, without removing any.

    AMQP does not report the end of a stream, so this function publishes a sentinel message and reads up to it. The
    sentinels of earlier calls are skipped. The channel cannot be reused afterwards.

    The lab reads a stream because it could inspect a quorum queue only by requeuing the messages. Requeuing changes
    their order and counts as a failed delivery, and RabbitMQ 4 drops a message after 20 failed deliveries.

    Raises:
        BrokerUnavailableError: Messages stopped arriving before the sentinel (PB-005).
    """
    sentinel_id = str(uuid4())
    channel.confirm_delivery()
    channel.basic_publish(
        "", stream, b"", pika.BasicProperties(type=_SENTINEL_TYPE, message_id=sentinel_id), mandatory=True
    )
    channel.basic_qos(prefetch_count=_PREFETCH)
    arguments = {"x-stream-offset": "first"}
    unacknowledged = 0
    for method, properties, _ in channel.consume(stream, arguments=arguments, inactivity_timeout=_INACTIVITY_TIMEOUT):
        if method is None or properties is None:
            raise BrokerUnavailableError(f"RabbitMQ delivered nothing from {stream} for {_INACTIVITY_TIMEOUT:g} s.")

        if properties.type == _SENTINEL_TYPE:
            if properties.message_id == sentinel_id:
                return
        else:
            yield int((properties.headers or {})[_OFFSET_HEADER]), properties
        unacknowledged += 1
        if unacknowledged >= _PREFETCH // 2:  # on a stream, an ack removes nothing; it lets the broker send more
            assert method.delivery_tag is not None
            channel.basic_ack(method.delivery_tag, multiple=True)
            unacknowledged = 0
