"""CloudEvents binary mode: mapping Pillarbox headers to attributes and back."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pillarbox.brokers.kafka.url import parse_kafka_url
from pillarbox.errors import DeserializationError, InvalidUrlError
from pillarbox.events.cloudevents import NAMES, to_binary, to_plain
from pillarbox.events.destination import Topic
from pillarbox.events.message import KEY, ORDERED, PACKED, RESERVED_HEADERS, from_wire, to_headers
from pillarbox_lab.conformance.publisher_harness import message

TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
text = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=20)
user_headers = st.dictionaries(text.filter(lambda name: name not in RESERVED_HEADERS and name[:3] != "ce_"), text)


def test_every_reserved_header_maps_to_an_attribute() -> None:
    assert NAMES.keys() == RESERVED_HEADERS - {KEY, PACKED, ORDERED}  # ORDERED is sent with the user's headers


def test_a_message_has_all_required_CloudEvents_attributes() -> None:
    sent = message(Topic("orders"), headers=json.dumps({"traceparent": TRACE, "tenant": "é"}))
    assert dict(to_binary(to_headers(sent), "/shop")) == {
        "ce_specversion": "1.0",
        "ce_id": sent.event_id,
        "ce_source": "/shop",
        "ce_outboxsource": "/shop",
        "ce_type": "thing.happened",
        "ce_time": "2026-01-02T03:04:05.678901Z",
        "ce_subject": "7",
        "ce_schemaversion": "1",
        "ce_aggregatetype": "thing",
        "content-type": "application/json",
        "ce_traceparent": TRACE,
        "traceparent": TRACE,
        "tenant": "é",
    }


@given(user_headers, st.none() | st.tuples(text, text), text, text, st.integers(1, 2**31 - 1))
def test_a_CloudEvent_survives_the_round_trip(
    headers: dict[str, str], aggregate: tuple[str, str] | None, event_type: str, content_type: str, version: int
) -> None:
    sent = message(
        Topic("orders"),
        event_type=event_type,
        schema_version=version,
        content_type=content_type,
        aggregate_type=aggregate and aggregate[0],
        aggregate_id=aggregate and aggregate[1],
        headers=json.dumps(headers, ensure_ascii=False, separators=(",", ":")) if headers else None,
    )
    if "content-type" not in headers:
        received = from_wire(to_binary(to_headers(sent), "/shop"), sent.payload, source="orders", key=sent.key)
        assert json.loads(received.headers or "{}") == headers | {"ce_source": "/shop"}
        assert received._replace(headers=sent.headers) == sent


def test_a_user_header_cannot_override_an_attribute() -> None:
    sent = message(
        Topic("orders"), headers=json.dumps({"ce_id": "other", "content-type": "x/y", "ce_traceparent": "z"})
    )
    headers = to_binary(to_headers(sent), "/shop")
    assert len(dict(headers)) == len(headers)
    assert dict(headers)["ce_id"] == sent.event_id


def test_a_CloudEvent_from_another_producer_is_decoded() -> None:
    headers = {
        "ce_specversion": "1.0",
        "ce_id": "A234-1234-1234",
        "ce_source": "https://example.com/storage",
        "ce_type": "object.stored",
        "ce_subject": "photo.jpg",
        "ce_time": "2026-04-05T17:31:00Z",
        "ce_traceparent": TRACE,
        "content-type": "image/jpeg",
    }
    received = from_wire(headers, b"\xff", source="photos", key=None)
    assert (received.event_type, received.content_type) == ("object.stored", "image/jpeg")
    assert (received.schema_version, received.aggregate_type, received.aggregate_id) == (1, None, None)
    assert json.loads(received.headers or "") == {
        "ce_source": "https://example.com/storage",
        "ce_subject": "photo.jpg",
        "traceparent": TRACE,
    }


@pytest.mark.parametrize(
    "headers",
    [
        {"ce_id": "1", "ce_type": "t", "ce_time": "2026-04-05T17:31:00Z"},  # no version
        {"ce_specversion": "2.0", "ce_id": "1", "ce_type": "t", "ce_time": "2026-04-05T17:31:00Z"},
        {"ce_specversion": "1.0", "ce_type": "t", "ce_time": "2026-04-05T17:31:00Z"},
        {"ce_specversion": "1.0", "ce_id": "1", "ce_time": "2026-04-05T17:31:00Z"},
        {"ce_specversion": "1.0", "ce_id": "1", "ce_type": "t"},
    ],
)
def test_PB_016_a_missing_or_invalid_attribute_is_refused(headers: dict[str, str]) -> None:
    with pytest.raises(DeserializationError):
        from_wire(headers, b"", source="orders", key=None)


def test_a_plain_message_keeps_user_headers_with_the_ce_prefix() -> None:
    headers = {"ce_specversion": "1.0", "ce_id": "other", "id": "1", "eventType": "t"}
    assert to_plain(headers) == headers


@pytest.mark.parametrize("source", ["", "a b", "a\nb", "%zz", "ü"])
def test_PB_002_a_source_that_is_not_a_URI_reference_is_refused(source: str) -> None:
    with pytest.raises(InvalidUrlError, match="URI reference"):
        parse_kafka_url(f"kafka://host?cloudevents.source={source.replace('%', '%25')}", timeout=5)


def test_the_source_is_not_passed_to_the_kafka_client() -> None:
    parsed = parse_kafka_url("kafka://host?cloudevents.source=urn:shop", timeout=5)
    assert parsed.cloudevents == "urn:shop"
    assert "cloudevents.source" not in parsed.config
