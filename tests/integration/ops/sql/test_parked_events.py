"""The operator's tools account for the events that consumers have parked. The tests park events as a consumer does."""

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest

from pillarbox import install
from pillarbox.core.inbox.failures import Failure
from pillarbox.core.inbox.sql import heartbeats, operator_actions, parking
from pillarbox.core.inbox.sql.holds import HoldSchedule
from pillarbox.core.inbox.sql.operator_actions import Operator
from pillarbox.core.inbox.sql.parking import NewEvent
from pillarbox.core.retention.inbox_pruner import InboxPruner, InboxPruneSettings
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.schema import inbox_metadata
from pillarbox.db.sql.events import EventFilter
from pillarbox.effects import Effects
from pillarbox.events.message import AGGREGATE_ID, AGGREGATE_TYPE, TYPE
from pillarbox.events.queue_traits import QueueTraits
from pillarbox.ops.dashboard.consumers import read_inbox_facts
from pillarbox.ops.dashboard.options import DashboardOptions
from pillarbox.ops.dashboard.overview import build_consumer_rows, build_history
from pillarbox.ops.dashboard.redaction import redact_for
from pillarbox.ops.repair.retire import discard_parked
from pillarbox.ops.repair.sql.erase import Erasure
from pillarbox.ops.search.reconcile import Scope, reconcile
from pillarbox.ops.search.trace import trace
from pillarbox.ops.sql import consumer_failures
from pillarbox.ops.sql.consumer_states import read_consumer_states
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.inbox import find_received
from pillarbox.ops.sql.systems import InboxAccess, OutboxAccess, Systems
from pillarbox.ops.status.coverage import list_not_checked
from pillarbox.ops.status.monitor import Monitor
from pillarbox.support.config.models import RetentionConfig
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.ops.repairs import SECRET, add, relay, tables_with
from tests.support.outbox.sql_outbox import SqlOutbox

pytestmark = pytest.mark.matrix("each_case_on_mysql_and_postgres")

RETRY = Failure(f"LookupError: {SECRET}", 1, 600.0)
DEAD = Failure(f"LookupError: {SECRET}", 25, None)
LONG_AGO = "'2020-01-01 00:00:00.000'"


class Stock:
    """The database of the consumer "stock", which reads the topic "orders"."""

    def __init__(self, outbox: SqlOutbox) -> None:
        self.outbox, self.transactions = outbox, Transactions(outbox.engine)
        self.systems = Systems((OutboxAccess("shop", self.transactions),), (InboxAccess("shop", self.transactions),))
        self.send_heartbeat()

    def send_heartbeat(self, **values: Any) -> None:
        report = heartbeats.Report(sources=["orders"], **{"max_parked": 1_000, "max_parked_bytes": 10**6} | values)
        self.transactions.write(lambda connection: heartbeats.write(connection, "stock", "host-1", report))

    def park(self, event_id: str, failure: Failure | None, *, key: str = "", user: str = "", claim: str = "") -> bool:
        headers = {TYPE: "order.paid", AGGREGATE_TYPE: "user", AGGREGATE_ID: user}
        key_hash = parking.hash_key("orders", key or event_id)
        event = NewEvent(key_hash, event_id, "orders", "0/1", key, headers, SECRET.encode(), failure)
        claims = {event_id: HoldSchedule(30.0, claim)} if claim else {}
        return bool(self.transactions.write(lambda conn: parking.park(conn, "stock", [event], claims)).stored)

    def act(self, event_id: str, action: operator_actions.Action, reason: str = "fixed") -> None:
        by = Operator("bo", reason)
        assert self.transactions.write(lambda conn: operator_actions.act(conn, "stock", [event_id], action, by)) == [
            event_id
        ]

    def run(self, sql: str) -> None:
        self.transactions.write(lambda connection: connection.exec_driver_sql(sql))

    def column(self, sql: str) -> list[Any]:
        return sorted(value for (value,) in self.outbox.rows(sql))

    def findings(self) -> dict[str, Finding]:
        status = Monitor(self.outbox.engine).status()
        assert not status.facts.read_errors
        return {finding.cause: finding for finding in status.findings if finding.cause.startswith("consumer")}

    def severities(self) -> dict[str, str]:
        return {cause: finding.severity for cause, finding in self.findings().items()}


@pytest.fixture
def stock(outbox: SqlOutbox) -> Iterator[Stock]:
    """The tests share a database, and the `outbox` fixture empties only the outbox's tables."""
    install(outbox.engine, ["inbox"])
    empty_inbox(outbox)
    yield Stock(outbox)
    empty_inbox(outbox)


