"""Headers from other producers never block a queue or hide another event."""

import asyncio
import json
import random
import struct
from base64 import b64decode
from collections.abc import Iterator
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.record.default_records import _DefaultRecordBatchBuilderPy
from sqlalchemy import Engine

from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness
from pillarbox_lab.conformance.source_harness import SourceHarness, fetch
from services.access import bootstrap_of
from services.waiting import wait_until
from tests.support.brokers.kafka import Kafka
from tests.support.brokers.nats import Nats
from tests.support.brokers.raw_messages import (
    BODY,
    Headers,
    RawKafka,
    RawNats,
    RawProperties,
    RawRabbit,
    amqp_table,
    length_prefixed,
)
from tests.support.brokers.raw_messages import broker as broker
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.rabbitmq_broker import queue_name

TIME = b"2026-01-01T00:00:00Z"


def event(event_id: bytes) -> Headers:
    return {b"id": event_id, b"eventType": b"thing.happened", b"occurredAt": TIME}


def cloudevent(source: bytes, event_id: bytes) -> Headers:
    identity = {b"ce_source": source, b"ce_id": event_id}
    return {b"ce_specversion": b"1.0", b"ce_type": b"thing.happened", b"ce_time": TIME, **identity}


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """Use MySQL, because its text comparison is the least exact."""
    with shared_database(request, "mysql", tmp_path_factory) as engine:
        yield engine


@pytest.mark.matrix("once")
def test_distinct_events_are_each_applied_once(broker: Any, database: Engine) -> None:
    uuid = b"0198a2f0-0000-7000-8000-000000000000"
    ids = [b"m\xe4ller", b"m\xfcller", "m\ufffdller".encode(), b"x" * 200, b"x" * 200 + b"y", b"a", b"a\0", b"1001"]
    if not isinstance(broker, Nats):  # NATS strips the spaces around a value
        ids.append(b"a ")
    events = [event(event_id) for event_id in ids]
    for source in (b"/eu", b"/us", b"/\xe4", b"/\xfc"):
        events += [cloudevent(source, b"1001"), cloudevent(source, uuid)]
    harness = ConsumerHarness(broker, database)
    broker.send_with_headers(harness.source, [(headers, BODY) for headers in events * 2])
    consumer = harness.recording_consumer()
    stats = consumer.stats
    with consumer.start() as running:
        running.wait_until(lambda: stats.acknowledged == 2 * len(events) and not harness.parked(consumer), WAIT)
    assert (len(set(harness.effects())), len(harness.effects()), stats.applied) == (len(events),) * 3


def random_headers(rng: random.Random, broker: Any) -> Headers:
    names = [b"schemaVersion", b"occurredAt", b"contentType", b"traceparent", b"key", b"ce_source", b"aggregateId"]
    names += [b"Status", b"a b", "é".encode(), b"%41"]
    if not isinstance(broker, Kafka):
        names.append(b"\xff")
    values = [b"", b"0/0", b"0/1", b"503", b"-1", b"9" * 5_000, b"[" * 5_000, b"\0", b"%ff", b"0001-01-01T00:00+14:00"]
    values += [rng.randbytes(rng.randrange(40)).replace(b"\r", b"").replace(b"\n", b"") for _ in range(5)]
    return {name: rng.choice(values) for name in rng.sample(names, rng.randrange(1, 5))}


@pytest.mark.matrix("once")
@pytest.mark.parametrize(("seed", "count"), [(1, 40), pytest.param(2, 600, marks=pytest.mark.long)])
def test_random_headers_do_not_block_the_consumer(broker: Any, database: Engine, seed: int, count: int) -> None:
    rng = random.Random(seed)
    sent = {f"e-{n}": event(b"e-%d" % n) | random_headers(rng, broker) for n in range(count)}
    harness = ConsumerHarness(broker, database)
    broker.send_with_headers(
        harness.source, [*((headers, b"not JSON") for headers in sent.values()), (event(b"last"), BODY)]
    )
    consumer = harness.recording_consumer()
    with consumer.start() as running:
        # A message that has the key of a dead letter waits behind it.
        running.wait_until(lambda: (consumer.stats.applied, len(harness.parked(consumer))) == (1, count), 4 * WAIT)


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
@pytest.mark.parametrize("first", [b"one", b"\xff"], ids=["plain", "escaped"])
def test_the_last_value_of_a_repeated_nats_header_is_used(broker: RawNats, first: bytes) -> None:
    harness = SourceHarness(broker)
    broker.send_with_headers(harness.source, [({b"tag": first + b"\r\ntag: two"}, BODY)])
    with harness.member() as member:
        (message,) = fetch(member, 1)
    assert message.headers == {"tag": "two"}


