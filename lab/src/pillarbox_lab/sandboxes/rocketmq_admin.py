"""A minimal RocketMQ admin client: create, list and delete topics, and read offsets and stored messages.

RocketMQ's Python client has no admin operations, so this module uses the broker's "remoting" protocol directly. Each
frame has two lengths, a JSON header and a body. TLS and ACLs are not supported.

A RocketMQ topic cannot be labeled with its owner, so the fault lab recognizes its topics by name: the lab's prefix and
twelve hexadecimal digits. The lab deletes a topic only if a local file (a *journal*) shows that the lab reserved the
topic's name.
"""

from __future__ import annotations

import io
import json
import socket
import struct
import time
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple
from urllib.parse import parse_qs, urlsplit

from pillarbox.errors import BrokerUnavailableError, InvalidUrlError
from pillarbox_lab.ports import Address
from pillarbox_lab.sandboxes.reservations import abandoned_reservations, delete_journal, reserved_base_name

REQUEST_TIMEOUT: Final = 30.0
_NOT_FOUND_CODES: Final = frozenset({17, 19, 22})  # no such topic, no new message, no offset yet
_PROTOCOL_VERSION: Final = 413  # RocketMQ's number for version 5.0.0
# Flags of a stored message. Each one marks an address as IPv6, which takes 12 bytes more than IPv4.
_PRODUCER_IS_IPV6 = 16
_BROKER_IS_IPV6 = 32


class Request(IntEnum):
    """The request codes, from org.apache.rocketmq.remoting.protocol.RequestCode."""

    PULL = 11
    GROUP_OFFSET = 14
    CREATE_TOPIC = 17
    TOPICS = 21
    SETTINGS = 26
    RUNTIME = 28
    END_OFFSET = 30
    ROUTE = 105
    DELETE_TOPIC = 215
    DELETE_ROUTE = 216


class Endpoints(NamedTuple):
    """The addresses of RocketMQ's gRPC proxy, for clients, and of its broker, for admin requests."""

    proxy: Address
    broker: Address


class Response(NamedTuple):
    """A response's header fields and body. Both are empty if the requested item does not exist."""

    fields: dict[str, str]
    body: bytes


class StoredMessage(NamedTuple):
    """A message in a queue. ``at`` is the Unix time at which the broker stored it."""

    offset: int
    at: float
    properties: dict[str, str]
    body: bytes


def parse_endpoints(url: str) -> Endpoints:
    """Parse ``rocketmq://proxy:8081?broker=host:10911``, or raise InvalidUrlError (PB-002).

    The ports are optional, and default to 8081 and 10911.

    >>> parse_endpoints("rocketmq://mq").broker
    Address(host='mq', port=10911)
    """
    try:
        parts = urlsplit(url)
        options = parse_qs(parts.query)
        if parts.scheme != "rocketmq" or parts.username or options.keys() - {"broker"}:
            raise ValueError
        proxy = _parse_address(parts.netloc, 8081)
        return Endpoints(proxy, _parse_address(options.get("broker", [proxy.host])[0], 10911))
    except ValueError:
        fix = "Write rocketmq://proxy:8081?broker=host:10911, without user or password."
        raise InvalidUrlError("The RocketMQ URL is invalid.", fix=fix) from None


def _parse_address(text: str, default_port: int) -> Address:
    """Parse ``host`` or ``host:port``, or raise ValueError."""
    parts = urlsplit(f"//{text}")
    if not parts.hostname:
        raise ValueError(text)
    return Address(parts.hostname, parts.port or default_port)


def send_request(server: Address, request: Request, **fields: object) -> Response:
    """Send a request and return the response. Raise BrokerUnavailableError (PB-005) on an error or after 30 s."""
    fields_as_text = {name: str(value) for name, value in fields.items()}
    header = json.dumps(
        {"code": request, "language": "PYTHON", "version": _PROTOCOL_VERSION, "extFields": fields_as_text}
    ).encode()
    server_name = f"RocketMQ at {server.host}:{server.port}"
    fix = "Check that RocketMQ is running, and that ?broker= is the broker's address."
    try:
        with socket.create_connection(server, REQUEST_TIMEOUT) as connection, connection.makefile("rb") as stream:
            connection.sendall(struct.pack(">II", len(header) + 4, len(header)) + header)
            frame_size, header_size = struct.unpack(">II", stream.read(8))
            # The highest byte of header_size is the serialization format. The other three bytes are the length.
            response = json.loads(stream.read(header_size & 0xFFFFFF))
            body = stream.read(frame_size - header_size - 4)
    except (OSError, ValueError, struct.error) as error:
        raise BrokerUnavailableError(f"{server_name} did not respond to {request.name}: {error}.", fix=fix) from error

    if response["code"] in _NOT_FOUND_CODES:
        return Response({}, b"")
    if response["code"] != 0:
        reason = f"{response.get('remark')} ({response['code']})"
        raise BrokerUnavailableError(f"{server_name} rejected {request.name}: {reason}.", fix=fix)

    return Response(response.get("extFields", {}), body)


