"""What `mqadmin` would be asked: topics, offsets, and queues as they are stored.

RocketMQ's Python client can do none of that, so these few requests go to the broker's own port ("remoting": two
lengths, a JSON header, a body). No TLS and no ACL.
"""

from __future__ import annotations

import io
import json
import socket
import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple
from urllib.parse import parse_qs, urlsplit

from pillarbox.errors import BrokerUnavailableError, InvalidUrlError
from pillarbox.testing.proxy import Address

DEADLINE: Final = 30.0
_NOTHING_THERE: Final = frozenset({17, 19, 22})  # no such topic, no new message, no offset yet
_RELEASE: Final = 413  # 5.0.0, in RocketMQ's own count
_BORN_ON_IPV6, _STORED_ON_IPV6 = 16, 32


class Request(IntEnum):
    """As in org.apache.rocketmq.remoting.protocol.RequestCode."""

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
    """Where clients connect (gRPC), and where the broker is administered."""

    proxy: Address
    broker: Address


class Answer(NamedTuple):
    """Both are empty where there is nothing of what was asked for."""

    fields: dict[str, str]
    body: bytes


class Stored(NamedTuple):
    """A message in a queue; ``at`` is in seconds since 1970, by the broker's clock."""

    offset: int
    at: float
    properties: dict[str, str]
    body: bytes


def endpoints(url: str) -> Endpoints:
    """Of ``rocketmq://proxy:8081?broker=host:10911``; these are the default ports. Raises InvalidUrlError (PB-002).

    >>> endpoints("rocketmq://mq").broker
    Address(host='mq', port=10911)
    """
    try:
        parts = urlsplit(url)
        options = parse_qs(parts.query)
        if parts.scheme != "rocketmq" or parts.username or options.keys() - {"broker"}:
            raise ValueError
        proxy = address(parts.netloc, 8081)
        return Endpoints(proxy, address(options.get("broker", [proxy.host])[0], 10911))
    except ValueError:
        fix = "Write rocketmq://proxy:8081?broker=host:10911, without user or password."
        raise InvalidUrlError("The URL of RocketMQ cannot be read.", fix=fix) from None


def address(text: str, default_port: int) -> Address:
    """Of ``host`` or ``host:port``; ValueError otherwise."""
    parts = urlsplit(f"//{text}")
    if not parts.hostname:
        raise ValueError(text)
    return Address(parts.hostname, parts.port or default_port)


def ask(server: Address, request: Request, **fields: object) -> Answer:
    """One request. Raises BrokerUnavailableError (PB-005) when it is refused, or not answered within 30 s."""
    texts = {name: str(value) for name, value in fields.items()}
    header = json.dumps({"code": request, "language": "PYTHON", "version": _RELEASE, "extFields": texts}).encode()
    who, fix = f"RocketMQ at {server.host}:{server.port}", "Check that it runs, and that ?broker= names the broker."
    try:
        with socket.create_connection(server, DEADLINE) as connection, connection.makefile("rb") as answers:
            connection.sendall(struct.pack(">II", len(header) + 4, len(header)) + header)
            whole, head = struct.unpack(">II", answers.read(8))
            said, body = json.loads(answers.read(head & 0xFFFFFF)), answers.read(whole - head - 4)
    except (OSError, ValueError, struct.error) as error:
        raise BrokerUnavailableError(f"{who} does not answer {request.name}: {error}.", fix=fix) from error
    if said["code"] in _NOTHING_THERE:
        return Answer({}, b"")
    if said["code"] != 0:
        raise BrokerUnavailableError(f"{who} refuses {request.name}: {said.get('remark')} ({said['code']}).", fix=fix)
    return Answer(said.get("extFields", {}), body)


def settings_of(broker: Address) -> dict[str, str]:
    """All of broker.conf, with the defaults."""
    return dict(line.partition("=")[::2] for line in ask(broker, Request.SETTINGS).body.decode().splitlines())


def end_of(broker: Address, topic: str) -> int:
    """The offset that the next message of the topic's first queue gets."""
    return int(ask(broker, Request.END_OFFSET, topic=topic, queueId=0).fields.get("offset", 0))


def read(broker: Address, topic: str, offset: int = 0) -> Iterator[Stored]:
    """The topic's first queue from ``offset`` to its present end; no group's position moves."""
    end = end_of(broker, topic)
    everything = {"consumerGroup": "TOOLS_CONSUMER", "subscription": "*", "expressionType": "TAG", "sysFlag": 4}
    at_once = {"queueId": 0, "maxMsgNums": 32, "commitOffset": 0, "suspendTimeoutMillis": 0, "subVersion": 0}
    while offset < end:
        fields, body = ask(broker, Request.PULL, topic=topic, queueOffset=offset, **everything, **at_once)
        if not body:
            raise BrokerUnavailableError(f"RocketMQ does not hand out offset {offset} of {topic}.")
        messages = io.BytesIO(body)
        while messages.tell() < len(body):
            yield _stored(messages)
        offset = int(fields["nextBeginOffset"])


def _stored(messages: io.BytesIO) -> Stored:
    """The next one, laid out as in org.apache.rocketmq.common.message.MessageDecoder."""

    def number(size: int, skip: int = 0) -> int:
        return int.from_bytes(messages.read(skip + size)[skip:])

    offset, flags = number(8, skip=20), number(4, skip=8)
    milliseconds = number(8, skip=28 if flags & _BORN_ON_IPV6 else 16)
    body = messages.read(number(4, skip=32 if flags & _STORED_ON_IPV6 else 20))
    pairs = messages.read(number(2, skip=number(1))).decode().split("\x02")  # behind the topic's name
    return Stored(offset, milliseconds / 1000, dict(one.partition("\x01")[::2] for one in pairs if one), body)
