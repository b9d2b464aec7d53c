"""Which events `reconcile` expects in an inbox, and which it reports as not checked."""

from typing import Any

import pytest

from pillarbox.core.inbox.sql.heartbeats import Heartbeat, Report
from pillarbox.ops.search.reconcile.consumers import ConsumerRecords, ConsumerScope
from pillarbox.ops.search.reconcile.sql.scratch import Route

PLACED, REFUNDED, VIEWED = (Route("orders", name, "") for name in ("placed", "refunded", "viewed"))


def create_records(**changes: Any) -> ConsumerRecords:
    report: dict[str, Any] = {"broker": "kafka", "sources": ["orders"], "event_types": ["placed", "refunded"]}
    return ConsumerRecords({"placed", "refunded"}, [Heartbeat("stock", "1", 0, Report(**report | changes))], True)


def decide(scope: ConsumerScope, route: Route) -> str:
    return "unchecked" if scope.describe_unchecked([route]) else "expected" if scope.expects(route) else "not needed"


@pytest.mark.parametrize("applied", [[], [PLACED]])
@pytest.mark.parametrize("stopped", [False, True])
def test_a_handled_type_is_expected_even_if_none_of_its_events_was_applied(applied: list[Route], stopped: bool) -> None:
    scope = ConsumerScope("stock", create_records(stopped=stopped), [], applied)
    assert decide(scope, REFUNDED) == "expected"
    assert decide(scope, REFUNDED._replace(topic="audit")) == "not needed"


@pytest.mark.parametrize(("stopped", "decision"), [(False, "not needed"), (True, "unchecked")])
def test_only_a_running_consumer_proves_that_it_has_no_handler(stopped: bool, decision: str) -> None:
    assert decide(ConsumerScope("stock", create_records(stopped=stopped), ["orders"], []), VIEWED) == decision


def test_a_removed_handler_counts_until_all_processes_ignore_its_type() -> None:
    records = create_records(event_types=["placed"], ignored=["refunded"])
    assert decide(ConsumerScope("stock", records, [], []), REFUNDED) == "not needed"
    records.heartbeats += create_records().heartbeats
    assert decide(ConsumerScope("stock", records, [], []), REFUNDED) == "expected"


@pytest.mark.parametrize("broker", ["amqp", "not-installed"])
def test_a_routing_key_that_never_arrived_is_unchecked_until_the_destination_is_named(broker: str) -> None:
    records, applied = create_records(broker=broker), [PLACED._replace(routing_key="eu")]
    scope = ConsumerScope("stock", records, [], applied)
    assert decide(scope, REFUNDED._replace(routing_key="eu")) == "expected"
    assert decide(scope, REFUNDED._replace(routing_key="us")) == "unchecked"
    named = ConsumerScope("stock", records, ["orders"], applied)
    assert decide(named, REFUNDED._replace(routing_key="us")) == "expected"


def test_a_consumer_without_recorded_types_needs_all_types_of_a_named_destination() -> None:
    assert decide(ConsumerScope("stock", ConsumerRecords(), [], [PLACED]), REFUNDED) == "unchecked"
    assert decide(ConsumerScope("stock", ConsumerRecords(), ["orders"], [PLACED]), REFUNDED) == "expected"


def test_a_thousand_unchecked_types_take_one_line() -> None:
    scope = ConsumerScope("stock", ConsumerRecords(), [], [PLACED])
    (line,) = scope.describe_unchecked(Route("orders", f"type{number}", "") for number in range(1_000))
    assert "and 990 more" in line
