"""Lets a test act between the requests of a Kafka client, and move a partition's leader at that moment.

The formats are those of https://kafka.apache.org/protocol. A *frame* is a request or a response without its length.
"""

import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from confluent_kafka import ElectionType, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient

from services.waiting import wait_until
from tests.support.brokers.kafka import reassign

Forward = Callable[[], bytes]
"""Sends the intercepted request to the broker, and returns the broker's response."""

_TIMEOUT = 120


class Api(IntEnum):
    """The API keys of the requests that tests intercept."""

    PRODUCE = 0
    FETCH = 1
    LIST_OFFSETS = 2
    METADATA = 3
    OFFSET_COMMIT = 8
    OFFSET_FETCH = 9
    FIND_COORDINATOR = 10
    HEARTBEAT = 12
    LIST_GROUPS = 16
    API_VERSIONS = 18
    CONSUMER_GROUP_HEARTBEAT = 68


class Request(NamedTuple):
    api_key: int
    frame: bytes
    forward: Forward
    misroute: Forward
    """Sends the request to another broker, which refuses it as a former coordinator or leader does."""


class KafkaProxy:
    """A proxy for all brokers of a cluster. It replaces their addresses in responses, so clients cannot bypass it.

    Like a broker, it handles one request of a connection at a time. The client can still send several.

    Attributes:
        on_produce: Takes a Produce request and a `Forward`, and returns the response for the client.
        on_request: Returns the response to any other `Request`, or raises ConnectionError to cut the connection.
    """

    def __init__(self, admin: AdminClient) -> None:
        self.on_produce: Callable[[bytes, Forward], bytes] = lambda request, forward: forward()
        self.on_request: Callable[[Request], bytes] = lambda request: request.forward()
        self._brokers = [(broker.host, broker.port) for broker in admin.list_topics(timeout=30).brokers.values()]
        self._listeners: list[socket.socket] = []
        self._addresses: dict[bytes, bytes] = {}

        for host, port in self._brokers:
            listener = socket.create_server((host, 0))
            proxy_port = listener.getsockname()[1]
            self._listeners.append(listener)
            self._addresses[host.encode() + port.to_bytes(4)] = host.encode() + proxy_port.to_bytes(4)
            self.url = f"kafka://{host}:{proxy_port}"
            threading.Thread(target=self._accept, args=(listener, (host, port)), daemon=True).start()

    def close(self) -> None:
        for listener in self._listeners:
            with suppress(OSError):  # Linux needs this call to interrupt accept(), and macOS refuses it.
                listener.shutdown(socket.SHUT_RDWR)
            listener.close()

    def _accept(self, listener: socket.socket, address: tuple[str, int]) -> None:
        with suppress(OSError):  # The proxy was closed.
            while True:
                client, _ = listener.accept()
                threading.Thread(target=self._serve, args=(client, address), daemon=True).start()

    def _serve(self, client: socket.socket, address: tuple[str, int]) -> None:
        # Kafka never answers a JoinGroup request that the client has given up and repeated on another connection.
        with suppress(ConnectionError, TimeoutError), client, socket.create_connection(address, _TIMEOUT) as broker:
            while True:
                request = _read_frame(client)
                _write_frame(client, self._answer(request, broker))

    def _answer(self, request: bytes, broker: socket.socket) -> bytes:
        def forward() -> bytes:
            _write_frame(broker, request)
            return _read_frame(broker)

        def misroute() -> bytes:
            other = next(address for address in self._brokers if address != broker.getpeername())
            with socket.create_connection(other, _TIMEOUT) as connection:
                _write_frame(connection, request)
                return _read_frame(connection)

        api_key = int.from_bytes(request[:2])
        if api_key == Api.PRODUCE:
            response = self.on_produce(request, forward)
        else:
            response = self.on_request(Request(api_key, request, forward, misroute))

        for real, proxied in self._addresses.items():
            response = response.replace(real, proxied)
        return response


def read_error_code(request: bytes, response: bytes) -> int:
    """Return the error code of a Produce response."""
    start = _locate_error_code(request, response)
    return int.from_bytes(response[start : start + 2])


def remove_offset(request: bytes, forward: Forward) -> bytes:
    """Answer a Produce request like a server that stores the messages but does not tell their offsets."""
    response = forward()
    start = _locate_error_code(request, response) + 2
    return response[:start] + struct.pack(">q", -1) + response[start + 8 :]


def move_leader(admin: AdminClient, topic: str, replicas: list[int]) -> None:
    """Make the first replica the leader of partition 0, and wait until all replicas act accordingly."""
    reassign(admin, topic, 0, replicas)
    admin.elect_leaders(ElectionType.PREFERRED, [TopicPartition(topic, 0)]).result(30)
    brokers = admin.list_topics(topic, timeout=30).brokers

    def find_leaders() -> list[int]:
        return [node for node in replicas if _is_leader((brokers[node].host, brokers[node].port), topic)]

    wait_until(lambda: find_leaders() == replicas[:1])


def _is_leader(address: tuple[str, int], topic: str) -> bool:
    """Ask for the first offset of partition 0. A broker's metadata changes before the broker changes its role."""
    header = struct.pack(">hhih", Api.LIST_OFFSETS, 1, 1, 0)  # API key, version, correlation ID, no client ID
    topics = struct.pack(">iih", -1, 1, len(topic)) + topic.encode()  # no replica ID, one topic
    partitions = struct.pack(">iiq", 1, 0, -2)  # one partition, its number, "earliest"
    with socket.create_connection(address, _TIMEOUT) as broker:
        _write_frame(broker, header + topics + partitions)
        response = _read_frame(broker)

    error_code, _timestamp, _offset = struct.unpack(">hqq", response[-18:])
    return error_code == KafkaError.NO_ERROR


def _locate_error_code(request: bytes, response: bytes) -> int:
    """Return the position of the error code in a Produce response for one partition, in version 9 or later."""
    topic_start = 6  # after the correlation ID, the tags and the number of topics
    has_topic_id = int.from_bytes(request[2:4]) >= 13
    topic_size = 16 if has_topic_id else response[topic_start]
    return topic_start + topic_size + 5  # after the number of partitions and the partition's number


def _write_frame(connection: socket.socket, frame: bytes) -> None:
    connection.sendall(len(frame).to_bytes(4) + frame)


def _read_frame(connection: socket.socket) -> bytes:
    size = int.from_bytes(_read(connection, 4))
    return _read(connection, size)


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        chunk = connection.recv(size - len(data))
        if not chunk:
            raise ConnectionResetError
        data += chunk
    return data
