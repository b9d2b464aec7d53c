"""The codecs work with Confluent's own classes, and a failing registry delays only the events that need it."""

import json
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import confluent_kafka
import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient, record_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import (
    Consumer,
    ConsumerSettings,
    Event,
    FailurePolicy,
    Outbox,
    ParsedMessage,
    Received,
    RetryPolicy,
    SchemaRegistry,
    relay_for,
)
from pillarbox.core.consumer.handlers.decoding import decode_payload
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.errors import SchemaLookupError
from pillarbox.events.schemas import lookups
from pillarbox_lab.proxy import FaultProxy
from services.access import bootstrap_of
from services.waiting import wait_until
from tests.support.brokers.memory_source import MemoryBroker
from tests.support.cli.shop import Shop
from tests.support.deadlines import FOREVER
from tests.support.outbox.encoding import encode
from tests.support.outbox.state_query import DELIVERIES
from tests.support.plugins.services_fixtures import MakeTopic
from tests.support.servers.schema_registry import (
    ON_APICURIO,
    SCHEMA_V1,
    SCHEMA_V2,
    declare_avro,
    declare_protobuf,
    record,
    small_registry,
)

BY_RECORD_NAME = {"subject.name.strategy": record_subject_name_strategy}
LONG_TIMEOUT = {"timeout": 60}


@pytest.fixture
def shop(sqlite_url: str) -> Shop:
    return Shop.create(sqlite_url, "database")


def create_consumer(database: Any, broker: Any, *sources: str, retry: RetryPolicy = RetryPolicy()) -> Consumer:
    settings, failures = ConsumerSettings(workers=2), FailurePolicy(retry=retry)
    name = f"c-{uuid4().hex}"
    return Consumer(name, database=database, broker=broker, sources=sources, settings=settings, failures=failures)


def resolve_avro(url: str) -> Any:
    """Return the class of a producer, which shares no cache with the test's consumer."""
    registry = SchemaRegistry(url, LONG_TIMEOUT)
    registry.resolve_schemas(cls := declare_avro(registry))
    return cls


def test_confluents_classes_read_our_records_and_would_write_the_same_bytes(
    shop: Shop, registry_url: str, kafka_url: str, make_topic: MakeTopic
) -> None:
    topic, registry, engine = (
        make_topic(1),
        SchemaRegistry(registry_url, LONG_TIMEOUT),
        create_own_engine(shop.database),
    )
    created = declare_avro(registry)(1)
    refunded = declare_protobuf(registry, "OrderRefunded")(cents=3)
    paid = declare_protobuf(registry, "OrderPaid")(total={"cents": 7}, at={"seconds": 1})
    registry.resolve_schemas(type(created), type(refunded), type(paid))
    with engine.begin() as connection:
        Outbox().add_all(connection, [Event(payload, key="a") for payload in (created, refunded, paid)], topic)
    with relay_for(engine, kafka_url).running():
        wait_until(lambda: shop.rows(f"SELECT status FROM {DELIVERIES}") == [("SENT",)] * 3, interval=0.05)
    engine.dispose()
    reader = confluent_kafka.Consumer({"bootstrap.servers": bootstrap_of(kafka_url), "group.id": topic})
    reader.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    bodies = [message.value() for message in reader.consume(3, 60)]
    reader.close()
    assert bodies == [bytes(payload) for (payload,) in shop.rows("SELECT payload FROM pillarbox_event ORDER BY id")]
    context = SerializationContext(topic, MessageField.VALUE)
    settings = BY_RECORD_NAME | {"auto.register.schemas": False}
    with SchemaRegistryClient({"url": registry_url, **LONG_TIMEOUT}) as client:
        assert AvroDeserializer(client, conf=BY_RECORD_NAME)(bodies[0], context) == {"cents": 1}
        assert AvroSerializer(client, json.dumps(SCHEMA_V1), conf=settings)({"cents": 1}, context) == bodies[0]
        for payload, body in zip((refunded, paid), bodies[1:], strict=True):
            assert ProtobufDeserializer(type(payload), BY_RECORD_NAME, client)(body, context) == payload
            assert ProtobufSerializer(type(payload), client, settings)(payload, context) == body


