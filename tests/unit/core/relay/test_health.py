"""The rules for a relay's liveness and readiness."""

from contextlib import nullcontext
from typing import Any

import pytest

from pillarbox.core.relay.run_state import LivenessTracker
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.support.process.health import Health
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.fake_clock import FakeClock
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore


def measure_health(
    *, running: bool = True, age: float | None = 0.1, database_reachable: bool = True, **arguments: Any
) -> Health:
    """Return the health of a relay that has no problem except those in the arguments."""
    clock = FakeClock()
    tracker = LivenessTracker(60, clock)
    with tracker.running() if running else nullcontext():
        if age is not None:
            tracker.record_iteration(database_reachable=database_reachable)
            clock.advance(age)
        healthy: dict[str, Any] = {"broker_reachable": True, "owned": 4, "fair_share": 4}
        return tracker.health(**healthy | arguments)


def test_healthy_relay_is_live_and_ready() -> None:
    assert measure_health()[:3] == (True, True, ())


@pytest.mark.parametrize(
    ("problem", "live"),
    [
        ({"running": False}, False),
        ({"age": 61}, False),
        ({"age": None}, True),
        ({"database_reachable": False}, True),
        ({"broker_reachable": False}, True),
        ({"owned": 0}, True),
        ({"owned": 0, "fair_share": None}, True),
    ],
)
def test_only_a_stalled_loop_fails_liveness_and_other_problems_fail_readiness(
    problem: dict[str, Any], live: bool
) -> None:
    health = measure_health(**problem)
    assert (health.live, health.ready, len(health.problems)) == (live, False, 1)


def test_standby_relay_without_partitions_is_ready() -> None:
    assert measure_health(owned=0, fair_share=0).ready
    assert measure_health(owned=None, fair_share=None).ready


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
