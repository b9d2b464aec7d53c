"""Consumers read the messages of the CloudEvents SDK, Spring AMQP, Debezium and producers with their own format."""

import json
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pika
import pytest
from cloudevents.core.bindings import http, kafka, rabbitmq
from cloudevents.core.v1.event import CloudEvent
from confluent_kafka import Producer
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from pillarbox import ForeignMessage, ParsedMessage, Received
from pillarbox.core.relay.sql.repair.failures import FailureFilter
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.repair.actions import replay_first, take_snapshot
from pillarbox.ops.sql.failures import Owner
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing, write_effect
from services import connect, maven
from services.access import bootstrap_of
from services.layout import Layout
from tests.support.brokers.raw_messages import RawKafka, RawRabbit
from tests.support.brokers.raw_messages import broker as broker
from tests.support.consumer.other_producers import TYPE, collect, consume, on_kafka, on_rabbitmq, replay_all
from tests.support.consumer.shared_database import shared_database
from tests.support.servers.rabbitmq_broker import queue_name

TIME = datetime(2026, 1, 1, tzinfo=UTC)
SPRING_VERSION = "3.2.5"


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, getattr(request, "param", "postgres"), tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(broker: Any, database: Engine) -> ConsumerHarness:
    return ConsumerHarness(broker, database)


def producer_ids(event_ids: list[str]) -> list[str]:
    return [event_id.partition("~")[0] for event_id in event_ids]


def send_cloudevent(broker: Any, source: str, event: CloudEvent, mode: str) -> None:
    # The SDK has no NATS binding, whose headers are those of HTTP.
    binding = {RawRabbit: rabbitmq, RawKafka: kafka}.get(type(broker), http)
    message = getattr(binding, f"to_{mode}_event")(event)
    if binding is rabbitmq:
        properties = pika.BasicProperties(message.content_type, headers=message.headers)
        broker.channel.basic_publish("", queue_name(source), message.body, properties)
    elif binding is kafka:
        headers = {name.encode(): value for name, value in message.headers.items()}
        broker.send_with_headers(source, [(headers, message.value)])
    else:
        headers = {name.encode(): value.encode() for name, value in message.headers.items()}
        broker.send_with_headers(source, [(headers, message.body)])


@pytest.mark.long
def test_a_cloudevent_is_handled_once_whichever_mode_arrives_first(harness: ConsumerHarness, broker: Any) -> None:
    for n, mode in ((1, "binary"), (2, "structured"), (1, "structured"), (2, "binary")):
        attributes = {"id": "1", "source": f"/shop/{n}", "type": TYPE, "time": TIME, "partitionkey": "7"}
        send_cloudevent(broker, harness.source, CloudEvent(attributes, {"n": n}), mode)
    events = collect(consumer := harness.consumer())
    consume(harness, consumer, 4)
    assert [(event.payload.n, event.key, event.occurred_at) for event in events] == [(1, "7", TIME), (2, "7", TIME)]
    assert not harness.parked(consumer)


@pytest.mark.parametrize("broker", ["rabbitmq", "rabbitmq4"], indirect=True)
def test_amqp_properties_identify_an_event(harness: ConsumerHarness, broker: RawRabbit) -> None:
    for message_id in ("1", "1", b"\xe4", b"\xfc"):
        properties = pika.BasicProperties("text/plain", message_id=message_id, type=TYPE, timestamp=1_767_225_600)
        broker.channel.basic_publish(harness.source, "things.eu", b'{"n": 1}', properties)
    events = collect(consumer := harness.consumer())
    consume(harness, consumer, 4)
    assert [(event.occurred_at, event.headers["amqp_routing_key"]) for event in events] == [(TIME, "things.eu")] * 3


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
def test_a_parser_can_use_the_message_id_of_nats(harness: ConsumerHarness, broker: Any) -> None:
    broker.send_with_headers(harness.source, [({b"Nats-Msg-Id": b"m-1"}, b'{"n": 1}')])
    consumer = harness.recording_consumer()
    consumer.message_parser(lambda message: ParsedMessage(id=message.headers["Nats-Msg-Id"], type=TYPE))
    consume(harness, consumer, 1)
    assert producer_ids(harness.effects()) == ["m-1"]


