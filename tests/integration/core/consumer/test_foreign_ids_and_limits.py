"""Different messages from other producers stay different, and no message can stop a consumer."""

import json
import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from uuid import uuid4

import pika
import pytest
from confluent_kafka import Producer
from sqlalchemy import Engine, make_url, text

from pillarbox import Event, ForeignMessage, Outbox, ParsedMessage, Received
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.ops.debezium.connect import ConnectClient, Connector
from pillarbox_lab.conformance.consumer_harness import WAIT, ConsumerHarness, Thing
from services.access import bootstrap_of
from services.own_connect import kafka_connect
from tests.support.brokers.raw_messages import BODY, RawKafka, RawNats, RawRabbit
from tests.support.brokers.raw_messages import broker as broker
from tests.support.cli.fixtures import inline as inline
from tests.support.cli.processes import Inline
from tests.support.consumer.commands import run_command
from tests.support.consumer.other_producers import TYPE, collect, consume, on_kafka, on_rabbitmq, replay_all
from tests.support.consumer.shared_database import shared_database
from tests.support.ops.debezium import open_debezium_harness
from tests.support.servers.rabbitmq_broker import queue_name


@pytest.fixture(scope="module")
def database(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with shared_database(request, getattr(request, "param", "postgres"), tmp_path_factory) as engine:
        yield engine


@pytest.fixture
def harness(broker: Any, database: Engine) -> ConsumerHarness:
    return ConsumerHarness(broker, database)


def produce(broker: RawKafka, topic: str, records: list[tuple[bytes | None, bytes | None, dict[str, Any]]]) -> None:
    """Send records, each as its key, value and headers, to one partition."""
    producer = Producer({"bootstrap.servers": bootstrap_of(broker.broker)})
    for key, value, headers in records:
        producer.produce(topic, value, key, partition=0, headers=headers)
    assert producer.flush(WAIT) == 0


def identity(event_id: object) -> dict[str, str]:
    return {"id": str(event_id), "eventType": TYPE}


@pytest.mark.long
@pytest.mark.timeout(600)
@on_kafka
def test_two_debezium_outbox_tables_with_serial_ids_lose_nothing_and_our_events_keep_their_id(
    harness: ConsumerHarness, broker: RawKafka, postgres_url: str, inline: Inline
) -> None:
    url, name = make_url(postgres_url), f"foreign_{uuid4().hex[:12]}"
    tables = {"order_outbox": broker.new_source(), "payment_outbox": broker.new_source()}
    settings = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": url.host,
        "database.port": url.port,
        "database.dbname": url.database,
        "database.user": url.username,
        "database.password": url.password or "",
        "plugin.name": "pgoutput",
        "topic.prefix": name,
        "slot.name": name,
        "publication.name": name,
        "slot.drop.on.stop": "true",
        "table.include.list": r"public\.(order|payment)_outbox",
        "publication.autocreate.mode": "filtered",
        "transforms": "outbox",
        "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.route.topic.replacement": "${routedByValue}",
        "transforms.outbox.table.fields.additional.placement": "type:header:eventType",
        **dict.fromkeys(("key.converter", "value.converter"), "org.apache.kafka.connect.json.JsonConverter"),
    }
    with ExitStack() as stack:
        connect = stack.enter_context(kafka_connect(broker.broker))
        ours = stack.enter_context(
            open_debezium_harness(inline, connect, postgres_url, broker.broker, harness.source, "")
        )
        ours.register("--no-plugin")
        with ours.engine.begin() as connection:
            added = Outbox().add(connection, Event({"n": 0}, type=TYPE, key="7"), harness.source)
            for table, topic in tables.items():  # Only the topic and the payload differ between the tables.
                columns = "aggregatetype text, aggregateid text, type text, payload jsonb, id bigserial PRIMARY KEY"
                connection.execute(text(f"CREATE TABLE {table} ({columns})"))
                rows = "SELECT :topic, n, :type, jsonb_build_object('n', n) FROM generate_series(1, 100) AS n"
                connection.execute(text(f"INSERT INTO {table} {rows}"), {"topic": topic, "type": TYPE})
        connector = Connector(ConnectClient(connect), name)
        connector.create({setting: str(value) for setting, value in settings.items()})
        stack.callback(connector.delete)
        connector.start()
        events = collect(consumer := harness.consumer(sources=[harness.source, *tables.values()]))
        with consumer.start() as running:
            running.wait_until(lambda: consumer.stats.acknowledged >= 201 and not harness.parked(consumer), 120)
    assert Counter(event.source for event in events) == {harness.source: 1, **dict.fromkeys(tables.values(), 100)}
    assert [event.id for event in events if event.source == harness.source] == [str(added.id)]
    assert all(event.headers["originalId"] == str(event.payload.n) for event in events if event.payload.n)