def empty_inbox(outbox: SqlOutbox) -> None:
    with outbox.engine.begin() as connection:
        for table in inbox_metadata.tables.values():
            connection.execute(table.delete())


@pytest.mark.matrix("once")
@pytest.mark.parametrize("failure", [RETRY, DEAD], ids=["retry", "dead"])
def test_a_consumer_that_fails_every_event_is_critical_until_it_applies_one(stock: Stock, failure: Failure) -> None:
    for number in range(4):
        stock.park(f"e{number}", failure)
    assert "critical" not in stock.severities().values()
    stock.park("e4", failure)
    finding = stock.findings()["consumer-failing"]
    assert (finding.severity, finding.events, finding.evidence) == ("critical", 5, [failure.error])
    stock.send_heartbeat(since_applied=0.0)
    assert "critical" not in stock.severities().values()


@pytest.mark.matrix("once")
def test_status_is_not_healthy_while_a_consumer_has_only_failed(stock: Stock) -> None:
    def list_unchecked() -> str:
        return " ".join(list_not_checked(Monitor(stock.outbox.engine).status().facts))

    stock.park("e1", RETRY)
    assert stock.severities() == {"consumer-retries": "notice"}
    stock.send_heartbeat(history=[heartbeats.Minute(0, handled=1, failed=1)])
    assert stock.severities() == {}

    stock.act("e1", "discard")
    assert "only failed" not in list_unchecked()
    stock.send_heartbeat(history=[heartbeats.Minute(0, handled=0, failed=1)])
    assert "only failed" in list_unchecked()


def test_an_event_without_a_handler_is_reported_at_once(stock: Stock) -> None:
    stock.send_heartbeat(history=[heartbeats.Minute(0, handled=1, failed=0)])

    stock.park("e1", RETRY._replace(missing_handler="order.paid", cause="no-handler"))

    assert "no handler for 'order.paid'" in stock.findings()["consumer-retries"].advice


def test_ignored_types_are_not_listed_as_dropped(stock: Stock) -> None:
    stock.send_heartbeat(dropped_types={"payment.requested": 143, "review.added": 2}, ignored=["payment.*"])

    (consumer,) = Monitor(stock.outbox.engine).status().facts.consumers

    assert consumer.dropped_types == {"review.added": 2}


def test_status_names_a_source_that_has_delivered_nothing(stock: Stock) -> None:
    stock.send_heartbeat(unused_sources=["orders"], uptime=600)
    facts = Monitor(stock.outbox.engine).status().facts
    assert "whether 'orders' is spelled correctly: stock has received nothing from it" in list_not_checked(facts)


def test_events_that_wait_only_for_a_worker_are_lag_and_not_failures(stock: Stock) -> None:
    stock.send_heartbeat(history=[heartbeats.Minute(0, handled=1, failed=1)])
    stock.park("failed", RETRY)
    for number in range(10):
        stock.park(f"shared{number}", None, key=f"k{number % 5}")
    assert stock.severities() == {}
    (consumer,) = Monitor(stock.outbox.engine).status().facts.consumers
    assert (consumer.counts[:4], consumer.waiting, consumer.ready) == ((10, 1, 0, 0), 11, 10)


def test_a_process_that_handles_shared_events_is_not_on_standby(stock: Stock) -> None:
    def count_standbys(*rates: float) -> int:
        for number, rate in enumerate(rates):
            report = heartbeats.Report(sources=["orders"], queues={"orders": QueueTraits(leased=True)}, rate=rate)
            stock.transactions.write(
                partial(heartbeats.write, consumer="stock", instance=f"host-{number}", report=report)
            )
        return Monitor(stock.outbox.engine).status().facts.consumers[0].standby

    assert [count_standbys(0, 0, 0), count_standbys(5, 5, 0), count_standbys(5, 5, 5)] == [2, 1, 0]


@pytest.mark.matrix("once")
def test_an_event_behind_a_dead_letter_is_critical_and_counts_as_lag_that_no_worker_can_reduce(stock: Stock) -> None:
    stock.park("first", DEAD, key="a")
    assert stock.severities() == {"consumer-dead-letters": "warning"}
    stock.park("second", None, key="a")
    assert stock.severities() == {"consumer-held-keys": "critical", "consumer-dead-letters": "warning"}
    status = Monitor(stock.outbox.engine).status()
    (consumer,), (row,) = status.facts.consumers, build_consumer_rows([], status.facts)
    assert (consumer.waiting, consumer.ready or 0, row.state.counts.held, row.state.counts.dead_letters) == (1, 0, 1, 1)
    assert SECRET in str(status)
    assert SECRET not in str(redact_for(None, DashboardOptions(), {"status": status}))
    stock.act("first", "replay")
    assert stock.severities() == {}
    assert Monitor(stock.outbox.engine).status().facts.consumers[0].ready == 2


