"""Relays and consumers use a schema registry, wait during its outages, and work with plain Confluent clients."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, make_dataclass
from pathlib import Path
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
    AvroCodec,
    Consumer,
    ConsumerSettings,
    Event,
    FailurePolicy,
    Outbox,
    Pillarbox,
    Received,
    Relay,
    RelaySettings,
    RetryPolicy,
    event_type,
    relay_for,
)
from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.brokers.memory.source import MemoryBroker
from pillarbox.config import load
from pillarbox.db.connections.engines import relay_engine, sqlite_engine
from pillarbox.inbox.operator_actions import Operator, act
from pillarbox.schemas.payloads import add_schema_id, read_record_names
from pillarbox.schemas.registry import SchemaRegistry
from pillarbox.schemas.stored import STORED_AVRO
from pillarbox.wiring.relays import build_relay
from pillarbox_lab.proxy import FaultProxy
from tests.acceptance.processes import Inline
from tests.acceptance.shop import Shop
from tests.deadlines import FOREVER
from tests.integration.schemas.conftest import ON_APICURIO
from tests.schemas import (
    SCHEMA_V1,
    OrderCreated,
    OrderCreatedV2,
    OrderPaid,
    OrderRefunded,
    OrderShipped,
    needs_registry_client,
    record,
    small_registry,
)
from tests.servers import bootstrap_of
from tests.services_fixtures import MakeTopic
from tests.unit.schemas.test_avro_resolution import named
from tests.unit.schemas.test_codecs import encode
from tests.waiting import wait_until

pytestmark = needs_registry_client

ONE_ATTEMPT = RetryPolicy(max_attempts=1)
BY_RECORD_NAME = {"subject.name.strategy": record_subject_name_strategy}


@pytest.fixture
def shop(sqlite_url: str) -> Shop:
    return Shop.create(sqlite_url, "memory:")


def add(shop: Shop, *events: Event[Any], to: str = "orders") -> list[str]:
    engine = relay_engine(shop.database)
    with engine.begin() as connection:
        queued = Outbox().add_all(connection, events, to)
    engine.dispose()
    return [str(event.id) for event in queued]


def create_relay(shop: Shop, broker: Any, url: str | None) -> Relay:
    settings = RelaySettings(retry=ONE_ATTEMPT, due_interval=0.05, poll_max=0.05)
    return relay_for(shop.database, broker, settings, schema_registry=url)


def create_consumer(shop: Shop, broker: Any, url: str, topic: str = "orders") -> tuple[Consumer, list[Received[Any]]]:
    received: list[Received[Any]] = []
    consumer = Pillarbox(shop.database, broker="memory:", schema_registry=url).consumer(
        f"c-{uuid4().hex}",
        sources=[topic],
        broker=broker,
        settings=ConsumerSettings(batch=10),
        failures=FailurePolicy(
            retry=ONE_ATTEMPT, on_malformed="drop", on_unknown_type="dead_letter", unknown_type_wait=0
        ),
    )
    consumer.on_batch(OrderCreatedV2, atomic=True)(lambda events: received.extend(events))
    consumer.on(OrderShipped, atomic=True)(lambda event: received.append(event))
    return consumer, received


def publish_form(payload: object, url: str, **options: Any) -> Any:
    """Return the message that a relay would publish."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("pillarbox.schemas.lookups.WAIT_SECONDS", FOREVER)
        return add_schema_id(encode(payload, **options), SchemaRegistry(f"{url}?timeout=60"))


def read_finding(inline: Inline, shop: Shop, cause: str) -> str:
    findings = inline.run("status", "--database", shop.database, "--json").json["findings"]
    return " ".join(line for finding in findings if finding["cause"] == cause for line in finding["evidence"])


@contextmanager
def proxy_to(url: str) -> Iterator[FaultProxy]:
    with FaultProxy("127.0.0.1", urlsplit(url).port) as proxy:
        yield proxy


