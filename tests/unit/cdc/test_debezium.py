"""Debezium's records and offsets, and what is made of a connector's state."""

from dataclasses import replace
from typing import Any

import pytest

from pillarbox.cdc.debezium.checks import ConnectorStatus, find_problems
from pillarbox.cdc.debezium.connect import ConnectorState
from pillarbox.cdc.debezium.databases import ConnectorLog, parse_offset
from pillarbox.cdc.debezium.settings import RECORD_FORMAT
from pillarbox.errors import DeserializationError
from pillarbox.events.message import ID, PACKED, from_wire, to_headers
from pillarbox_lab.conformance.consumer_harness import a_message

WELL = ConnectorStatus("shop", "cdc", ConnectorState("RUNNING", "RUNNING"), None, ConnectorLog(), 0, {}, False, "")
PLAIN = a_message("orders")


def test_the_router_is_told_the_relays_headers_in_the_relays_order() -> None:
    placed = RECORD_FORMAT["transforms.outbox.table.fields.additional.placement"].split(",")
    assert [ID, *(one.split(":")[2] for one in placed)] == [*dict(to_headers(PLAIN)), PACKED]


def test_consumers_unpack_the_headers_that_a_stock_router_leaves_in_one() -> None:
    found = from_wire([*to_headers(PLAIN), (PACKED, '{"a":"☃"}')], PLAIN.payload, source="orders", key=PLAIN.key)
    assert found == PLAIN._replace(headers='{"a":"☃"}')


@pytest.mark.parametrize("packed", ["{", "[]", '{"a":1}'])
def test_packed_headers_that_are_no_object_of_strings_cannot_be_decoded(packed: str) -> None:
    with pytest.raises(DeserializationError):
        from_wire([*to_headers(PLAIN), (PACKED, packed)], b"", source="orders", key=None)


def test_an_offset_within_a_snapshot_or_a_transaction_proves_nothing_of_them() -> None:
    assert parse_offset({"file": "binlog.000002", "pos": 4, "snapshot": "INITIAL"}) is None
    assert parse_offset({"lsn": 9, "lsn_proc": 9, "lsn_commit": 5}) == 5


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, []),
        ({"state": ConnectorState("RUNNING")}, [("not-running", True)]),
        ({"log": ConnectorLog("invalidated")}, [("position-lost", True)]),
        ({"log": ConnectorLog(behind=2**31, is_slot_active=False)}, [("far-behind", False), ("not-reading", False)]),
        ({"mode": "polling", "needs_relay": True}, [("two-publishers", True), ("needs-relay", False)]),
        ({"misconfiguration": "binlog_format is MIXED"}, [("server-misconfigured", True)]),
    ],
)
def test_a_connector_that_connect_calls_running_may_not_be_well(changes: dict[str, Any], expected: object) -> None:
    assert [(one.cause, one.fatal) for one in find_problems(replace(WELL, **changes))] == expected