def test_an_event_is_held_only_behind_a_failed_event(stock: Stock) -> None:
    stock.park("running", None, key="a", claim="worker")
    stock.park("next", None, key="a")
    stock.park("failed", RETRY, key="b")
    stock.park("behind", None, key="b")
    stock.run(f"UPDATE pillarbox_inbox_hold SET due_at = {LONG_AGO}")  # The retry is overdue.
    assert Monitor(stock.outbox.engine).status().facts.total_counts[:4] == (2, 1, 1, 0)
    states = stock.transactions.read(lambda conn: read_consumer_states(conn, ["running", "next", "failed", "behind"]))
    assert {state.event_id: state.code for state in states} == {"failed": "RETRY", "behind": "HELD"}


def test_the_totals_include_a_consumer_that_has_no_heartbeat(stock: Stock) -> None:
    stock.park("failed", DEAD)
    stock.run("DELETE FROM pillarbox_inbox_consumer")
    facts = Monitor(stock.outbox.engine).diagnose().facts
    assert facts.total_counts.dead_letters == 1
    assert [consumer.counts.dead_letters for consumer in facts.all_consumers] == [1]


def test_an_effect_in_doubt_must_be_resolved_before_its_dead_letter_is_replayed(stock: Stock) -> None:
    for number in range(5):
        stock.park(f"e{number}", Failure("EffectInDoubtError", 1, None, cause="effect-in-doubt"), key=str(number))
    stock.park("held", None, key="0")
    findings = stock.findings()
    for cause in ("consumer-held-keys", "consumer-failing", "consumer-dead-letters"):
        assert findings[cause].advice.startswith("Resolve the external effect"), cause


def test_a_long_retry_is_lag_but_only_overdue_events_mean_that_the_consumer_is_behind(stock: Stock) -> None:
    stock.park("e1", RETRY)
    stock.run(f"UPDATE pillarbox_inbox_parked SET parked_at = {LONG_AGO}")
    assert stock.severities() == {"consumer-retries": "warning"}
    assert (Monitor(stock.outbox.engine).diagnose().facts.all_consumers[0].lag or 0) > 86_400
    stock.run(f"UPDATE pillarbox_inbox_hold SET due_at = {LONG_AGO}")
    assert stock.severities()["consumer-behind"] == "critical"