@pytest.mark.parametrize("fault", ["refuse", "freeze"])
def test_an_outage_delays_only_the_keys_that_need_the_registry_and_uses_no_attempts(
    shop: Shop, registry_url: str, inline: Inline, fault: str
) -> None:
    publisher = MemoryPublisher()
    with proxy_to(registry_url) as proxy:
        getattr(proxy, fault)()
        first, second, other_key = add(
            shop, Event(OrderCreated(1), key="a"), *(Event({}, type="json", key=key) for key in "ab")
        )
        with create_relay(shop, publisher, proxy.through(registry_url) + "?timeout=1").started():
            wait_until(lambda: "is unavailable" in read_finding(inline, shop, "schema-registry"), interval=0.2)
            wait_until(lambda: publisher.arrived)
            assert [message.event_id for message in publisher.arrived] == [other_key]
            assert shop.rows("SELECT DISTINCT attempts FROM outbox_parked") == [(0,)]
            proxy.heal()
            wait_until(lambda: len(publisher.arrived) == 3)
    assert [message.event_id for message in publisher.arrived] == [other_key, first, second]
    assert publisher.arrived[1].content_type == "application/avro; framing=confluent"


def test_a_relay_without_a_registry_says_so_and_publishes_nothing(shop: Shop, inline: Inline) -> None:
    add(shop, Event(OrderCreated(1)))
    with create_relay(shop, publisher := MemoryPublisher(), None).started():
        wait_until(lambda: "the relay has none" in read_finding(inline, shop, "schema-registry"), interval=0.2)
    assert publisher.arrived == []


def test_a_relay_reads_the_registry_from_its_settings(shop: Shop, tmp_path: Path) -> None:
    add(shop, Event(OrderCreated(1)))
    with small_registry() as server:
        (config := tmp_path / "settings.toml").write_text(f'schema_registry = "{server.url}"')
        with build_relay(load({}, shop.env, file=config).config) as relay, relay.started():
            wait_until(lambda: shop.rows("SELECT status FROM outbox_status") == [("SENT",)], interval=0.05)


def test_a_relay_that_may_not_register_waits_until_the_schema_is_registered(
    shop: Shop, registry_url: str, inline: Inline
) -> None:
    add(shop, Event(OrderCreated(1)))
    with create_relay(shop, publisher := MemoryPublisher(), f"{registry_url}?auto.register.schemas=false").started():
        wait_until(lambda: "subject 'order.created'" in read_finding(inline, shop, "schema-registry"), interval=0.2)
        with SchemaRegistryClient({"url": registry_url}) as client:
            schema_id = client.register_schema("order.created", Schema(json.dumps(SCHEMA_V1), "AVRO"))
        wait_until(lambda: publisher.arrived)
    assert publisher.arrived[0].payload == b"\0" + schema_id.to_bytes(4, "big") + b"\2"


def test_rejected_and_invalid_events_become_dead_letters_that_the_cli_shows(shop: Shop, inline: Inline) -> None:
    invalid = Event(b"\0\0\0\1xy", type="order.created", content_type=STORED_AVRO)
    paid_id, invalid_id = add(shop, Event(OrderPaid(total={"cents": 7})), invalid)
    with small_registry() as server:
        server.error = (409, 409)
        with create_relay(shop, MemoryPublisher(), server.url).started():
            wait_until(lambda: shop.rows("SELECT state FROM outbox_parked") == [("DEAD",), ("DEAD",)], interval=0.05)
    assert "rejected the schema for the subject 'order.paid'" in read_finding(inline, shop, "dead-letters")
    paid, invalid = (
        inline.run("failures", "show", event_id, "--database", shop.database, "--json").json["message"]
        for event_id in (paid_id, invalid_id)
    )
    assert (json.loads(paid["payload"]), invalid["payload"]) == ({"total": {"cents": "7"}}, None)


@pytest.mark.parametrize("registry_url", [pytest.param("apicurio", marks=ON_APICURIO)], indirect=True)
def test_compatibility_is_checked_for_each_event_type_and_old_events_keep_their_schema(
    shop: Shop, registry_url: str, inline: Inline
) -> None:
    @event_type("order.created", codec=AvroCodec(record(cents="string"), registry=True))
    @dataclass
    class Incompatible:
        cents: str

    old_prefix = publish_form(OrderCreated(1), registry_url).payload[:5]
    with SchemaRegistryClient({"url": registry_url}) as client:
        client.set_compatibility("order.created", "BACKWARD")
    payloads = [OrderCreatedV2(2, "USD"), OrderCreated(3), Incompatible("4")]
    add(shop, *(Event(payload, key="a") for payload in payloads), Event(Incompatible("5"), type="other"))
    with create_relay(shop, publisher := MemoryPublisher(), registry_url).started():
        wait_until(lambda: "PB-191" in read_finding(inline, shop, "dead-letters"), interval=0.2)
        wait_until(lambda: len(publisher.arrived) == 3)
    assert [item.payload[:5] == old_prefix for item in publisher.arrived if item.key] == [False, True]