def send_alarms(broker: Any, source: str, numbers: list[int]) -> None:
    """Each copy has a different body, and the header `id` does not identify an event."""
    alarms = [{"alarm": n, "device": n % 2, "data": {"n": n}, "copy": copy} for copy, n in enumerate(numbers)]
    broker.send_with_headers(source, [({b"id": b"gateway"}, json.dumps(alarm).encode()) for alarm in alarms])


def parse_alarm(message: ForeignMessage) -> ParsedMessage:
    alarm = json.loads(message.body)
    return ParsedMessage(id=alarm["alarm"], type=TYPE, key=alarm["device"], payload=alarm["data"])


@pytest.mark.matrix("once")
def test_a_failed_event_holds_the_key_that_the_parser_returned(harness: ConsumerHarness, broker: Any) -> None:
    consumer, failing = harness.consumer(), {0}
    consumer.message_parser(parse_alarm)

    @consumer.on(TYPE)
    def handle(event: Received[Thing], session: Session) -> None:
        assert event.payload.n not in failing
        write_effect(session, event.id)

    send_alarms(broker, harness.source, [0, 1, 2, 3, 1, 2])
    consume(harness, consumer, 6)
    parked = [(row.event_id[:2], row.event_type, row.state, row.attempts) for row in harness.parked(consumer)]
    assert parked == [("0~", TYPE, "DEAD", 3), ("2~", TYPE, "HELD", 0)]
    failing.clear()
    replay_all(harness, consumer)
    assert producer_ids(harness.effects()) == ["1", "3", "0", "2"]


@on_rabbitmq
def test_a_replay_gets_its_payload_from_the_corrected_parser(harness: ConsumerHarness, broker: Any) -> None:
    broken = harness.recording_consumer()
    broken.message_parser(lambda _: ParsedMessage(id=5, type=TYPE, key=1, payload={"wrong": True}))
    send_alarms(broker, harness.source, [5])
    consume(harness, broken, 1)
    replay_all(harness, harness.recording_consumer(broken.name, on_malformed="drop"))  # A rollback must not drop it.
    corrected = harness.recording_consumer(broken.name)
    corrected.message_parser(parse_alarm)
    replay_all(harness, corrected)
    assert harness.notes() == ["5"]


@pytest.mark.matrix("once")
@on_rabbitmq
@pytest.mark.parametrize("database", ["postgres", "mysql", "sqlite"], indirect=True)
def test_malformed_messages_are_replayed_once_and_in_order_after_a_parser_is_added(
    harness: ConsumerHarness, broker: Any
) -> None:
    broker.send_raw(harness.source, b"not JSON")
    send_alarms(broker, harness.source, [*range(30), 3, 4, 99])
    consume(harness, old := harness.recording_consumer(), 34)
    assert ["message_parser" in letter.error for letter in harness.dead_letters(old)] == [True] * 34

    events = collect(new := harness.consumer(old.name))
    new.message_parser(parse_alarm)
    send_alarms(broker, harness.source, [99])
    consume(harness, new, 1)
    replay_all(harness, new)
    assert [event.payload.n for event in events if event.key == "0"] == [*range(0, 30, 2)]
    assert [event.payload.n for event in events if event.key == "1"] == [99, *range(1, 30, 2)]
    (letter,) = harness.parked(new)
    assert (letter.payload, letter.state, harness.hold_count(new)) == (b"not JSON", "DEAD", 1)
    assert "JSONDecodeError" in letter.error


@on_kafka
@pytest.mark.parametrize("database", ["postgres", "mysql", "sqlite"], indirect=True)
def test_a_message_that_cannot_be_parsed_stays_ahead_of_the_events_of_its_key(
    harness: ConsumerHarness, broker: RawKafka
) -> None:
    def parse(message: ForeignMessage, unreadable: set[int]) -> ParsedMessage:
        n = json.loads(message.body)["n"]
        assert n not in unreadable
        return ParsedMessage(id=n, type=TYPE)

    producer = Producer({"bootstrap.servers": bootstrap_of(broker.broker)})
    for n in range(1, 6):
        producer.produce(harness.source, json.dumps({"n": n}).encode(), key="order-7")
    assert producer.flush(WAIT) == 0

    broken = harness.recording_consumer()
    broken.message_parser(partial(parse, unreadable={1, 3}))
    consume(harness, broken, 5)
    assert harness.notes() == []

    corrected = harness.recording_consumer(broken.name)
    corrected.message_parser(partial(parse, unreadable=set()))
    with corrected.start() as running:
        for letter in harness.dead_letters(corrected):
            harness.act(corrected, "replay", letter.event_id)
        running.wait_until(lambda: not harness.parked(corrected), WAIT)
    assert harness.notes() == ["1", "2", "3", "4", "5"]


