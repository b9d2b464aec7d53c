"""Which combinations of heartbeats and broker data are a problem, and which are a normal deployment or burst."""

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from pillarbox.brokers import Subscription
from pillarbox.core.inbox.sql.heartbeats import Heartbeat, Minute, Report, RunningHandler
from pillarbox.core.inbox.sql.pauses import Pause
from pillarbox.core.retention.consumer_delays import Delay
from pillarbox.ops.dashboard.pipeline import build_pipeline
from pillarbox.ops.sql.consumer_health import ParkedFacts, ParkedGroup, combine
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.paused_consumers import PausedConsumer
from pillarbox.ops.sql.snapshot import Facts, RetentionFacts
from pillarbox.ops.status.coverage import list_not_checked
from pillarbox.ops.status.diagnose.consumers import check_consumer_health
from pillarbox.ops.status.diagnose.retention import check_table_growth
from pillarbox.ops.status.monitor import Status


def beat(age: float = 1.0, name: str = "stock", database: str = "shop", **report: Any) -> Heartbeat:
    defaults = {"broker": "kafka", "sources": ["orders"], "uptime": 600.0, "ready_seconds": 600.0}
    return Heartbeat(name, f"host-{age}", age, Report(**defaults | report), database)


def failed_start(age: float, uptime: float = 8.0, *, stopped: bool = True) -> Heartbeat:
    return beat(age, uptime=uptime, stopped=stopped, problem="PB-008", problem_seconds=uptime)


def group(members: int | None, waiting: int = 0, age: float | None = 0.0, name: str = "stock") -> Subscription:
    return Subscription(name, "orders", members, waiting, age, ["orders"])


def facts_of(heartbeats: list[Heartbeat], subscription: Subscription | None) -> Facts:
    return Facts(datetime.now(UTC), consumers=combine(heartbeats, [subscription] if subscription else [], {"kafka"}))