@on_rabbitmq
def test_events_that_share_an_order_number_as_message_id_are_each_handled_once(
    harness: ConsumerHarness, broker: RawRabbit
) -> None:
    events = collect(consumer := harness.consumer())
    consumer.on("thing.paid")(lambda event: events.append(event))
    for _ in range(2):
        for order in range(50):
            for event_type in (TYPE, "thing.paid"):
                properties = pika.BasicProperties(message_id=str(order), type=event_type)
                broker.channel.basic_publish("", queue_name(harness.source), BODY, properties)
    consume(harness, consumer, 200)
    assert len(events) == len({event.id for event in events}) == 100
    assert Counter(event.headers["originalId"] for event in events) == {str(order): 2 for order in range(50)}


@on_kafka
def test_a_failed_event_with_a_binary_key_blocks_only_that_key_and_is_found_by_the_producers_id(
    harness: ConsumerHarness, broker: RawKafka, inline: Inline
) -> None:
    keys = [customer.to_bytes(8) for customer in range(0x8080, 0x8080 + 300)]  # Java's LongSerializer
    keys += [keys[0].decode(errors=errors).encode() for errors in ("replace", "backslashreplace")]
    keys += [b"bytes~" + keys[0].hex().encode(), keys[0]]
    produce(broker, harness.source, [(key, b'{"n":%d}' % n, identity(f"订单_{n}")) for n, key in enumerate(keys)])
    consumer, handled = harness.consumer(), list[str | None]()

    @consumer.on(TYPE, atomic=True)
    def handle(event: Received[Thing]) -> None:
        assert event.payload.n
        handled.append(event.key)

    consume(harness, consumer, len(keys))
    assert [row.state for row in harness.parked(consumer)] == ["DEAD", "HELD"]
    assert len(set(handled)) == len(keys) - 2
    event_id, url = harness.dead_letters(consumer)[0].event_id, harness.database.url.render_as_string(False)
    for producer_id, is_found in (("订单_0", True), ("付款_0", False)):  # Both IDs give the same prefix.
        assert (event_id in inline.run("find", producer_id, "--json", "--database", url).out) == is_found
    assert f"failures replay '{event_id}'" in run_command(harness, "trace", event_id, "--json")


@on_kafka
def test_ids_that_a_parser_takes_from_a_binary_header_are_not_mistaken_for_duplicates(
    harness: ConsumerHarness, broker: RawKafka
) -> None:
    produce(broker, harness.source, [(b"7", BODY, {"row": row.to_bytes(8)}) for row in (127, 128, 129)])
    consumer = harness.recording_consumer(keep_order=False)
    consumer.message_parser(lambda message: ParsedMessage(id=message.headers["row"], type=TYPE))
    consume(harness, consumer, 3)
    assert (consumer.stats.applied, consumer.stats.duplicates) == (1, 0)
    assert ["not UTF-8" in row.error for row in harness.dead_letters(consumer)] == [True, True]


@pytest.mark.parametrize("broker", ["nats"], indirect=True)
def test_equal_ids_on_two_subjects_of_one_pattern_are_different_events(
    harness: ConsumerHarness, broker: RawNats
) -> None:
    stream = broker.streams.make("{}.>")
    for region in ("eu", "us", "eu"):
        broker.send_with_headers(f"{stream}.{region}", [({b"id": b"1", b"eventType": TYPE.encode()}, BODY)])
    events = collect(consumer := harness.consumer(sources=[f"{stream}.*"]))
    consume(harness, consumer, 3)
    assert sorted(event.headers["nats_subject"] for event in events) == [f"{stream}.eu", f"{stream}.us"]


@on_rabbitmq
def test_trace_accepts_the_uuid_that_another_producer_has_sent(harness: ConsumerHarness, broker: RawRabbit) -> None:
    properties = pika.BasicProperties(message_id=str(uuid4()), type=TYPE)
    broker.channel.basic_publish("", queue_name(harness.source), BODY, properties)
    consume(harness, harness.recording_consumer(), 1)
    trace = json.loads(run_command(harness, "trace", properties.message_id, "--json"))
    assert [trace["event_id"]] == harness.effects() != [properties.message_id]


