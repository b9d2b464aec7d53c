"""The soak test's verification finds each kind of violation, and reports nothing for consistent data."""

import pytest
from msgspec.structs import replace

from pillarbox_lab.soak.result import TimelineEntry, find_disruptions
from pillarbox_lab.soak.verification import Call, Finding, KeyRecord, ServerRows, verify

GOOD = ServerRows(
    business={"a": "k", "b": "k", "c": "l"},
    outbox={"a": 1, "b": 2, "c": 3},
    pending={},
    sent=["a", "b", "c"],
    records=[KeyRecord("a", "k", 1, "t[0]@0"), KeyRecord("b", "k", 2, "t[0]@1"), KeyRecord("c", "l", 1, "t[1]@0")],
    inbox=["a", "b", "c"],
    applied=["a", "b", "c"],
)


def findings(rows: ServerRows) -> list[tuple[str, str]]:
    return [(finding.kind, finding.event_id) for finding in verify(rows).findings]


def test_events_published_and_applied_once_have_no_findings() -> None:
    result = verify(GOOD)
    assert result.passed
    assert (result.business, result.records, result.duplicates, result.applied, result.keys) == (3, 3, 0, 3, 2)


def test_duplicate_in_the_broker_is_counted_but_is_not_a_finding() -> None:
    result = verify(replace(GOOD, records=[*GOOD.records, GOOD.records[0], GOOD.records[0]]))
    assert result.passed
    assert (result.duplicates, result.repeated, result.max_copies) == (2, 1, 3)


def test_late_duplicate_is_not_out_of_order() -> None:
    a, b, c = GOOD.records
    assert verify(replace(GOOD, records=[a, b, a, c])).count("order") == 0


def test_a_record_without_a_business_row_is_a_ghost() -> None:
    records = [*GOOD.records, KeyRecord("x", "k", 3, "t[0]@2")]
    assert findings(replace(GOOD, records=records)) == [("ghost", "x")]


def test_an_effect_without_a_business_row_is_a_ghost() -> None:
    assert findings(replace(GOOD, applied=[*GOOD.applied, "x"], inbox=[*GOOD.inbox, "x"])) == [("ghost", "x")]


def test_business_row_without_a_record_is_a_loss() -> None:
    rows = replace(GOOD, records=list(GOOD.records[:2]), applied=["a", "b"], inbox=["a", "b"])
    assert findings(rows) == [("loss", "c")]


def test_dead_letter_is_unfinished_rather_than_lost() -> None:
    rows = replace(
        GOOD,
        records=list(GOOD.records[:2]),
        pending={"c": "DEAD"},
        sent=["a", "b"],
        applied=["a", "b"],
        inbox=["a", "b"],
    )
    (finding,) = verify(rows).findings
    assert (finding.kind, finding.event_id) == ("unfinished", "c")
    assert "DEAD" in finding.message


def test_event_that_the_consumer_still_has_parked_is_unfinished() -> None:
    assert findings(replace(GOOD, parked={"c": "HELD"})) == [("unfinished", "c")]


@pytest.mark.parametrize(
    ("order", "fault", "expected"),
    [
        ("aab", TimelineEntry(101, "kill", "consumer-0", "anywhere"), []),
        ("aab", TimelineEntry(99, "link", "consumers", "refuse", 2), []),
        ("aab", TimelineEntry(110, "disturb", "restart", "status 0", 10), []),
        ("aba", TimelineEntry(150, "freeze", "consumer-1", "anywhere", 50), []),
        ("aab", TimelineEntry(99, "kill", "consumer-0", "anywhere"), ["applied twice"]),
        ("aab", TimelineEntry(150, "kill", "consumer-0", "anywhere"), ["applied twice"]),
        ("aab", TimelineEntry(101, "kill", "consumer-1", "anywhere"), ["applied twice"]),
        ("aab", TimelineEntry(99, "link", "broker", "refuse", 2), ["applied twice"]),
        ("aba", TimelineEntry(101, "kill", "consumer-0", "anywhere"), ["order"]),
    ],
)
def test_handler_without_a_transaction_may_be_repeated_only_after_a_fault_of_its_process(
    order: str, fault: TimelineEntry, expected: list[str]
) -> None:
    calls = [Call("a", "consumer-0", 100), *(Call(event_id, "consumer-1", 200) for event_id in (*order[1:], "c"))]
    rows = replace(GOOD, applied=[call.event_id for call in calls], calls=calls)
    verification = verify(rows, disruptions=[*find_disruptions([fault])])
    assert [finding.kind for finding in verification.findings] == expected
    assert verification.repeated_calls == 1


def test_event_published_but_not_applied_is_found() -> None:
    assert findings(replace(GOOD, applied=["a", "b"], inbox=["a", "b"])) == [("not applied", "c")]


def test_event_applied_twice_is_found() -> None:
    rows = replace(GOOD, applied=["a", "b", "c", "b"])
    assert verify(rows).findings == (Finding("applied twice", "b", "The consumer applied the event 2 times."),)


def test_first_occurrences_out_of_order_are_found() -> None:
    a, b, c = GOOD.records
    result = verify(replace(GOOD, records=[b, a, c]))
    assert [(finding.kind, finding.event_id) for finding in result.findings] == [("order", "a")]
    assert "t[0]@0" in result.findings[0].message


def test_missing_event_is_a_loss_but_not_out_of_order() -> None:
    a, b, c = GOOD.records
    assert [kind for kind, _ in findings(replace(GOOD, records=[b, c]))] == ["loss"]
    assert a.number == 1


@pytest.mark.parametrize(
    "rows",
    [
        replace(GOOD, outbox={"a": 1, "b": 2}),
        replace(GOOD, outbox=GOOD.outbox | {"x": 4}, sent=[*GOOD.sent, "x"]),
        replace(GOOD, inbox=["a", "b"]),
        replace(GOOD, inbox=[*GOOD.inbox, "x"]),
        replace(GOOD, sent=["a", "b"]),
        replace(GOOD, sent=[*GOOD.sent, "a"]),
    ],
    ids=["no outbox row", "no business row", "no inbox record", "no effect", "no receipt", "two receipts"],
)
def test_row_without_exactly_one_counterpart_is_found(rows: ServerRows) -> None:
    assert [kind for kind, _ in findings(rows)] == ["tables"]


def test_events_applied_out_of_order_are_found_unless_the_broker_is_unordered() -> None:
    rows = replace(GOOD, applied=["b", "c", "a"])
    assert findings(rows) == [("order", "a")]
    assert verify(rows, ordered=False).passed


def test_without_the_brokers_records_a_sent_event_that_was_not_applied_is_a_loss() -> None:
    assert findings(replace(GOOD, records=None)) == []
    assert findings(replace(GOOD, records=None, applied=["a", "b"], inbox=["a", "b"])) == [("loss", "c")]