SLOW: dict[str, Any] = {"time_limited": RunningHandler("event 1", "orders", 25.0)}
CASES = {
    "restart of the only instance": ([beat(15, stopped=True)], group(0, 40, 15), ""),
    "killed instance that the broker still lists": ([beat(40), beat()], group(2), ""),
    "old membership after an outage": ([beat(ready_seconds=5.0)], group(2), ""),
    "two more members after an outage": ([beat(ready_seconds=5.0)], group(3), "consumer-shared critical"),
    "second member long after an outage": ([beat(ready_seconds=90.0)], group(2), "consumer-shared critical"),
    "stopped instance that failed to leave": ([beat(15, stopped=True), beat()], group(2), ""),
    "stopped instance in a cached answer": ([beat(2, stopped=True), beat()], group(2), ""),
    "restart of a consumer with another database": ([], group(0, 40, 15), ""),
    "burst that is nearly finished": ([beat(rate=300.0)], group(1, 2_000, 25), ""),
    "burst that has just arrived": ([beat()], group(1, 50_000, 3), ""),
    "slow handler within its timeout": ([beat(**SLOW, handler_timeout=60.0)], group(1, 1, 25), ""),
    "source that the consumer no longer reads": ([beat(sources=["payments"]), beat(90)], group(1, 9, 900), ""),
    "consumer of another broker": ([beat(broker="amqp")], group(3, name=""), ""),
    "short outage": ([beat(problem="PB-005", problem_seconds=8.0)], group(1), ""),
    "lasting problem of one process": (
        [beat(problem="an event is too large to park", problem_seconds=25.0), beat(2)],
        group(2),
        "consumer-down critical",
    ),
    "killed": ([beat(25)], group(0, 300, 24), "consumer-down critical"),
    "killed, and the broker is not visible": ([beat(25)], None, "consumer-down critical"),
    "stopped while idle": ([beat(25, stopped=True)], group(0), "consumer-down warning"),
    "frozen": ([beat(90)], group(1, 5, 80), "consumer-down critical"),
    "too slow": ([beat(rate=2.0)], group(1, 300, 25), "consumer-behind warning"),
    "too slow for minutes": ([], group(1, 300, 400), "consumer-behind critical"),
    "too slow on a broker without timestamps": (
        [beat(rate=2.0, lag=25.0)],
        group(1, 300, None),
        "consumer-behind warning",
    ),
    "crash loop": ([beat(uptime=0.0), beat(6, uptime=0.0)], group(1, 9, 25), "consumer-behind warning"),
    "two processes that crashed on start": (
        [beat(uptime=0.0), beat(11, uptime=0.0), beat(22, uptime=5.0), beat(30)],
        group(1, 9, 15),
        "consumer-down critical",
    ),
    "second crash after a slow restart": (
        [beat(uptime=0.0), beat(12, uptime=0.0), beat(40)],
        None,
        "consumer-down critical",
    ),
    "restart after one crash": ([beat(uptime=5.0), beat(12)], group(1), ""),
    "crashes that have ended": ([beat(uptime=25.0), beat(31, uptime=0.0), beat(42, uptime=0.0)], group(1), ""),
    "three processes that start together": ([beat(n, uptime=0.0) for n in (1, 2, 4)], group(3), ""),
    "restarts with a wrong password": ([failed_start(2), failed_start(15)], None, "consumer-down critical"),
    "next of those restarts": ([failed_start(1, 0.0, stopped=False), failed_start(40)], None, "consumer-down critical"),
    "first restart during a long outage": (
        [failed_start(1, 5.0, stopped=False), beat(8, stopped=True, problem="PB-005", problem_seconds=300.0)],
        None,
        "consumer-down critical",
    ),
    "short outage long after a failed start": (
        [beat(problem="PB-005", problem_seconds=8.0), failed_start(700)],
        None,
        "",
    ),
    "failed start during a rolling deployment": ([failed_start(2, 30.0), beat(15, stopped=True)], None, ""),
    "successful start after failed ones": ([beat(uptime=5.0), failed_start(8), failed_start(20)], group(1), ""),
    "failed start beside a working process": ([failed_start(1, 30.0), beat(4)], group(1), ""),
    "stuck": ([beat(**SLOW)], group(1, 200, 25), "handler-stuck warning"),
    "member without a heartbeat": ([beat()], group(2), "consumer-shared critical"),
    "two databases": ([beat(), beat(2, database="staging")], None, "consumer-shared critical"),
    "two consumers on one queue": ([beat(), beat(2, "billing")], group(2, name=""), "consumer-shared critical"),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_lasting_problem_is_a_finding(case: str) -> None:
    heartbeats, subscription, expected = CASES[case]
    findings = check_consumer_health(facts_of(heartbeats, subscription))
    assert {f"{finding.cause} {finding.severity}" for finding in findings} == {expected} - {""}


@pytest.mark.parametrize(
    ("heartbeat", "subscription", "is_listed"),
    [
        (beat(), group(1, waiting=30, age=None), True),
        (beat(), group(1, waiting=30, age=0.0), False),
        (beat(), group(1, waiting=0, age=None), False),
        (beat(lag=2.0), group(1, waiting=30, age=None), False),
        (beat(rate=5.0), group(1, waiting=2, age=None), False),
        (beat(rate=5.0), group(1, waiting=3_000, age=None), True),
    ],
)
def test_waiting_events_of_unknown_age_are_listed_as_not_checked(
    heartbeat: Heartbeat, subscription: Subscription, is_listed: bool
) -> None:
    not_checked = " ".join(list_not_checked(facts_of([heartbeat], subscription)))
    assert ("how long the events for stock have waited" in not_checked) == is_listed


@pytest.mark.parametrize("members", [1, 0])
def test_a_read_only_database_is_reported_before_and_after_the_consumer_leaves_the_broker(members: int) -> None:
    (finding,) = check_consumer_health(replace(facts_of([beat(25)], group(members)), read_only=["shop"]))
    assert finding.title == "Consumer 'stock' sends no heartbeat, and its database is read-only"


@pytest.mark.parametrize(
    ("heartbeat", "subscription", "expected"),
    [
        (beat(), group(1), True),
        (beat(rate=100.0), group(1, 50, 0.5), True),
        (beat(rate=100.0), group(1, 50, 600), False),
        (beat(rate=100.0), group(1, 50, None), False),
        (beat(lag=30.0), group(1), False),
        (beat(may_drop=True), group(1), False),
        (beat(uptime=0.0), group(1), False),
        (beat(), group(2), False),
    ],
)
def test_only_a_consumer_without_lag_can_have_missed_events(
    heartbeat: Heartbeat, subscription: Subscription, expected: bool
) -> None:
    assert facts_of([heartbeat], subscription).consumers[0].should_have_all_events is expected


def test_the_pipeline_marks_the_stage_that_fails_and_the_stage_where_events_wait() -> None:
    facts = facts_of([beat(25)], group(0, 300, 24))
    stages = build_pipeline(Status([*check_consumer_health(facts)], {}, frozenset(), facts))
    assert [(stage.label, stage.value) for stage in stages if stage.is_waiting] == [("Broker", "300 events")]
    assert [(stage.label, stage.value) for stage in stages if stage.severity] == [("Consumers", "0 running")]


@pytest.mark.parametrize("cause", ["consumer-failing", "consumer-paused", "consumer-down"])
def test_the_stage_where_parked_events_wait_shows_their_number(cause: str) -> None:
    groups = [
        ParkedGroup("orders", state, "backoff", events=events, keys=1, size=0, age=60.0)
        for state, events in {"RETRY": 20, "HELD": 10, "DEAD": 4}.items()
    ]
    facts = facts_of([beat(history=[Minute(age=600, handled=25, failed=0)])], group(1, waiting=0))
    facts = replace(facts, parked=[ParkedFacts("stock", "shop", groups)])
    finding = Finding(cause, "warning", title="", advice="", commands=[], evidence=[], events=30)

    stages = build_pipeline(Status([finding], {}, frozenset(), facts))

    assert [(stage.label, stage.value) for stage in stages if stage.is_waiting] == [("Handlers", "30 events")]


@pytest.mark.parametrize(
    ("is_paused", "age", "command"),
    [(True, 900, "runbook consumer-paused"), (False, 1, "runbook consumer-behind"), (False, 900, "retire stock")],
)
def test_pruning_offers_to_retire_neither_a_paused_nor_a_running_consumer(
    is_paused: bool, age: float, command: str
) -> None:
    pause = Pause("stock", datetime.now(UTC), "ann", "a migration")
    paused = {"stock": PausedConsumer({"shop": pause}, [])} if is_paused else {}
    retention = RetentionFacts(keep=60, error="", oldest_age=900, delays=[Delay("stock", 900)])

    (finding,) = check_table_growth(replace(facts_of([beat(age)], None), retention=retention, paused=paused))

    assert [command in each for each in finding.commands] == [True]


@pytest.mark.parametrize(("handled", "is_idle"), [(0, True), (120, False)])
def test_the_pipeline_does_not_count_parked_events_as_handled(handled: int, is_idle: bool) -> None:
    facts = facts_of([beat(rate=5.0, history=[Minute(30, handled, failed=300)])], group(1))
    handlers = build_pipeline(Status([], {}, frozenset(), facts))[-1]
    assert (handlers.value == "0 events in the last hour") is is_idle


def test_a_consumer_that_reports_a_problem_is_not_advised_to_add_workers() -> None:
    refused = beat(problem="409 Exceeded MaxRequestBatch of 100", problem_seconds=3.0)
    (finding,) = check_consumer_health(facts_of([refused], group(0, 30, 60)))
    assert (finding.cause, finding.advice.startswith("Fix the problem")) == ("consumer-behind", True)