@on_rabbitmq
def test_a_replayed_message_without_a_key_does_not_hold_the_other_replayed_messages(
    harness: ConsumerHarness, broker: Any
) -> None:
    for body in (b"one", b"two", b"three"):
        broker.send_raw(harness.source, body)
    consume(harness, old := harness.recording_consumer(), 3)

    for letter in harness.dead_letters(old):
        harness.act(old, "replay", letter.event_id)
    with harness.recording_consumer(old.name).start() as running:
        running.wait_until(lambda: len(harness.dead_letters(old)) == 3, WAIT)


@on_rabbitmq
def test_a_canary_is_followed_to_the_id_that_the_parser_finds(harness: ConsumerHarness, broker: Any) -> None:
    send_alarms(broker, harness.source, [5])
    consume(harness, consumer := harness.recording_consumer(), 1)
    consumer.message_parser(lambda _: ParsedMessage(id=5, type=TYPE, payload={"wrong": True}))
    snapshot, _ = take_snapshot(Owner(Transactions(harness.database), consumer.name), FailureFilter())
    with consumer.start():
        _, canary = replay_first(Transactions(harness.database), snapshot, WAIT, by="ann", reason="")
    assert canary is not None
    assert (producer_ids([canary.event_id]), canary.has_failed) == (["5"], True)


def run_java(program: str, version: str, coordinates: list[str], *arguments: str) -> None:
    jars = maven.jars(Layout.of_checkout(), f"{program}-{version}", *coordinates)
    command = ["java", "-cp", f"{jars}/*", str(Path(__file__).with_name(f"{program}.java")), *arguments]
    java = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert java.returncode == 0, java.stderr


@pytest.mark.long
@pytest.mark.timeout(1_200)
@on_rabbitmq
def test_messages_from_spring_amqp(harness: ConsumerHarness, broker: RawRabbit) -> None:
    spring = f"org.springframework.amqp:spring-rabbit:{SPRING_VERSION}"
    libraries = [spring, "com.fasterxml.jackson.core:jackson-databind:2.18.3"]
    run_java("SpringProducer", SPRING_VERSION, libraries, broker.broker.partition("?")[0], queue_name(harness.source))
    consume(harness, consumer := harness.recording_consumer(), 6)
    assert sorted(producer_ids(harness.effects())) == ["bytes", "object", "text"]

    @consumer.message_parser
    def parse(message: ForeignMessage) -> ParsedMessage:
        assert "__TypeId__" in message.headers
        return ParsedMessage(id=message.id or json.loads(message.body)["eventId"], type=TYPE)

    replay_all(harness, consumer)
    assert sorted(harness.notes()) == ["1", "2", "3", "4", "5"]


@pytest.mark.long
@pytest.mark.timeout(1_200)
@on_kafka
def test_debeziums_outbox_messages_need_only_a_type(harness: ConsumerHarness, broker: RawKafka) -> None:
    versions = connect.VERSIONS
    libraries = [f"org.apache.kafka:connect-{name}:{versions['connect']}" for name in ("json", "transforms")]
    libraries.append(f"io.debezium:debezium-connector-postgres:{versions['debezium']}")
    run_java("DebeziumProducer", "-".join(versions.values()), libraries, bootstrap_of(broker.broker), harness.source)
    sent_before = datetime.now(UTC)
    events = collect(consumer := harness.consumer())
    consumer.message_parser(lambda _: ParsedMessage(type=TYPE))
    consume(harness, consumer, 4)
    received = [(event.headers["originalId"], event.key, event.payload.n) for event in events]
    assert received == [(f"row-{n}", "7", n) for n in range(4)]
    assert all(event.occurred_at < sent_before for event in events)
