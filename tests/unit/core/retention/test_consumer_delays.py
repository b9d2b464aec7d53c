"""How each measurement of a consumer's delay builds on the previous one."""

import math

import pytest

from pillarbox.brokers.subscriptions import Subscription
from pillarbox.core.inbox.sql.heartbeats import CONNECTING, Heartbeat, Report
from pillarbox.core.retention.consumer_delays import Delay, Evidence, History, update_delays

DAY = 86_400.0


def measure_daily(*days: Evidence, destination: str = "orders") -> float:
    """Return the days by which the last measurement extends a destination's retention period of seven days."""
    delays: list[Delay] = []
    for evidence in days:
        delays = update_delays(History(delays, DAY, {}, has_broker_changed=False), evidence, keep=7 * DAY)
    return max((delay.extra_seconds for delay in delays if delay.applies_to(destination)), default=0.0) / DAY


def lag(waiting, *, members=0, age=None, source="orders", name="stock", **details) -> Evidence:
    return Evidence(subscriptions=[Subscription(name, source, members, waiting, age, **details)], broker="kafka")


def beat(*, name="stock", age=0.0, broker="kafka", sources=("orders",), **report) -> Evidence:
    return Evidence(beats=[Heartbeat(name, "host", age, Report(broker=broker, sources=sources, **report))])


def sqs_lag(waiting: int, **details) -> Evidence:
    return lag(waiting, members=None, retention=4 * DAY, **details)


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
    other = beat(name="mail")._replace(broker_problem="denied")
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


@pytest.mark.parametrize(
    "report", [{"problem": CONNECTING}, {"has_connected": False, "stopped": True}, {"paused": True}], ids=str
)
def test_a_heartbeat_that_has_measured_nothing_is_no_evidence(report) -> None:
    assert measure_daily(beat(**report)) == math.inf
    assert measure_daily(beat(age=8 * DAY), *[beat(**report)] * 10) == 18
    assert measure_daily(beat(**report), beat()) == 0


def test_a_delay_does_not_grow_faster_than_the_clock() -> None:
    assert measure_daily(lag(0), lag(5, age=365 * DAY)) == 1
    assert measure_daily(lag(0), lag(5, age=365 * DAY), lag(4, age=365 * DAY)) == 2


@pytest.mark.parametrize("members", [0, 1])
def test_messages_that_expire_are_no_progress(members: int) -> None:
    days = [lag(waiting, members=members, age=3_600 if waiting else 0, position="7") for waiting in [0, *[6, 4] * 10]]
    assert measure_daily(*days) == 20


@pytest.mark.parametrize("members", [0, 1])
def test_a_queue_that_has_expired_completely_waits_for_its_consumer(members: int) -> None:
    days = [lag(waiting, members=members, age=60 * waiting, position="7") for waiting in [0, 5, *[0] * 19]]
    assert measure_daily(*days) == 20
    assert measure_daily(*days, *[lag(0, position="8")] * 7) == 0


def test_a_scheduled_consumer_progresses_although_it_is_never_seen_running() -> None:
    assert measure_daily(*(lag(6 - day % 2, age=60, position=str(day)) for day in range(30))) < 2


@pytest.mark.parametrize("waiting", [[6, 7, *[6, 7] * 9], [5, 5, 5, 5, *[0] * 16]], ids=["partly", "completely"])
def test_without_a_position_a_shorter_queue_is_no_progress_once_messages_can_expire(waiting: list[int]) -> None:
    days = [sqs_lag(count) for count in [0, *waiting]]
    assert measure_daily(*days) == 20
    assert measure_daily(*days, sqs_lag(1, in_flight=1), *[sqs_lag(0)] * 7) == 0


def test_without_a_position_a_queue_that_is_emptied_in_time_was_read() -> None:
    assert measure_daily(*(sqs_lag(waiting) for waiting in [5, 0, 5, 5, *[0] * 8])) == 0


@pytest.mark.parametrize(("days_since", "extra_days"), [(6, 3), (7, 0)])
def test_the_vanished_group_of_another_client_counts_for_one_period(days_since: int, extra_days: int) -> None:
    days = [lag(waiting, is_other_client=True) for waiting in (0, 5, 5, 5)]
    assert measure_daily(*days, *[Evidence()] * days_since) == extra_days


@pytest.mark.parametrize(
    ("broker", "source", "delayed"),
    [
        ("kafka", "orders", ["orders"]),
        ("nats", "*.paid", ["orders", "prices"]),
        ("amqp", "orders", ["orders"]),
        ("amqp", "queue:stock", ["orders", "prices"]),
        ("not-installed", "orders", ["orders", "prices"]),
    ],
)
def test_a_consumer_delays_only_the_destinations_that_may_reach_it(broker, source, delayed) -> None:
    stopped = beat(age=DAY, broker=broker, sources=[source])
    names = ["orders", "prices", "celery:shop/mail"]
    assert [name for name in names if measure_daily(stopped, destination=name)] == delayed


@pytest.mark.parametrize(("problem", "delayed"), [("", ["orders", "rare"]), ("denied", ["orders", "prices", "rare"])])
def test_a_queue_delays_the_destinations_for_which_the_broker_has_not_ruled_it_out(problem, delayed) -> None:
    evidence = lag(5, name="", source="queue:stock", destinations=["orders"])._replace(
        beats=beat(age=DAY, broker="amqp", sources=["queue:stock"]).beats,
        broker="amqp",
        destinations=["orders", "prices"],
        broker_problem=problem,
    )
    assert [name for name in ("orders", "prices", "rare") if measure_daily(evidence, destination=name)] == delayed


def test_a_binding_is_remembered_while_the_broker_does_not_answer() -> None:
    stopped = beat(age=DAY, broker="amqp")
    bound = stopped._replace(subscriptions=lag(0, destinations=["shop"]).subscriptions, destinations=["shop"])
    assert measure_daily(bound, *[stopped._replace(broker_problem="down")] * 10, stopped, destination="shop") == 1


def test_every_destination_of_events_waits_for_a_consumer_while_the_broker_does_not_answer() -> None:
    unasked = beat(age=DAY)._replace(broker_problem="down")
    names = ["orders", "prices", "celery:shop/mail"]

    assert [name for name in names if measure_daily(unasked, destination=name)] == ["orders", "prices"]
    assert measure_daily(unasked, beat(age=DAY), destination="prices") == 0


def test_a_temporary_consumer_counts_only_while_it_runs() -> None:
    name = "temporary:cache"
    behind = [lag(waiting, name=name, members=1, age=60 * waiting) for waiting in (0, 5, 6)]

    assert measure_daily(*behind) == 2
    assert measure_daily(beat(name=name, paused=True)) == math.inf
    for stopped in (lag(7, name=name), beat(name=name, stopped=True, lag=9), beat(name=name, age=60), Evidence()):
        assert measure_daily(*behind, stopped) == 0