@on_kafka
def test_kafka_records_without_an_id_are_handled_and_tombstones_are_dropped(
    harness: ConsumerHarness, broker: RawKafka
) -> None:
    records = [(b"7", BODY, {}), (b"7", BODY, {}), (b"7", None, {}), (b"deleted", None, {}), (b"7", b"", {})]
    produce(broker, harness.source, records)

    def parse(message: ForeignMessage) -> ParsedMessage:
        if message.key == "deleted":
            return ParsedMessage(type=TYPE, payload={"n": 0})
        return ParsedMessage(type=TYPE if message.body else None)

    ids = []
    for consumer in (harness.consumer(), harness.consumer()):  # The second group reads the same records again.
        events = collect(consumer)
        consumer.message_parser(parse)
        consume(harness, consumer, len(records))
        assert sorted(event.payload.n for event in events) == [0, 1, 1]
        assert (consumer.stats.dropped, consumer.stats.dead) == (1, 1), "an empty value is not a tombstone"
        ids.append({event.id for event in events})
    assert ids[0] == ids[1]


@on_kafka
def test_a_consumer_is_empty_if_its_topic_ends_in_transaction_markers_or_aborted_records(
    harness: ConsumerHarness, broker: RawKafka
) -> None:
    topic = broker.make_topic(partitions := 34)  # more partitions than are examined at once
    producer = Producer({"bootstrap.servers": bootstrap_of(broker.broker), "transactional.id": topic})
    producer.init_transactions(60)
    for end, numbers in ((producer.commit_transaction, range(1, partitions)), (producer.abort_transaction, range(3))):
        producer.begin_transaction()
        for number in numbers:
            producer.produce(topic, BODY, partition=number, headers=identity(uuid4()))
        assert producer.flush(60) == 0
        end(60)
    consumer = harness.recording_consumer(sources=[topic])
    with consumer.start() as running:
        running.wait_until(runtime_of(consumer).is_empty, WAIT)
        assert consumer.stats.applied == partitions - 1

        consumer.pause()  # A record behind the markers must still count, also in the partition with the least lag.
        running.wait_until(lambda: consumer.health().details["paused"], WAIT)
        producer.begin_transaction()
        producer.produce(topic, BODY, partition=5, headers=identity(uuid4()))
        assert producer.flush(60) == 0
        assert not runtime_of(consumer).is_empty(), "the transaction is still open"
        producer.commit_transaction(60)
        assert not runtime_of(consumer).is_empty() or consumer.stats.applied == partitions


@on_kafka
@pytest.mark.parametrize("database", ["mysql57"], indirect=True)
def test_a_record_with_a_huge_header_or_key_becomes_a_dead_letter_and_other_keys_continue(
    harness: ConsumerHarness, broker: RawKafka
) -> None:
    blob = b"\1" * 300_000
    records = [(b"a", b'{"n":"many"}', identity(1) | {"blob": blob, "tenant": "acme"}), (b"a", BODY, identity(2))]
    records += [(blob + suffix, BODY, identity(3)) for suffix in (b"x", b"y")]
    produce(broker, harness.source, [*records, (b"b", BODY, identity(4))])
    consume(harness, consumer := harness.recording_consumer(on_malformed="drop"), 5)
    replay_all(harness, consumer)
    assert (harness.notes(), consumer.stats.database_unavailable) == (["1"], 0)
    by_key = {(json.loads(row.message_key), row.state): row for row in harness.parked(consumer)}
    assert (by_key.keys(), len(harness.parked(consumer))) == ({("a", "DEAD"), ("a", "HELD"), (None, "DEAD")}, 4)
    letter = by_key["a", "DEAD"]
    assert "cut off the header 'blob'" in letter.error
    assert "cut off the key" in by_key[None, "DEAD"].error
    assert json.loads(letter.headers).items() >= {"originalId": "1", "eventType": TYPE, "tenant": "acme"}.items()


@on_rabbitmq
@pytest.mark.parametrize("on_malformed", ["dead_letter", "drop"])
def test_a_flood_of_malformed_messages_is_logged_once(
    harness: ConsumerHarness, broker: RawRabbit, caplog: pytest.LogCaptureFixture, on_malformed: str
) -> None:
    for n in range(50):
        broker.send_raw(harness.source, b"%d" % n)
    consume(harness, harness.recording_consumer(on_malformed=on_malformed, max_parked=50), 50)
    lines = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert sum("no event type" in line for line in lines) == 1
    stopped = [line for line in lines if "fetching has stopped" in line]
    assert {"`pillarbox status`" in line for line in stopped} == ({True} if on_malformed == "dead_letter" else set())
