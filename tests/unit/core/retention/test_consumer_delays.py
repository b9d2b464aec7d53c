"""How each measurement of a consumer's delay builds on the previous one."""

import math

import pytest

from pillarbox.brokers.subscriptions import Subscription
from pillarbox.core.inbox.heartbeats import Heartbeat, Report
from pillarbox.core.retention.consumer_delays import Delay, Evidence, History, update_delays

DAY = 86_400.0


def measure_daily(*days: Evidence) -> float:
    """Return the days by which the last measurement extends a retention period of seven days."""
    delays: list[Delay] = []
    for evidence in days:
        delays = update_delays(History(delays, DAY, {}, has_broker_changed=False), evidence, keep=7 * DAY)
    return max((delay.extra_seconds for delay in delays), default=0.0) / DAY


def lag(waiting: int, *, members: int | None = 0, age: float | None = None, source: str = "orders") -> Evidence:
    return Evidence(subscriptions=[Subscription("stock", source, members, waiting, age)])


def beat(**report: object) -> Evidence:
    return Evidence(beats=[Heartbeat("stock", "host", 0.0, Report(**report))])


@pytest.mark.parametrize("members", [0, 1, None])
def test_a_lag_that_does_not_shrink_counts_from_the_last_progress(members: int | None) -> None:
    assert measure_daily(lag(0), *(lag(waiting, members=members, age=60) for waiting in (5, 5, 9))) == 3


def test_a_growing_lag_of_recent_messages_is_no_delay() -> None:
    assert measure_daily(*(lag(waiting, members=1, age=0.0) for waiting in range(1, 20))) == 0


def test_a_busy_queue_that_is_never_empty_does_not_stop_pruning() -> None:
    assert measure_daily(*(lag(waiting, members=None) for waiting in [7, 3] * 20)) == 1


@pytest.mark.parametrize("members", [0, 1])
def test_a_consumer_of_unknown_progress_keeps_everything_only_until_it_reads(members: int) -> None:
    days = [lag(waiting, members=members, age=60) for waiting in (5, 6)]
    assert measure_daily(*days) == math.inf
    assert measure_daily(*days, lag(0)) == 0


def test_a_stopped_consumer_is_remembered_after_the_broker_has_forgotten_it() -> None:
    assert measure_daily(lag(0), lag(5), *[Evidence()] * 30) == 31


def test_a_subscription_that_was_removed_while_it_was_read_is_forgotten() -> None:
    assert measure_daily(lag(5, members=1), Evidence()) == 0


def test_a_consumer_that_the_broker_hides_counts_as_stopped_unless_it_has_a_heartbeat() -> None:
    other = Evidence(beats=[Heartbeat("mail", "host", 0.0, Report())], broker_problem="denied")
    own = beat()._replace(broker_problem="denied")

    assert measure_daily(lag(0, members=1), *[other] * 10) == 10
    assert measure_daily(lag(0, members=1), *[own] * 10) == 0


def test_a_source_that_the_consumer_has_replaced_is_forgotten() -> None:
    assert measure_daily(lag(5), lag(0, members=1, source="orders.v2")) == 0


@pytest.mark.parametrize("state", [{"paused": True}, {"problem": "it is connecting"}])
def test_restarts_do_not_hide_that_a_consumer_does_not_work(state: dict[str, object]) -> None:
    assert measure_daily(beat(), *[beat(**state)] * 10) == 10


@pytest.mark.parametrize(("days_since", "extra_days"), [(6, 10), (7, 0)])
def test_a_delay_counts_for_one_retention_period_after_its_end(days_since: int, extra_days: int) -> None:
    assert measure_daily(beat(), *[beat(paused=True)] * 10, *[beat()] * days_since) == extra_days