def test_a_consumer_waits_in_order_during_an_outage_and_reads_an_older_schema(shop: Shop, registry_url: str) -> None:
    broker = MemoryBroker()
    broker.send(publish_form(OrderCreated(1), registry_url, key="a"))
    for key in "ab":
        broker.send(encode(OrderShipped(email=key), key=key))
    with proxy_to(registry_url) as proxy:
        proxy.refuse()
        consumer, received = create_consumer(shop, broker, proxy.through(registry_url))
        with consumer.start():
            wait_until(lambda: received and "PB-190" in "".join(consumer.health().problems))
            assert [event.key for event in received] == ["b"]
            proxy.heal()
            wait_until(lambda: consumer.stats.applied == 3 and consumer.health().ready)
    assert [event.payload for event in received[1:]] == [OrderCreatedV2(1, "EUR"), OrderShipped(email="a")]
    assert (consumer.stats.retried, consumer.stats.dead) == (0, 0)


def test_an_async_consumer_runs_other_handlers_while_it_waits_for_the_registry(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.schemas.lookups.WAIT_SECONDS", FOREVER)
    broker, keys = MemoryBroker(), []
    with small_registry() as server:
        broker.send(publish_form(OrderCreated(1), server.url, key="a"))
        server.requests.clear()
        server.responding.clear()
        consumer = Consumer(
            "async",
            database=create_async_engine(shop.database.replace("sqlite:", "sqlite+aiosqlite:")),
            broker=broker,
            sources=["orders"],
            settings=ConsumerSettings(workers=2),
            schema_registry=f"{server.url}?timeout={FOREVER}",
        )

        @consumer.on(OrderCreated)
        @consumer.on(OrderShipped)
        async def record_key(event: Received) -> None:
            keys.append(event.key)

        with consumer.start():
            try:
                wait_until(lambda: server.requests)
                broker.send(encode(OrderShipped(email="b"), key="b"))
                wait_until(lambda: keys)
            finally:
                server.responding.set()
            wait_until(lambda: consumer.stats.applied == 2)
    assert keys == ["b", "a"]


def test_on_malformed_applies_to_a_json_schema_record_without_an_event_type(shop: Shop, registry_url: str) -> None:
    schema = {"$schema": "http://json-schema.org/draft-07/schema#", "type": "object"}
    with SchemaRegistryClient({"url": registry_url}) as client:
        schema_id = client.register_schema("other", Schema(json.dumps(schema), "JSON"))
    broker = MemoryBroker()
    broker.publish("orders", b"\0" + schema_id.to_bytes(4, "big") + b"{}", {"id": "1"})
    consumer, _ = create_consumer(shop, broker, registry_url)
    with consumer.start():
        wait_until(lambda: consumer.stats.acknowledged)
    assert (consumer.stats.dropped, consumer.stats.dead) == (1, 0)


def test_unknown_schema_ids_and_invalid_values_become_dead_letters_and_are_never_skipped(
    shop: Shop, registry_url: str
) -> None:
    broker, valid = MemoryBroker(), publish_form(OrderCreated(1), registry_url, key="a")
    for key, body in enumerate((b"\0\x7f\xff\xff\xff\2", valid.payload[:5] + b"\xff" * 20, valid.payload)):
        broker.send(valid._replace(event_id=str(uuid4()), key=str(key), payload=body))
    consumer, _ = create_consumer(shop, broker, registry_url)
    with consumer.start():
        wait_until(lambda: (consumer.stats.dead, consumer.stats.applied) == (2, 1))
    unknown, invalid = (error for (error,) in shop.rows("SELECT error FROM inbox_parked ORDER BY message_key"))
    assert "does not know the schema ID 2147483647" in unknown
    assert "oversized integer" in invalid


@pytest.mark.parametrize(
    "payload",
    [OrderCreated(1), OrderRefunded(cents=3), OrderPaid(total={"cents": 7}, at={"seconds": 1})],
    ids=["avro", "protobuf", "protobuf with imports"],
)
def test_a_plain_client_reads_our_records_and_would_write_the_same_bytes(
    shop: Shop, registry_url: str, kafka_url: str, make_topic: MakeTopic, payload: Any
) -> None:
    topic = make_topic(1)
    event = Event(payload, type=topic)  # The event type is the subject.
    context = SerializationContext(topic, MessageField.VALUE)
    settings = {"subject.name.strategy": lambda *_: topic, "auto.register.schemas": False}
    add(shop, event, event, to=topic)
    with create_relay(shop, kafka_url, registry_url).started():
        wait_until(
            lambda: shop.rows("SELECT status FROM outbox_status") == [("SENT",)] * 2,
            what=lambda: str(shop.rows("SELECT error FROM outbox_parked")),
            interval=0.05,
        )
    reader = confluent_kafka.Consumer({"bootstrap.servers": bootstrap_of(kafka_url), "group.id": topic})
    reader.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
    bodies = [message.value() for message in reader.consume(2, 60)]
    reader.close()
    with SchemaRegistryClient({"url": registry_url}) as client:
        if isinstance(payload, OrderCreated):
            value, deserializer = {"cents": 1}, AvroDeserializer(client, conf=BY_RECORD_NAME)
            serializer = AvroSerializer(client, json.dumps(SCHEMA_V1), conf=settings)
        else:
            value, deserializer = payload, ProtobufDeserializer(type(payload), BY_RECORD_NAME, client)
            serializer = ProtobufSerializer(type(payload), client, settings)
        assert [deserializer(body, context) for body in bodies] == [value, value]
        assert bodies == [serializer(value, context)] * 2


def test_we_read_the_records_of_a_plain_client_and_a_replay_keeps_their_id(
    shop: Shop,
    registry_url: str,
    kafka_url: str,
    make_topic: MakeTopic,
) -> None:
    topic, producer = make_topic(1), confluent_kafka.Producer({"bootstrap.servers": bootstrap_of(kafka_url)})
    context = SerializationContext(topic, MessageField.VALUE)
    with SchemaRegistryClient({"url": registry_url}) as client:
        created = AvroSerializer(client, json.dumps(SCHEMA_V1), conf=BY_RECORD_NAME)({"cents": 1}, context)
        refunded = ProtobufSerializer(OrderRefunded, client, BY_RECORD_NAME)(OrderRefunded(cents=3), context)
    for body, headers in [(created, {}), (created, {}), *[(created, {"id": "own"})] * 2, (refunded, {})]:
        producer.produce(topic, body, key="a", headers=headers)
    assert producer.flush(60) == 0
    consumer, received = create_consumer(shop, kafka_url, registry_url, topic)
    refunds: list[Received[Any]] = []

    @consumer.on(OrderRefunded)
    def fail_once(event: Received) -> None:
        refunds.append(event)
        if not consumer.stats.dead:
            raise ValueError("not yet")

    with consumer.start(60):
        wait_until(lambda: consumer.stats.dead == 1, what=lambda: str(consumer.stats))
        engine = sqlite_engine(shop.database)
        with engine.begin() as connection:
            act(connection, consumer.name, [refunds[0].id], "replay", Operator("ana", ""))
        engine.dispose()
        wait_until(lambda: (consumer.stats.applied, consumer.stats.duplicates) == (4, 1))
    assert len({event.id for event in received}) == 3
    assert all((event.type, event.payload) == ("order.created", OrderCreatedV2(1, "EUR")) for event in received)
    assert len({(event.id, event.occurred_at, event.payload.cents) for event in refunds}) == 1


def test_an_avro_schema_may_refer_to_other_subjects(shop: Shop) -> None:
    broker = MemoryBroker()
    with small_registry() as server, SchemaRegistryClient({"url": server.url}) as client:
        client.register_schema("note", Schema(json.dumps(record("Note", text="string")), "AVRO"))
        references = [SchemaReference("shop.Note", "note", 1)]
        schema = Schema(json.dumps(record(note="shop.Note", cents="long")), "AVRO", references)
        body = b"\0" + client.register_schema("other", schema).to_bytes(4, "big") + b"\2x\x0e"
        broker.send(encode(OrderCreated(1))._replace(content_type="application/avro", payload=body))
        consumer, received = create_consumer(shop, broker, server.url)
        with consumer.start():
            wait_until(lambda: consumer.stats.acknowledged)
    assert [event.payload for event in received] == [OrderCreatedV2(7, "EUR")]


def test_a_record_of_a_top_level_union_reaches_the_handler_for_its_branch(shop: Shop) -> None:
    broker = MemoryBroker()
    with small_registry() as server, SchemaRegistryClient({"url": server.url}) as client:
        references = []
        for name in ("OrderCanceled", "OrderCreated"):  # They have the same fields.
            client.register_schema(name, Schema(json.dumps(record(name, cents="long")), "AVRO"))
            references.append(SchemaReference(f"shop.{name}", name, 1))
        union = Schema(json.dumps([reference.name for reference in references]), "AVRO", references)
        prefix = b"\0" + client.register_schema("orders-value", union).to_bytes(4, "big")
        headers = {"occurredAt": "2026-01-01T00:00:00Z", "contentType": "application/octet-stream"}
        broker.publish("orders", prefix + b"\0\x0c", {**headers, "id": "canceled"})
        broker.publish("orders", prefix + b"\0\x0c", {**headers, "id": "mislabeled", "eventType": "order.created"})
        broker.publish("orders", prefix + b"\2\x0e", {**headers, "id": "created"})
        consumer, received = create_consumer(shop, broker, server.url)
        with consumer.start():
            wait_until(lambda: consumer.stats.acknowledged == 3)
    assert [event.payload for event in received] == [OrderCreatedV2(7, "EUR")]
    assert consumer.stats.dead == 2


def test_a_renamed_record_reaches_its_handler_through_an_alias_of_either_schema(shop: Shop) -> None:
    broker = MemoryBroker()
    with small_registry() as server, SchemaRegistryClient({"url": server.url}) as client:
        consumer, received = create_consumer(shop, broker, server.url)
        for names in ("Paid Settled old.Booked OrderCreated Shared", "Refunded Shared"):
            codec = AvroCodec(SCHEMA_V1 | named(names))
            cls = event_type(codec.record_name, codec=codec)(make_dataclass("Payload", [("cents", int)]))
            consumer.on(cls, atomic=True)(lambda event: received.append(event))
        expected = {"Settled": "shop.Paid", "old.Booked": "shop.Paid", "Newer Paid": "shop.Paid"}
        expected |= {"OrderCreated Paid": "order.created"}  # A name has priority over an alias.
        unmatched = ["other.Settled", "Shared", "Merged Paid Refunded"]
        for number, names in enumerate([*expected, *unmatched]):
            schema_id = client.register_schema(str(number), Schema(json.dumps(SCHEMA_V1 | named(names)), "AVRO"))
            headers = {"occurredAt": "2026-01-01T00:00:00Z", "contentType": "application/avro", "id": str(number)}
            broker.publish("orders", b"\0" + schema_id.to_bytes(4, "big") + b"\x0e", headers)
        with consumer.start():
            wait_until(lambda: consumer.stats.applied + consumer.stats.dead == len(expected) + len(unmatched))
    assert {int(event.headers["originalId"]): event.type for event in received} == dict(enumerate(expected.values()))
    assert {event.payload.cents for event in received} == {7}


PROTO_TEXT = """
    syntax = "proto3";
    package shop.v1;  // message Comment {
    option java_package = "message { //";
    /* message Comment { */
    enum Kind { KIND_UNKNOWN = 0; }
    message First { string message = 1; oneof choice { string note = 2; } }
    message Second { enum State { STATE_UNKNOWN = 0; } message Nested { int64 cents = 1; } }
"""


def test_the_type_of_a_record_is_found_in_a_protobuf_schema_that_was_registered_as_text(
    registry_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pillarbox.schemas.lookups.WAIT_SECONDS", FOREVER)
    with SchemaRegistryClient({"url": registry_url, "timeout": 60}) as client:
        prefix = b"\0" + client.register_schema("other", Schema(PROTO_TEXT, "PROTOBUF")).to_bytes(4, "big")
    registry = SchemaRegistry(f"{registry_url}?timeout=60")
    names = [read_record_names(prefix + indexes, registry)[0] for indexes in (b"\0", b"\2\2", b"\4\2\0")]
    assert names == ["shop.v1.First", "shop.v1.Second", "shop.v1.Second.Nested"]
