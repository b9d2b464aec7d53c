"""Brokers that send messages with arbitrary headers, as another producer could."""

import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import pika
import pytest
from confluent_kafka import Producer

from pillarbox_lab.conformance.consumer_harness import WAIT
from services.access import bootstrap_of
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.nats import Nats
from tests.support.brokers.rabbitmq import Rabbit
from tests.support.servers.rabbitmq_broker import queue_name

Headers = dict[bytes, bytes]
BODY = b'{"n":1}'


def length_prefixed(kind: bytes, content: bytes) -> bytes:
    return kind + struct.pack(">I", len(content)) + content


def amqp_table(fields: Headers) -> bytes:
    return b"".join(bytes([len(name)]) + name + value for name, value in fields.items())


class RawProperties(pika.BasicProperties):
    """Properties with a header table that pika could not encode."""

    def __init__(self, fields: Headers, flags: int = 0) -> None:
        super().__init__()
        self.wire = struct.pack(">H", self.FLAG_HEADERS | flags) + length_prefixed(b"", amqp_table(fields))

    def encode(self) -> list[bytes]:
        return [self.wire]


class RawRabbit(Rabbit):
    def send_with_headers(self, source: str, messages: list[tuple[Headers, bytes]]) -> None:
        for headers, body in messages:
            fields = {name: length_prefixed(b"S", value) for name, value in headers.items()}
            self.channel.basic_publish("", queue_name(source), body, RawProperties(fields))


class RawKafka(Kafka):
    def send_with_headers(self, source: str, messages: list[tuple[Headers, bytes]]) -> None:
        producer = Producer({"bootstrap.servers": bootstrap_of(self.broker)})
        for headers, body in messages:
            producer.produce(
                source, body, partition=0, headers=[(name.decode(), value) for name, value in headers.items()]
            )
        assert producer.flush(WAIT) == 0


class RawNats(Nats):
    def send_with_headers(self, source: str, messages: list[tuple[Headers, bytes]]) -> None:
        address = urlsplit(self.broker)
        with socket.create_connection((address.hostname, address.port), WAIT) as client, client.makefile("rb") as lines:
            client.sendall(b'CONNECT {"verbose":false,"headers":true}\r\n')
            for headers, body in messages:
                block = b"NATS/1.0\r\n%b\r\n" % b"".join(b"%b: %b\r\n" % pair for pair in headers.items())
                sizes = (len(block), len(block) + len(body))
                client.sendall(b"HPUB %b %d %d\r\n%b%b\r\n" % (source.encode(), *sizes, block, body))
            client.sendall(b"PING\r\n")
            assert b"PONG\r\n" in lines


@pytest.fixture(params=["rabbitmq", "kafka", "nats"])
def broker(request: pytest.FixtureRequest) -> Iterator[Any]:
    url = request.getfixturevalue(f"{request.param}_url")
    if request.param == "kafka":
        kafka = RawKafka(url, request.getfixturevalue("kafka_admin"), request.getfixturevalue("make_topic"))
        yield kafka
    elif request.param == "nats":
        nats = RawNats(url)
        with closing(nats.streams):
            yield nats
    else:
        rabbit = RawRabbit(url)
        with rabbit.connection:
            yield rabbit
