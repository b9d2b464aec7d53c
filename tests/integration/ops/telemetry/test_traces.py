"""A single trace leads from the request to the handler. The tests inspect the spans that the SDK exports."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pika
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter as Spans
from opentelemetry.trace import SpanKind, StatusCode
from sqlalchemy.ext.asyncio import create_async_engine

from pillarbox import (
    AsyncOutbox,
    Consumer,
    ConsumerSettings,
    Event,
    FailurePolicy,
    Outbox,
    Received,
    RetryPolicy,
    Topic,
    relay_for,
    sqlite_engine,
)
from pillarbox.brokers.publishing import Confirmed, Rejected, Withheld
from pillarbox.core.tracing.spans import MAX_BATCH_SPANS, MAX_EVENT_SPANS, SendSpans
from pillarbox.events.limits import MAX_HEADERS_BYTES
from pillarbox_lab.conformance.publisher_harness import message
from tests.support.cli.shop import Shop

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


@pytest.fixture
def spans() -> Iterator[Spans]:
    exporter, provider = Spans(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with patch.object(trace, "_TRACER_PROVIDER", provider):  # set_tracer_provider() works only once per process
        yield exporter


@pytest.fixture
def shop(sqlite_url: str, tmp_path: Path) -> Shop:
    return Shop.create(sqlite_url, f"database+sqlite:///{tmp_path / 'log.db'}")


def span(name: str) -> Any:
    return trace.get_tracer("shop").start_as_current_span(name)


def children_of(spans: Spans, parent: Any) -> list[ReadableSpan]:
    return [item for item in spans.get_finished_spans() if item.parent and item.parent[:2] == parent.context[:2]]


def publish_and_consume(shop: Shop, consumer: Consumer, events: int = 1) -> None:
    relay_for(shop.database, shop.broker).run(until_empty=True)
    with consumer.start(timeout=60) as running:
        running.wait_until(lambda: running.stats.applied == events, timeout=60)


def traced(parent: str = TRACEPARENT, to: str = "orders") -> Any:
    return message(Topic(to))._replace(headers=json.dumps({"traceparent": parent}))


def test_one_trace_goes_from_the_request_to_the_handler(
    spans: Spans, sqlite_url: str, broker_name: str, broker_url: str, request: pytest.FixtureRequest
) -> None:
    shop = Shop.create(sqlite_url, broker_url)
    if broker_name == "kafka":
        source = destination = request.getfixturevalue("make_topic")(1)
        position = {"messaging.destination.partition.id": "0", "messaging.kafka.offset": 0}
    else:
        source, destination, position = "orders", "orders:order.created", {}
        with pika.BlockingConnection(pika.URLParameters(broker_url)) as connection:
            channel = connection.channel()
            channel.exchange_declare(source, "topic", durable=True)
            channel.queue_declare("orders.orders", durable=True)
            channel.queue_bind("orders.orders", source, "#")
    consumer = Consumer(source, database=shop.database, broker=broker_url, sources=[source])

    @consumer.on("order.created")
    def reserve(event: Received) -> None:
        with span("reserve"):
            pass

    with span("POST /orders") as posted:
        (event_id,) = shop.add_events(1, to=source)
    publish_and_consume(shop, consumer)

    *_, sent, processed = children_of(spans, posted)  # a new topic may refuse the first attempt
    assert (sent.name, sent.kind) == (f"send {destination}", SpanKind.CLIENT)
    assert dict(sent.attributes) == position | {
        "messaging.system": broker_name,
        "messaging.operation.name": "send",
        "messaging.operation.type": "send",
        "messaging.destination.name": destination,
        "messaging.message.id": event_id,
    }
    assert (processed.name, processed.kind) == (f"process {source}", SpanKind.CONSUMER)
    assert processed.attributes["messaging.consumer.group.name"] == source
    assert [link.context.span_id for link in processed.links] == [posted.context.span_id]
    assert [item.name for item in children_of(spans, processed)] == ["reserve"]


def test_async_writers_handlers_and_failures_are_traced(spans: Spans, shop: Shop) -> None:
    url = shop.database.replace("sqlite:", "sqlite+aiosqlite:")
    consumer = Consumer(
        "stock",
        database=url,
        broker=shop.broker,
        sources=["orders"],
        failures=FailurePolicy(retry=RetryPolicy(base=0.01)),
    )

    @consumer.on("placed")
    async def reserve(event: Received) -> None:
        with span("reserve"):
            if not consumer.stats.retried:
                raise KeyError("of a customer")

    async def post() -> None:
        engine = create_async_engine(url)
        async with engine.begin() as connection:
            await AsyncOutbox().add(connection, Event({}, type="placed"), to="orders")
        await engine.dispose()

    with span("POST /orders") as posted:
        asyncio.run(post())
    publish_and_consume(shop, consumer)
    _, failed, applied = children_of(spans, posted)
    assert (failed.status.status_code, failed.attributes["error.type"]) == (StatusCode.ERROR, "KeyError")
    assert (applied.status.is_ok, len(children_of(spans, applied))) == (True, 1)


@pytest.mark.parametrize(
    "headers", [{"traceparent": TRACEPARENT}, {"Traceparent": "x"}, {"full": "x" * (MAX_HEADERS_BYTES - 20)}]
)
def test_headers_are_unchanged_if_they_have_a_trace_context_or_no_room_for_one(
    spans: Spans, shop: Shop, headers: dict
) -> None:
    with span("POST /orders"), sqlite_engine(shop.database).begin() as connection:
        Outbox().add_all(
            connection, [Event({}, type="a", headers=item) for item in (headers, {"tenant": "7"})], to="orders"
        )
    kept, joined = (json.loads(text) for (text,) in shop.rows("SELECT headers FROM pillarbox_event ORDER BY id"))
    assert (kept, set(joined)) == (headers, {"tenant", "traceparent"})


@pytest.mark.parametrize("atomic", [True, False])
def test_spans_contain_no_payload_key_or_handler_error_message(spans: Spans, shop: Shop, atomic: bool) -> None:
    failures = FailurePolicy(retry=RetryPolicy(base=0.01))
    consumer = Consumer("stock", database=shop.database, broker=shop.broker, sources=["orders"], failures=failures)
    errors = [KeyError("s3cret error")]

    @consumer.on("placed", atomic=atomic)
    def reserve(event: Received) -> None:
        if errors:
            raise errors.pop()

    with span("POST /orders"), sqlite_engine(shop.database).begin() as connection:
        Outbox().add(connection, Event({"card": "s3cret"}, type="placed", key="s3cret-key"), to="orders")
    publish_and_consume(shop, consumer)
    exported = "".join(item.to_json() for item in spans.get_finished_spans())
    assert all(text in exported for text in ("send orders", "process orders", "KeyError"))
    assert "s3cret" not in exported


def test_consumer_batch_starts_a_new_trace_with_128_links(spans: Spans, shop: Shop) -> None:
    consumer = Consumer(
        "stock", database=shop.database, broker=shop.broker, sources=["orders"], settings=ConsumerSettings(batch=200)
    )

    @consumer.on("order.created", atomic=True)
    def reserve(event: Received) -> None: ...

    with span("POST /orders"):
        shop.add_events(150)
    publish_and_consume(shop, consumer, 150)
    (batch,) = [item for item in spans.get_finished_spans() if item.kind is SpanKind.CONSUMER]
    assert batch.attributes["messaging.batch.message_count"] == 150
    assert (batch.parent, len(batch.links), batch.dropped_links) == (None, 128, 0)


def test_relay_spans_and_links_are_limited_per_second(spans: Spans) -> None:
    relay = SendSpans("kafka", iter([0.0] * 31 + [1.0] * 30).__next__)
    for _second in range(2):
        spans.clear()
        for _ in range(30):
            relay.record([traced()] * 500, [Confirmed()] * 500, 1)
        finished = spans.get_finished_spans()
        assert (len(finished), sum(item.parent is not None for item in finished)) == (
            MAX_EVENT_SPANS + MAX_BATCH_SPANS,
            MAX_EVENT_SPANS,
        )
        assert sum(len(item.links) + item.dropped_links for item in finished) == 128


@pytest.mark.parametrize(("scheme", "system"), [("sqs", "aws_sqs"), ("sns", "aws.sns"), ("nats", "nats")])
def test_spans_name_the_broker_as_the_conventions_do(spans: Spans, scheme: str, system: str) -> None:
    SendSpans(scheme).record([traced()], [Confirmed()], 1)
    assert {item.attributes["messaging.system"] for item in spans.get_finished_spans()} == {system}


def test_only_sampled_and_attempted_events_have_a_span(spans: Spans) -> None:
    batch = [traced(TRACEPARENT[:-1] + "0"), traced("1" * 55, "other"), traced(), traced()]
    SendSpans("kafka").record(
        batch, [Confirmed(), Confirmed(), Rejected("too large", scope="event", certain=True), Withheld("behind")], 1
    )
    event, batch_span = spans.get_finished_spans()
    assert (event.attributes["error.type"], event.status.description) == ("rejected", "too large")
    assert (batch_span.name, batch_span.attributes["error.type"], len(batch_span.links)) == ("send", "rejected", 1)


def test_failing_span_processor_does_not_block_events(
    spans: Spans, shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken(SpanProcessor):
        def on_end(self, span: ReadableSpan) -> None:
            raise RuntimeError

    shop.add_events(3)
    trace.get_tracer_provider().add_span_processor(Broken())
    relay = relay_for(shop.database, shop.broker)
    relay.run(until_empty=True)
    assert (relay.stats.sent, caplog.messages.count("failed to record spans")) == (3, 1)


@pytest.mark.long
def test_disabled_tracing_imports_nothing_and_avoids_instrumented_kafka_classes(shop: Shop) -> None:
    program = f"""
import sys, confluent_kafka
del confluent_kafka.Producer, confluent_kafka.Consumer  # the names that automatic instrumentation replaces
import pillarbox.brokers.kafka.publisher, pillarbox.brokers.kafka.source
from pillarbox import *
with sqlite_engine({shop.database!r}).begin() as connection:
    Outbox().add(connection, Event({{}}, type="placed"), to="orders")
relay_for({shop.database!r}, {shop.broker!r}).run(until_empty=True)
assert "opentelemetry" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)
    assert shop.rows("SELECT headers FROM pillarbox_event") == [(None,)]
