"""Debezium's record format and offsets, and the problems derived from a connector's status."""

from dataclasses import replace
from typing import Any

import pytest

from pillarbox.errors import DeserializationError, InvalidUrlError
from pillarbox.events.message import ID, PACKED, from_wire, to_headers
from pillarbox.ops.debezium.checks import ConnectorStatus, find_problems
from pillarbox.ops.debezium.connect import ConnectorState
from pillarbox.ops.debezium.databases import ConnectorLog, parse_offset
from pillarbox.ops.debezium.settings import RECORD_FORMAT, bootstrap_servers
from pillarbox_lab.conformance.consumer_harness import make_message

HEALTHY = ConnectorStatus("shop", True, ConnectorState("RUNNING", "RUNNING"), None, ConnectorLog(), 0, {}, False, "")
MESSAGE = make_message("orders")


def test_event_router_is_configured_with_the_same_headers_and_order_as_the_relay() -> None:
    placements = RECORD_FORMAT["transforms.outbox.table.fields.additional.placement"].split(",")
    assert [ID, *(placement.split(":")[2] for placement in placements)] == [*dict(to_headers(MESSAGE)), PACKED]


def test_consumers_unpack_the_combined_header_of_the_stock_router() -> None:
    message = from_wire(
        [*to_headers(MESSAGE), (PACKED, '{"a":"☃"}')], MESSAGE.payload, source="orders", key=MESSAGE.key
    )
    assert message == MESSAGE._replace(headers='{"a":"☃"}')


@pytest.mark.parametrize("packed", ["{", "[]", '{"a":1}'])
def test_packed_headers_must_be_a_json_object_of_strings(packed: str) -> None:
    with pytest.raises(DeserializationError):
        from_wire([*to_headers(MESSAGE), (PACKED, packed)], b"", source="orders", key=None)


def test_offset_does_not_cover_an_unfinished_snapshot_or_transaction() -> None:
    assert parse_offset({"file": "binlog.000002", "pos": 4, "snapshot": "INITIAL"}) is None
    assert parse_offset({"lsn": 9, "lsn_proc": 9, "lsn_commit": 5}) == 5


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"state": ConnectorState("RUNNING")}, [("not-running", True)]),
        ({"log": ConnectorLog("invalidated")}, [("position-lost", True)]),
        (
            {"log": ConnectorLog(unread_bytes=2**31, is_slot_active=False)},
            [("far-behind", False), ("not-reading", False)],
        ),
        ({"is_publisher": False, "needs_relay": True}, [("two-publishers", True), ("needs-relay", False)]),
        ({"misconfiguration": "binlog_format is MIXED"}, [("server-misconfigured", True)]),
    ],
)
def test_problems_are_detected_even_if_connect_reports_the_connector_as_running(
    changes: dict[str, Any], expected: object
) -> None:
    assert [(problem.cause, problem.fatal) for problem in find_problems(replace(HEALTHY, **changes))] == expected


def test_PB_002_a_broker_url_that_asks_for_cloudevents_is_refused() -> None:
    """Debezium would ignore the option and publish plain headers."""
    with pytest.raises(InvalidUrlError, match="cannot publish"):
        bootstrap_servers("kafka://host:9092?cloudevents.source=/shop")