def test_a_parser_chooses_the_type_of_confluents_records_by_topic_or_header(
    shop: Shop, registry_url: str, kafka_url: str, make_topic: MakeTopic
) -> None:
    topic, registry = make_topic(1), SchemaRegistry(registry_url, LONG_TIMEOUT)
    created, paid = declare_avro(registry, SCHEMA_V2), declare_protobuf(registry, "OrderPaid")
    producer = confluent_kafka.Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    context, payment = SerializationContext(topic, MessageField.VALUE), paid(total={"cents": 7})
    with SchemaRegistryClient({"url": registry_url, **LONG_TIMEOUT}) as client:
        order = AvroSerializer(client, json.dumps(SCHEMA_V1), conf=BY_RECORD_NAME)({"cents": 1}, context)
        producer.produce(topic, order, "a")
        body = ProtobufSerializer(paid, client, BY_RECORD_NAME)(payment, context)
        producer.produce(topic, body, "a", headers={"kind": "OrderPaid"})
    assert producer.flush(60) == 0
    consumer, received = create_consumer(shop.database, kafka_url, topic), []
    types = {topic: "order.created"}
    consumer.message_parser(lambda message: ParsedMessage(type=message.headers.get("kind", types[message.source])))
    for cls in (created, paid):
        consumer.on(cls)(lambda event: received.append(event.payload))
    with consumer.start(60):
        wait_until(
            lambda: consumer.stats.applied == 2, what=lambda: str(shop.rows("SELECT error FROM pillarbox_inbox_parked"))
        )
    assert received == [created(1, "EUR"), payment]


@pytest.mark.parametrize("kind", ["avro", "protobuf"])
def test_the_subject_is_an_argument_and_registering_can_be_turned_off(registry_url: str, kind: str) -> None:
    registry = SchemaRegistry(registry_url, LONG_TIMEOUT)
    options = {"subject": f"{kind}-value"}
    cls = declare_avro(registry, **options) if kind == "avro" else declare_protobuf(registry, "Other", **options)
    with pytest.raises(SchemaLookupError, match=f"'{kind}-value'"):
        registry.resolve_schemas(cls, register=False)
    registry.resolve_schemas(cls)
    registered = encode(cls(1) if kind == "avro" else cls()).payload
    registry.resolve_schemas(cls, register=False)
    assert encode(cls(1) if kind == "avro" else cls()).payload == registered
    with SchemaRegistryClient({"url": registry_url, **LONG_TIMEOUT}) as client:
        assert client.get_version(f"{kind}-value", 1).schema_id == int.from_bytes(registered[1:5], "big")


@pytest.mark.parametrize("registry_url", [pytest.param("apicurio", marks=ON_APICURIO)], indirect=True)
def test_an_incompatible_schema_stops_the_producer_at_start_up(registry_url: str) -> None:
    resolve_avro(registry_url)
    with SchemaRegistryClient({"url": registry_url, **LONG_TIMEOUT}) as client:
        client.set_compatibility("shop.OrderCreated", "BACKWARD")
    registry = SchemaRegistry(registry_url, LONG_TIMEOUT)
    with pytest.raises(SchemaLookupError, match="409"):
        registry.resolve_schemas(declare_avro(registry, record(cents="long", note="string")))


def test_a_writers_avro_schema_may_refer_to_other_subjects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "WAIT_SECONDS", FOREVER)
    with small_registry() as server, SchemaRegistryClient({"url": server.url}) as client:
        client.register_schema("note", Schema(json.dumps(record("Note", text="string")), "AVRO"))
        references = [SchemaReference("shop.Note", "note", 1)]
        schema = Schema(json.dumps(record(note="shop.Note", cents="long")), "AVRO", references)
        body = b"\0" + client.register_schema("order", schema).to_bytes(4, "big") + b"\2a\x0e"
        message = encode(body, type="order.created", content_type="application/avro")
        assert decode_payload(message, declare_avro(SchemaRegistry(server.url))).cents == 7


