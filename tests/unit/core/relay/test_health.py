"""The rules for a relay's liveness and readiness."""

import pytest

from pillarbox.core.relay.run_state import HealthInputs, LivenessTracker, evaluate_health
from pillarbox.core.relay.runner import RelayRunner
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.fake_clock import FakeClock
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore

HEALTHY = HealthInputs(True, 0.1, True, True, owned=4, fair_share=4)


def test_healthy_relay_is_live_and_ready() -> None:
    assert evaluate_health(HEALTHY, timeout=60)[:3] == (True, True, ())


@pytest.mark.parametrize(
    ("inputs", "live"),
    [
        (HEALTHY._replace(running=False), False),
        (HEALTHY._replace(last_iteration_age=61), False),
        (HEALTHY._replace(last_iteration_age=None), True),
        (HEALTHY._replace(database_reachable=False), True),
        (HEALTHY._replace(broker_reachable=False), True),
        (HEALTHY._replace(owned=0), True),
        (HEALTHY._replace(owned=0, fair_share=None), True),
    ],
)
def test_only_a_stalled_loop_fails_liveness_and_other_problems_fail_readiness(inputs: HealthInputs, live: bool) -> None:
    health = evaluate_health(inputs, timeout=60)
    assert (health.live, health.ready, len(health.problems)) == (live, False, 1)


def test_standby_relay_without_partitions_is_ready() -> None:
    assert evaluate_health(HEALTHY._replace(owned=0, fair_share=0), timeout=60).ready
    assert evaluate_health(HEALTHY._replace(owned=None, fair_share=None), timeout=60).ready


def test_liveness_tracker_reports_how_long_the_loop_has_stalled() -> None:
    clock = FakeClock()
    tracker = LivenessTracker(60, clock)
    with tracker.running():
        tracker.record_iteration()
        clock.advance(4)
        assert tracker.health(broker_reachable=True).ready
        clock.advance(55)
        health = tracker.health(broker_reachable=True)
        assert (health.live, health.ready) == (True, False), "a frozen database must not cause a restart"
        clock.advance(2)
        health = tracker.health(broker_reachable=True)
    assert not health.live
    assert health.problems == ("the loop has made no progress for 61 s",)
    assert health.details["moved_seconds_ago"] == 61


def test_a_relay_is_ready_while_it_runs_and_not_live_afterwards() -> None:
    relay = RelayRunner(MemoryStore(MemoryOutbox()), MemoryPublisher())
    assert not relay.health().live
    with relay.running():
        wait_until(lambda: relay.health().ready, 10)
        assert relay.health().ready
    assert relay.health().problems[0] == "the relay is not running"