def broker_settings(broker: Address) -> dict[str, str]:
    """Return all settings of broker.conf, including the defaults."""
    return dict(line.partition("=")[::2] for line in send_request(broker, Request.SETTINGS).body.decode().splitlines())


def end_offset(broker: Address, topic: str) -> int:
    """Return the offset of the next message in the topic's first queue."""
    return int(send_request(broker, Request.END_OFFSET, topic=topic, queueId=0).fields.get("offset", 0))


def read_messages(broker: Address, topic: str, offset: int = 0) -> Iterator[StoredMessage]:
    """Read the topic's first queue from ``offset`` to its current end, without committing an offset."""
    end = end_offset(broker, topic)
    subscription = {"consumerGroup": "TOOLS_CONSUMER", "subscription": "*", "expressionType": "TAG", "sysFlag": 4}
    pull_options = {"queueId": 0, "maxMsgNums": 32, "commitOffset": 0, "suspendTimeoutMillis": 0, "subVersion": 0}
    while offset < end:
        fields, body = send_request(
            broker, Request.PULL, topic=topic, queueOffset=offset, **subscription, **pull_options
        )
        if not body:
            raise BrokerUnavailableError(f"RocketMQ returned no message for offset {offset} of {topic}.")

        messages = io.BytesIO(body)
        while messages.tell() < len(body):
            yield _decode_message(messages)

        offset = int(fields["nextBeginOffset"])


def _decode_message(messages: io.BytesIO) -> StoredMessage:
    """Decode the next message. The layout is defined in org.apache.rocketmq.common.message.MessageDecoder."""

    def read_int(size: int, skip: int = 0) -> int:
        return int.from_bytes(messages.read(skip + size)[skip:])

    offset = read_int(8, skip=20)  # skips the size, magic number, checksum, queue ID and user flag
    flags = read_int(4, skip=8)  # skips the offset in the commit log
    # Skips the producer's timestamp and address.
    stored_at_ms = read_int(8, skip=28 if flags & _PRODUCER_IS_IPV6 else 16)
    # Skips the broker's address, the redelivery count and the offset of the prepared transaction.
    body = messages.read(read_int(4, skip=32 if flags & _BROKER_IS_IPV6 else 20))
    # Skips the topic's name. The properties follow it in the form "name\x01value\x02name\x01value".
    pairs = messages.read(read_int(2, skip=read_int(1))).decode().split("\x02")
    return StoredMessage(offset, stored_at_ms / 1000, dict(pair.partition("\x01")[::2] for pair in pairs if pair), body)


def list_topics(broker: Address) -> list[str]:
    return sorted(json.loads(send_request(broker, Request.TOPICS).body)["topicConfigTable"])


def create_topic(broker: Address, topic: str) -> None:
    """Create a topic with one queue for transactional messages, and wait until clients can find it."""
    # TBW102 is RocketMQ's built-in template topic. Permission 6 allows reading and writing.
    defaults = {"defaultTopic": "TBW102", "perm": 6, "topicFilterType": "SINGLE_TAG", "order": "false"}
    settings = {"readQueueNums": 1, "writeQueueNums": 1, "attributes": "+message.type=TRANSACTION"}
    send_request(broker, Request.CREATE_TOPIC, topic=topic, **defaults, **settings)
    deadline = time.monotonic() + REQUEST_TIMEOUT
    for server in _name_servers(broker):
        while not send_request(server, Request.ROUTE, topic=topic).body:
            if time.monotonic() > deadline:
                raise BrokerUnavailableError(
                    f"RocketMQ's name server has no route to {topic} after {REQUEST_TIMEOUT:g} s."
                )
            time.sleep(0.05)


def delete_topic(broker: Address, topic: str) -> None:
    """Delete a topic from the broker and its name servers."""
    send_request(broker, Request.DELETE_TOPIC, topic=topic)
    for server in _name_servers(broker):
        send_request(server, Request.DELETE_ROUTE, topic=topic)


def _name_servers(broker: Address) -> list[Address]:
    return [_parse_address(server, 9876) for server in broker_settings(broker)["namesrvAddr"].split(";") if server]


def find_conflicting_names(url: str, prefix: str) -> list[str]:
    """Return the topics whose names start with ``prefix`` but that the lab did not create."""
    topics = list_topics(parse_endpoints(url).broker)
    return [name for name in topics if name.startswith(prefix) and reserved_base_name(name) != name]


def remove_leftover_names(url: str) -> list[str]:
    """Delete the topics that killed runs on this machine left behind, and return their names."""
    broker = parse_endpoints(url).broker
    with abandoned_reservations("rocketmq") as reservations:
        leftovers = sorted({reservation.name for reservation in reservations}.intersection(list_topics(broker)))
        for name in leftovers:
            delete_topic(broker, name)
            delete_journal(name)
    return leftovers