@pytest.mark.parametrize("broker", ["kafka"], indirect=True)
def test_a_kafka_header_name_that_is_not_utf8_does_not_crash_the_consumer(
    broker: RawKafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    class InvalidName(str):
        def encode(self, *_: Any) -> bytes:  # type: ignore[override]
            return b"\xff"

    async def send() -> None:
        async with AIOKafkaProducer(bootstrap_servers=bootstrap_of(broker.broker)) as producer:
            headers = [("id", b"1"), (InvalidName("x"), b"x"), ("tenant", b"a"), (InvalidName("y"), b"y")]
            await producer.send_and_wait(harness.source, BODY, partition=0, headers=headers)

    # Only the pure Python encoder lets a name choose its own bytes.
    for module in ("producer", "message_accumulator"):
        monkeypatch.setattr(f"aiokafka.producer.{module}.DefaultRecordBatchBuilder", _DefaultRecordBatchBuilderPy)
    harness = SourceHarness(broker)
    broker.send_with_headers(harness.source, [(event(b"0"), BODY)] * 50)  # CPython behaves differently after many calls
    asyncio.run(send())
    with harness.member() as member:
        *_, last = fetch(member, 51)
    assert last.headers == {"id": "1", "\ufffd": "y", "tenant": "a"}


def random_amqp_value(rng: random.Random, depth: int = 0) -> bytes:
    fixed = {b"t": 1, b"b": 1, b"B": 1, b"s": 2, b"u": 2, b"I": 4, b"i": 4, b"l": 8, b"D": 5, b"T": 8, b"V": 0}
    kind = rng.choice([*fixed, b"f", b"d", b"S", b"x", *([b"A", b"F"] * 3 if depth < 3 else [])])
    if kind in fixed:
        return kind + (b"\1" if kind == b"t" else rng.randbytes(fixed[kind]))
    if kind in b"fd":
        return kind + struct.pack(f">{kind.decode()}", rng.uniform(-1, 1) * 10 ** rng.randrange(35))
    if kind in b"Sx":
        return length_prefixed(kind, rng.randbytes(rng.randrange(8)))
    items = [random_amqp_value(rng, depth + 1) for _ in range(rng.randrange(4))]
    return length_prefixed(
        kind, b"".join(items) if kind == b"A" else amqp_table({rng.randbytes(3): item for item in items})
    )


@pytest.mark.parametrize("broker", ["rabbitmq", "rabbitmq4"], indirect=True)
def test_amqp_values_of_every_type_are_delivered(broker: RawRabbit) -> None:
    harness, rng, nested = SourceHarness(broker), random.Random(1), b"V"
    for _ in range(1_200):
        nested = length_prefixed(b"A", nested)
    tables = [
        {b"sent": b"T" + struct.pack(">Q", 1_772_000_000_000)},
        {b"sent": nested},
        {b"large": b"d" + struct.pack(">d", 1e30), b"fraction": b"d" + struct.pack(">d", 3.75)},
        {b"h%d" % n: random_amqp_value(rng) for n in range(300)},
    ]
    for number, table in enumerate(tables):
        # The lowest flag announces more flags, which RabbitMQ ignores.
        broker.channel.basic_publish(
            "", queue_name(harness.source), b"%d" % number, RawProperties(table, flags=number % 2)
        )
    with harness.member() as member:
        first = fetch(member, len(tables))
    assert first[2].headers == {"large": "1e+30", "fraction": "3.75"}
    assert sorted(int(message.body) for message in first) == [*range(len(tables))]


def nested_too_deeply(number: int) -> RawProperties:
    value = b"I" + struct.pack(">i", number)
    for _ in range(40):
        value = length_prefixed(b"A", value)
    return RawProperties({b"nested": value})


@pytest.mark.parametrize("broker", ["rabbitmq", "rabbitmq4"], indirect=True)
def test_undecodable_amqp_messages_become_dead_letters_and_block_no_others(
    broker: RawRabbit, database: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    harness = ConsumerHarness(broker, database)
    undecodable = [nested_too_deeply(number) for number in range(5)]  # more than the prefetch limit
    for number, properties in enumerate(undecodable):
        broker.channel.basic_publish("", queue_name(harness.source), b"body", properties)
        broker.send_with_headers(harness.source, [(event(b"e-%d" % number), BODY)])
    consumer = harness.recording_consumer(broker_options={"prefetch": 2})
    with consumer.start() as running:
        running.wait_until(lambda: (consumer.stats.applied, consumer.stats.dead) == (5, 5), WAIT)
    harness.assert_all_acknowledged(consumer)
    dead = harness.dead_letters(consumer)
    stored = {(b64decode(json.loads(row.headers)["amqp_raw_properties"]), row.payload) for row in dead}
    assert stored == {(properties.wire, b"body") for properties in undecodable}
    assert caplog.text.count("cannot be decoded") == 1


@pytest.mark.parametrize("broker", ["rabbitmq", "rabbitmq4"], indirect=True)
@pytest.mark.parametrize(
    "properties", [nested_too_deeply(1), RawProperties({b"flag": b"t\1"}, flags=1)], ids=["nested", "invalid-flags"]
)
def test_acknowledging_later_messages_does_not_cover_an_undecodable_one(
    broker: RawRabbit, properties: RawProperties
) -> None:
    harness = SourceHarness(broker)
    for body in (b"1", b"2", b"undecodable", b"4", b"5"):
        broker.channel.basic_publish(
            "", queue_name(harness.source), body, properties if body == b"undecodable" else None
        )
    with harness.member() as member:
        member.acknowledge([message for message in fetch(member, 5) if message.body != b"undecodable"])
    wait_until(lambda: broker.unacknowledged(harness.source, harness.consumer) == 1)
    with harness.member() as successor:
        assert [message.body for message in fetch(successor, 1)] == [b"undecodable"]
