"""The outbox stores the final bytes of an Avro event, so Debezium can publish it."""

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer

from pillarbox import Event, Outbox, SchemaRegistry
from services.waiting import wait_until
from tests.support.ops.debezium import OpenHarness, records
from tests.support.servers.schema_registry import declare_avro, small_registry

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def test_confluents_deserializer_reads_an_event_that_debezium_published(
    harness_for: OpenHarness, postgres_url: str
) -> None:
    with small_registry() as server, harness_for(postgres_url) as harness:
        registry = SchemaRegistry(server.url)
        registry.resolve_schemas(cls := declare_avro(registry))
        harness.register()
        with harness.engine.begin() as connection:
            Outbox().add(connection, Event(cls(-1990)), harness.topic)
        wait_until(lambda: records(harness.kafka, harness.topic), seconds=120, interval=0.3)
        with SchemaRegistryClient({"url": server.url}) as client:
            assert AvroDeserializer(client)(records(harness.kafka, harness.topic)[0].value()) == {"cents": -1990}