@pytest.mark.parametrize("fault", ["refuse", "freeze"])
def test_an_outage_causes_ordinary_retries_in_order_while_other_keys_continue(
    shop: Shop, registry_url: str, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(lookups, "FAILURE_SECONDS", 0.1)
    broker, cls, received = MemoryBroker(), resolve_avro(registry_url), []
    for message in (encode(cls(1), key="a"), encode(2, type="json", key="a"), encode(3, type="json", key="b")):
        broker.send(message)
    consumer = create_consumer(
        shop.database, broker.resolved, "orders", retry=RetryPolicy(base=0.1, cap=0.2, max_attempts=9_999)
    )
    with FaultProxy("127.0.0.1", urlsplit(registry_url).port) as proxy:
        getattr(proxy, fault)()
        reader = declare_avro(SchemaRegistry(proxy.through(registry_url), {"timeout": 2}))
        consumer.on(reader)(lambda event: received.append(event.payload.cents))
        consumer.on("json")(lambda event: received.append(event.payload))
        with consumer.start():
            failed = "SELECT 1 FROM pillarbox_inbox_parked WHERE attempts > 0 AND error LIKE '%%PB-190%%'"
            wait_until(lambda: received and shop.rows(failed), interval=0.05)
            assert received == [3]
            proxy.heal()
            wait_until(lambda: len(received) == 3)
    assert received == [3, 1, 2]


@pytest.mark.parametrize(
    ("error", "schema_ids", "count"),
    [
        pytest.param((403, 40301), 1, 1_000, id="one is denied", marks=pytest.mark.long),
        pytest.param((404, 40403), 1_000, 1_000, id="many are unknown", marks=pytest.mark.long),
        pytest.param(None, 1_000, 1_000, id="many hang", marks=pytest.mark.long),
        pytest.param(None, 150, 150, id="more hang than the consumer can buffer"),
    ],
)
def test_many_records_without_a_schema_do_not_stop_other_keys(
    shop: Shop, error: tuple[int, int] | None, schema_ids: int, count: int
) -> None:
    broker, received = MemoryBroker(), []
    for number in range(count):
        body = b"\0" + (number % schema_ids).to_bytes(4, "big") + b"\2"
        broker.send(encode(body, type="order.created", key=str(number), content_type="application/avro"))
    broker.send(encode({}, type="json", key="other"))
    consumer = create_consumer(shop.database, broker.resolved, "orders", retry=RetryPolicy(base=600, jitter=False))
    with small_registry() as server:
        if error is None:
            server.responding.clear()
        server.error = error
        consumer.on(declare_avro(SchemaRegistry(server.url)))(lambda event: received.append(event.key))
        consumer.on("json")(lambda event: received.append(event.key))
        with consumer.start():
            wait_until(lambda: consumer.stats.acknowledged == count + 1 and received, what=lambda: str(consumer.stats))
    assert received == ["other"]
    assert shop.rows("SELECT attempts, COUNT(*) FROM pillarbox_inbox_parked GROUP BY attempts") == [(1, count)]
    assert consumer.stats.dead == 0


def test_an_async_consumer_runs_other_handlers_while_it_waits_for_the_registry(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "WAIT_SECONDS", FOREVER)
    broker, keys = MemoryBroker(), []
    with small_registry() as server:
        broker.send(encode(resolve_avro(server.url)(1), key="a"))
        server.requests.clear()
        server.responding.clear()
        engine = create_async_engine(shop.database.replace("sqlite:", "sqlite+aiosqlite:"))
        consumer = create_consumer(engine, broker.resolved, "orders")

        @consumer.on(declare_avro(SchemaRegistry(server.url, {"timeout": FOREVER})))
        @consumer.on("json")
        async def record_key(event: Received) -> None:
            keys.append(event.key)

        with consumer.start():
            try:
                wait_until(lambda: server.requests)
                broker.send(encode({}, type="json", key="b"))
                wait_until(lambda: keys)
            finally:
                server.responding.set()
            wait_until(lambda: consumer.stats.applied == 2)
    assert keys == ["b", "a"]
