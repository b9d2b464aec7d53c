"""The events that handlers get for other producers' messages, and for a payload in a unit test."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox import Consumer, Event, ForeignMessage, ParsedMessage, Received, Topic, event_type
from pillarbox.brokers.consuming import IncomingMessage
from pillarbox.core.consumer.consumer import runtime_of
from pillarbox.core.consumer.handlers.parsing import MessageParser
from pillarbox.core.consumer.handlers.registry import DecodedEvent, decode_message
from pillarbox.core.consumer.scheduling.jobs import Job, KeyQueue
from pillarbox.errors import InvalidHandlerError, MalformedMessageError
from pillarbox.events.cloudevents import to_binary
from pillarbox.events.event import to_message
from pillarbox.events.foreign import is_native, is_unparsed
from pillarbox.events.ids import decode_header, escape_key
from pillarbox.events.limits import MAX_HEADERS_BYTES
from pillarbox.events.message import to_headers
from pillarbox_lab.conformance.consumer_harness import make_message

ATTRIBUTES = {"specversion": "1.0", "source": "/shop", "id": "1", "type": "t"}
BINARY = {f"ce_{name}": value for name, value in ATTRIBUTES.items()}
AMQP = {"amqp_message_id": "1", "amqp_type": "t"}


def make_consumer() -> Consumer:
    return Consumer("stock", database="sqlite://", broker="database", sources=["orders"])


def receive(headers: dict[str, str], body: bytes = b"{}", key: str | None = None, parse: Any = None) -> Received[bytes]:
    consumer = make_consumer()
    if parse:
        consumer.message_parser(parse)

    @consumer.on("t")
    def handle(event: Received[bytes]) -> None: ...

    handlers = runtime_of(consumer).handlers
    (incoming,) = handlers.parser.parse_all([IncomingMessage("orders", headers, body, key, None, False)])
    event = decode_message(incoming, handlers)
    assert isinstance(event, DecodedEvent)
    assert decode_message(incoming._replace(payload=None), handlers) == event, "a retry must get the same event"
    return event.calls[0][1]


def structured(**members: Any) -> bytes:
    return json.dumps(ATTRIBUTES | members).encode()


def test_pillarboxs_own_messages_are_not_touched() -> None:
    headers = to_headers(make_message("orders"))
    for each in (headers, to_binary(headers, "/shop")):
        message = IncomingMessage("orders", dict(each), structured(), None, None, False)
        assert MessageParser().parse_all([message])[0] is message


def parse_one(headers: dict[str, str], key: str | None = "k", source: str = "orders") -> IncomingMessage:
    return MessageParser().parse_all([IncomingMessage(source, headers, b"{}", key, None, False)])[0]


def event_id(headers: dict[str, str], key: str | None = "k", source: str = "orders") -> str:
    return Job(parse_one(headers, key, source), KeyQueue(None), 0).event_id


UUID_TEXT = "0198a2f0-0000-7000-8000-000000000000"
OWN_HEADERS = dict(to_headers(make_message("orders", event_id=UUID_TEXT, event_type="t")))


@pytest.mark.parametrize(
    ("headers", "type_header", "belongs_to_topic"),
    [
        (AMQP, "amqp_type", True),
        (OWN_HEADERS | {"id": "1"}, "eventType", True),
        ({"id": UUID_TEXT, "eventType": "t", "occurredAt": "2026-01-01T00:00:00Z"}, "eventType", False),
        ({"id": "1", "eventType": "t", "ce_source": "/copied"}, "eventType", True),
        (BINARY, "ce_type", False),
    ],
)
def test_a_message_is_a_duplicate_only_if_its_id_type_key_and_scope_are_equal(
    headers: dict[str, str], type_header: str, belongs_to_topic: bool
) -> None:
    ids = {event_id(headers | {type_header: name}, key) for name in ("t", "tk") for key in ("k", "", "None", None)}
    assert len(ids) == 8
    assert event_id(headers | {"tenant": "other"}) in ids
    assert (event_id(headers, source="payments") not in ids) == belongs_to_topic


def test_the_derivation_of_ids_never_changes_because_inboxes_store_them() -> None:
    assert event_id(AMQP) == "1~7ae4b077b498a64c2b6545523426e094824abe3c"


def test_the_id_that_a_parser_finds_in_a_cloudevent_belongs_to_the_topic() -> None:
    parser = MessageParser()
    parser.function = lambda _: ParsedMessage(id="row-1")
    parsed = parser.parse_all([IncomingMessage(source, BINARY, b"{}", None, None, False) for source in "ab"])
    assert len({message.headers["id"] for message in parsed}) == 2


def test_a_parsed_message_keeps_its_id_when_it_is_published_to_another_topic() -> None:
    parsed = parse_one(AMQP)
    assert event_id(parsed.headers, source="orders.retry") == parsed.headers["id"]


def test_an_outboxs_cloudevent_keeps_its_id_in_any_mode_unless_its_source_is_changed() -> None:
    headers = dict(to_binary(OWN_HEADERS.items(), "/shop"))
    assert event_id({name.replace("ce_", "ce-"): value for name, value in headers.items()}) == UUID_TEXT
    assert event_id(headers | {"ce_source": "/enricher"}) != UUID_TEXT


@given(st.binary(max_size=8) | st.text(max_size=8).map(str.encode))
def test_a_key_differs_from_every_other_key_and_can_be_stored(key: bytes) -> None:
    text = escape_key(decode_header("key", key))
    assert b"\0" not in text.encode()
    assert key == (bytes.fromhex(text.removeprefix("bytes~")) if text.startswith("bytes~") else text.encode())
    assert text == key.decode(errors="replace") or escape_key(text) != text


def test_the_largest_headers_that_add_accepts_are_not_cut_off() -> None:
    name = "\N{ROCKET}" * 255
    headers = {"tracestate": "\x7f" * (MAX_HEADERS_BYTES - len('{"tracestate":""}'))}
    event = Event(b"", type="\1" * 255, aggregate=(name, name), content_type=name, headers=headers)
    message = to_message(event, Topic("orders"), event_id=UUID(UUID_TEXT), occurred_at=datetime.now(UTC))
    sent = dict(to_binary(to_headers(message), "/shop")) | {"key": name}
    assert parse_one(sent, name).headers is sent


def test_many_small_headers_do_not_displace_the_id_and_the_type() -> None:
    incoming = parse_one({str(n): "" for n in range(50_000)} | OWN_HEADERS)
    assert incoming.headers.items() >= OWN_HEADERS.items()
    assert len(json.dumps(incoming.headers)) < 100_000


def test_unparsed_messages_stay_distinct_if_only_their_source_or_their_cut_off_headers_differ() -> None:
    ids = {event_id({"blob": letter * 300_000}, source=source) for letter in "ab" for source in "ab"}
    assert len(ids | {event_id({}, source=source) for source in "ab"}) == 6


@pytest.mark.parametrize("prefix", ["ce_", "ce-", "Ce-", "cloudEvents_", "cloudEvents:"])
def test_a_cloudevent_has_one_id_in_every_mode_whatever_the_transport_adds(prefix: str) -> None:
    headers = {prefix + name: value for name, value in ATTRIBUTES.items()} | {"id": "a", "amqp_message_id": "b"}
    assert receive(headers).id == receive({}, structured()).id != receive({}, structured(source="/other")).id
    assert receive(headers).headers == {"ce_source": "/shop", "originalId": "1"}


@pytest.mark.parametrize(
    ("body", "payload", "content_type"),
    [
        (structured(), b"{}", "application/json"),
        (structured(data="text"), b'"text"', "application/json"),
        (structured(data="<a/>", datacontenttype="text/xml"), b"<a/>", "text/xml"),
        (structured(data_base64="/w==", subject=None), b"\xff", "application/octet-stream"),
        (structured()[:-1] + b', "data": [0.10000000000000000001]}', b"[0.10000000000000000001]", "application/json"),
    ],
)
def test_the_data_of_a_structured_cloudevent(body: bytes, payload: bytes, content_type: str) -> None:
    event = receive({"content-type": "application/cloudevents+json"}, body)
    assert (event.payload, event.content_type) == (payload, content_type)


@pytest.mark.parametrize(
    "times",
    [
        {"ce_time": "2026-01-01T08:00:00+08:00", "broker_timestamp": "5"},
        {"ce_time": "yesterday", "broker_timestamp": "1767225600"},
        {"broker_timestamp": "1767225600000"},
    ],
)
def test_the_brokers_time_replaces_a_missing_one(times: dict[str, str]) -> None:
    assert receive(BINARY | times).occurred_at == datetime(2026, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("envelope", ["%s", '{"schema":{"type":"string"},"payload":%s}'])
@pytest.mark.parametrize("value", ['{"n":1}', json.dumps('{"n":1}')])
def test_kafka_connects_json_converter_is_undone(envelope: str, value: str) -> None:
    event = receive({"id": "1", "eventType": "t"}, (envelope % value).encode(), envelope % '"7"')
    assert (event.headers["originalId"], event.key, event.payload) == ("1", "7", b'{"n":1}')


def test_headers_that_only_have_pillarboxs_names_do_not_override_the_real_fields() -> None:
    event = receive(AMQP | {"id": "order-7", "schemaVersion": "2.1", "key": "x"}, parse=lambda _: ParsedMessage(key=7))
    assert (event.headers["originalId"], event.version, event.key) == ("1", 1, "7")


@pytest.mark.parametrize(
    ("headers", "parse", "problem"),
    [
        ({}, None, "has no event ID and no event type"),
        ({"amqp_type": "t", "correlation_id": "1"}, None, r"has no event ID\."),
        ({"id": "1"}, None, r"has no event type\."),
        ({"id": "1", "amqp_routing_key": "t", "__TypeId__": "t"}, None, r"has no event type\."),
        (BINARY | {"ce_id": ""}, None, r"has no event ID\."),
        ({}, lambda _: ParsedMessage(id="", type="t"), r"has no event ID\."),
        ({}, lambda _: ParsedMessage(id=uuid4(), type="t"), "a new ID for each call"),
        ({}, lambda message: ParsedMessage(id=json.loads(message.body), type="t"), "id must be a str"),
        (AMQP, lambda message: message.headers["kind"], "KeyError: 'kind'"),
        (AMQP, lambda _: None, "must return a ParsedMessage"),
    ],
)
def test_PB_016_names_the_problem_and_the_option(headers: dict[str, str], parse: Any, problem: str) -> None:
    with pytest.raises(MalformedMessageError, match=f"PB-016.*{problem}.*@consumer.message_parser"):
        receive(headers, parse=parse)


NAMES = st.sampled_from([*ATTRIBUTES, *BINARY, *AMQP, "time", "data", "data_base64", "broker_timestamp"])
VALUES = st.text() | st.sampled_from(["1.0", "9" * 5_000, "\udcff", "0001-01-01T00:00+14:00"])


@given(st.dictionaries(NAMES, VALUES), st.dictionaries(NAMES, VALUES | st.none() | st.integers()))
def test_no_message_raises_an_error_in_the_polling_thread(headers: dict[str, str], members: dict[str, Any]) -> None:
    (result,) = MessageParser().parse_all([IncomingMessage("orders", headers, structured(**members), '"', 0, False)])
    assert is_native(result.headers) or is_unparsed(result.headers)


def test_PB_040_an_async_parser_and_a_second_parser_are_refused() -> None:
    async def parse(message: ForeignMessage) -> None: ...

    consumer = make_consumer()
    with pytest.raises(InvalidHandlerError, match="not a synchronous function"):
        consumer.message_parser(parse)  # type: ignore[type-var]
    consumer.message_parser(lambda _: ParsedMessage())
    with pytest.raises(InvalidHandlerError, match="already has"):
        consumer.message_parser(lambda _: ParsedMessage())


def test_received_needs_only_a_payload() -> None:
    @event_type("parcel.weighed", version=2)
    @dataclass
    class Weighed:
        grams: int

    first, second = Received(Weighed(5)), Received({"grams": 5}, type="other", attempt=3)
    assert (first.payload.grams, first.type, first.version, first.attempt) == (5, "parcel.weighed", 2, 1)
    assert (second.type, second.version, second.attempt) == ("other", 1, 3)
    assert first.id != second.id