def test_the_totals_are_exact_although_holds_are_sampled(stock: Stock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pillarbox.ops.sql.parked_health._MAX_HOLD_LOOKUPS", 4)
    for key, failure, held in (("a", DEAD, 3), ("b", RETRY, 4)):
        for number in range(held + 1):
            stock.park(f"{key}{number}", None if number else failure, key=key)
    (parked,) = Monitor(stock.outbox.engine).status().facts.parked
    assert (parked.count("HELD"), {group.hold for group in parked.select("HELD")}) == (7, {"dead", "backoff"})
    assert sum(group.size for group in parked.groups) == sum(stock.column("SELECT size FROM pillarbox_inbox_parked"))


def test_running_events_are_not_a_problem(stock: Stock) -> None:
    stock.send_heartbeat(history=[heartbeats.Minute(0, handled=1, failed=1)])
    stock.park("failed", RETRY)
    for number in range(10):
        stock.park(f"e{number}", None, claim="token")
    assert stock.severities() == {}


@pytest.mark.matrix("once")
@pytest.mark.parametrize(
    "failure",
    [
        Failure("UnknownEventTypeError: no handler", 1, 9.0, missing_handler="order.paid", cause="no-handler"),
        Failure("UnknownEventTypeError: no handler", 1, None, cause="no-handler"),
    ],
    ids=["waiting", "dead"],
)
def test_half_of_a_limit_warns_and_names_the_unknown_type_and_the_limit_is_critical(
    stock: Stock, failure: Failure
) -> None:
    stock.send_heartbeat(max_parked=4)
    stock.park("e1", failure)
    assert "consumer-parked-limit" not in stock.findings()
    stock.park("e2", failure)
    finding = stock.findings()["consumer-parked-limit"]
    assert finding.severity == "warning"
    assert "'order.paid'" in finding.advice
    assert "consumer.ignore('order.paid')" in finding.advice
    for limit in ({"max_parked": 2}, {"max_parked_bytes": 20}):
        stock.send_heartbeat(**limit)
        assert stock.severities()["consumer-parked-limit"] == "critical"


def test_the_overview_graphs_show_handled_and_failed_events(stock: Stock) -> None:
    stock.send_heartbeat(history=[heartbeats.Minute(600, 120, 0), heartbeats.Minute(300, 0, 180)])
    history = build_history(Monitor(stock.outbox.engine).status())
    assert (history.handled.peak, history.failed.peak, history.failed.value) == (120, 180, 180)


@pytest.mark.matrix("once")
def test_trace_and_reconcile_show_parked_events_and_do_not_report_them_as_missing(stock: Stock) -> None:
    applied, dead, held, retried = ids = add(stock.outbox, "a", "b", "c", "d")
    relay(stock.outbox, MemoryPublisher()).run(until_empty=True)
    stock.run(
        "INSERT INTO pillarbox_inbox_event SELECT 'stock', event_id, recorded_at FROM pillarbox_event"
        f" WHERE event_id = '{applied}'"
    )
    stock.park(dead, DEAD, key="a")
    stock.park(held, None, key="a")
    stock.park(retried, RETRY)

    traces = [trace(stock.systems, event_id) for event_id in ids]
    assert [found.verdict.name for found in traces] == [
        "applied",
        "consumer_dead_letter",
        "consumer_held",
        "consumer_retry",
    ]
    assert "behind a dead letter" in traces[2].verdict.summary
    assert "attempt 2 is due" in traces[3].verdict.summary
    assert stock.transactions.read(lambda connection: find_received(connection, "stock", [*ids, "other"])) == {*ids}
    wait_until(
        lambda: reconcile(stock.systems, Scope(grace=0)).found == {"consumer_dead_letter": 1, "consumer_waiting": 2}
    )

    stock.act(dead, "discard")
    discarded = trace(stock.systems, dead)
    assert discarded.verdict.name == "consumer_discarded"
    assert "discard by bo" in [step.description for step in discarded.timeline]
    assert SECRET not in str(redact_for(None, DashboardOptions(), {"traces": [*traces, discarded]}))


def test_trace_and_reconcile_show_a_shared_event_as_pending(stock: Stock) -> None:
    (event_id,) = add(stock.outbox, "a")
    relay(stock.outbox, MemoryPublisher()).run(until_empty=True)
    stock.park(event_id, None)

    assert trace(stock.systems, event_id).verdict.summary == "Pending in stock: waiting for a worker."
    assert reconcile(stock.systems, Scope(grace=600)).found == {}


def test_erasure_deletes_parked_events_and_a_running_handler_cannot_park_them_again(stock: Stock) -> None:
    parked, running, discarded = event_ids = add(stock.outbox, "a", "b", "c")
    stock.park(parked, DEAD, key="a")
    stock.park("pruned from the outbox", None, key="a", user="7")
    stock.park(discarded, DEAD)
    stock.act(discarded, "discard", reason=f"for {SECRET}")
    erasure = Erasure("user", "7", "bo", "request 1")
    event_ids = {*event_ids, *erasure.find_in_inbox(stock.transactions)}
    for expected in (2, 0):  # An erasure can be repeated.
        assert erasure.erase_parked(stock.transactions, event_ids) == expected
    assert not stock.park(running, RETRY)
    assert [*tables_with(stock.outbox, SECRET)] == []
    assert stock.column("SELECT key_hash FROM pillarbox_inbox_hold") == []


def test_erasure_is_committed_before_it_searches_the_parked_events(
    stock: Stock, monkeypatch: pytest.MonkeyPatch
) -> None:
    search: Callable[..., list[tuple[str, str]]] = Erasure.find_parked

    def fail_after_the_search(*arguments: Any) -> list[tuple[str, str]]:
        found = search(*arguments)
        stock.park("running", RETRY)
        return found

    monkeypatch.setattr(Erasure, "find_parked", fail_after_the_search)
    stock.park("of another user", RETRY, user="8")
    Erasure("user", "7", "bo", "request 1").erase_parked(stock.transactions, ["running"])
    assert stock.column("SELECT event_id FROM pillarbox_inbox_parked") == ["of another user"]


def test_pruning_keeps_the_effects_and_the_audit_entries_of_a_parked_event(stock: Stock) -> None:
    for event_id in ("parked", "discarded"):
        Effects("stock", stock.outbox.engine).call(event_id, "charge", lambda key: "paid")
        stock.park(event_id, DEAD)
    stock.act("parked", "replay")
    stock.act("discarded", "discard")
    Erasure("user", "7", "bo", "request 1").erase_parked(stock.transactions, ["old erasure"])
    for table, column in (
        ("pillarbox_inbox_effect", "started_at"),
        ("pillarbox_inbox_repair", "acted_at"),
        ("pillarbox_inbox_event", "applied_at"),
        ("pillarbox_inbox_erasure", "erased_at"),
    ):
        stock.run(f"UPDATE {table} SET {column} = {LONG_AGO}")
    Erasure("user", "7", "bo", "request 2").erase_parked(stock.transactions, ["new erasure"])
    pruner = InboxPruner(stock.outbox.engine, InboxPruneSettings(RetentionConfig()))
    wait_until(lambda: pruner.step().finished)
    assert stock.column("SELECT event_id FROM pillarbox_inbox_effect") == ["parked"]
    assert stock.column("SELECT event_id FROM pillarbox_inbox_repair") == ["parked"]
    assert stock.column("SELECT event_id FROM pillarbox_inbox_erasure") == ["new erasure"]


def test_retiring_discards_only_the_parked_events_of_the_given_sources(stock: Stock) -> None:
    stock.park("first", DEAD, key="a")
    stock.park("second", None, key="a")
    discard_parked(stock.transactions, "stock", ["payments"], Operator("bo", "gone"))
    assert stock.column("SELECT event_id FROM pillarbox_inbox_parked") == ["first", "second"]
    discard_parked(stock.transactions, "stock", ["orders"], Operator("bo", "gone"))
    assert stock.severities() == {}
    assert stock.column("SELECT action FROM pillarbox_inbox_repair") == ["discard", "discard"]


@pytest.mark.matrix("once")
def test_an_effect_in_doubt_asks_for_an_operator_unless_its_event_will_run_again(stock: Stock) -> None:
    def record_call(consumer: str, event_id: str) -> None:
        Effects(consumer, stock.outbox.engine).call(event_id, "charge", str)

    def assert_reported(*expected: tuple[str, str]) -> None:
        for state in ("unknown", "started"):
            stock.run(f"UPDATE pillarbox_inbox_effect SET state = '{state}', started_at = {LONG_AGO}")
            status = Monitor(stock.outbox.engine).status()
            assert sum(summary.effects for summary in status.facts.effects_in_doubt) == len(expected)
            assert any(finding.cause == "effects-in-doubt" for finding in status.findings) == bool(expected)
            dashboard = stock.transactions.read(lambda connection: read_inbox_facts(connection, optional=False))
            assert {(effect.consumer, effect.event_id) for effect in dashboard.in_doubt} == set(expected)

    for event_id, failure in {"retried": RETRY, "running": None}.items():
        stock.park(event_id, failure)
        record_call("stock", event_id)
    assert_reported()

    stock.park("dead", DEAD)
    stock.park("discarded", DEAD)
    stock.act("discarded", "discard")
    reported = [("stock", "dead"), ("stock", "discarded"), ("stock", "unknown"), ("billing", "retried")]
    for consumer, event_id in reported:
        record_call(consumer, event_id)
    assert_reported(*reported)


@pytest.mark.matrix("once")
def test_the_page_of_an_event_asks_to_resolve_its_effect_unless_the_event_will_run_again(stock: Stock) -> None:
    retried, dead, _not_parked = ids = add(stock.outbox, "a", "b", "c")
    relay(stock.outbox, MemoryPublisher()).run(until_empty=True)
    stock.park(retried, RETRY)
    stock.park(dead, DEAD)
    for event_id in ids:
        Effects("stock", stock.outbox.engine).call(event_id, "charge", str)
    stock.run("UPDATE pillarbox_inbox_effect SET state = 'unknown'")

    verdicts = [trace(stock.systems, event_id).verdict.name for event_id in ids]
    assert verdicts == ["consumer_retry", "in_doubt", "in_doubt"]


@pytest.mark.matrix("each_case_and_database")
def test_a_search_by_time_includes_the_first_moment_of_its_period(stock: Stock) -> None:
    stock.park("dead", DEAD)
    stock.run(f"UPDATE pillarbox_inbox_parked SET parked_at = {LONG_AGO}")
    parked_at = datetime(2020, 1, 1, tzinfo=UTC)

    def count_since(since: datetime) -> int:
        search = partial(consumer_failures.search, criteria=EventFilter(since=since), limit=9, consumer=None)
        return len(stock.transactions.read(search))

    assert (count_since(parked_at), count_since(parked_at + timedelta(milliseconds=1))) == (1, 0)
