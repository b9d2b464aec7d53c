"""Alive and ready: one rule for every relay."""

import threading
import time

import pytest

from pillarbox.brokers.memory.publisher import MemoryPublisher
from pillarbox.clock import FakeClock
from pillarbox.relay.health import HealthInputs, LivenessTracker, evaluate_health
from pillarbox.relay.loop import RelayLoop
from pillarbox_lab.memory_store.outbox import MemoryOutbox
from pillarbox_lab.memory_store.store import MemoryStore

WELL = HealthInputs(True, 0.1, True, True, owned=4, fair_share=4)


def test_a_relay_that_works_is_live_and_ready() -> None:
    assert evaluate_health(WELL, timeout=60)[:3] == (True, True, ())


@pytest.mark.parametrize(
    ("vitals", "live"),
    [
        (WELL._replace(running=False), False),
        (WELL._replace(last_iteration_age=61), False),
        (WELL._replace(last_iteration_age=None), True),
        (WELL._replace(database_reachable=False), True),
        (WELL._replace(broker_reachable=False), True),
        (WELL._replace(owned=0), True),
        (WELL._replace(owned=0, fair_share=None), True),
    ],
)
def test_only_a_loop_that_stands_still_is_dead_and_everything_else_is_not_ready(
    vitals: HealthInputs, live: bool
) -> None:
    found = evaluate_health(vitals, timeout=60)
    assert (found.live, found.ready, len(found.problems)) == (live, False, 1)


def test_a_relay_in_excess_is_ready_to_step_in() -> None:
    assert evaluate_health(WELL._replace(owned=0, fair_share=0), timeout=60).ready
    assert evaluate_health(WELL._replace(owned=None, fair_share=None), timeout=60).ready


def test_a_pulse_tells_how_long_the_loop_stood_still() -> None:
    clock = FakeClock()
    pulse = LivenessTracker(60, clock)
    with pulse.running():
        pulse.record_iteration()
        clock.advance(4)
        assert pulse.health(broker_reachable=True).ready
        clock.advance(55)
        found = pulse.health(broker_reachable=True)
        assert (found.live, found.ready) == (True, False), "a frozen server is no reason to restart"
        clock.advance(2)
        found = pulse.health(broker_reachable=True)
    assert not found.live
    assert found.problems == ("the loop has made no progress for 61 s",)
    assert found.details["moved_seconds_ago"] == 61


def test_a_relay_is_ready_while_it_runs_and_not_live_afterwards() -> None:
    relay = RelayLoop(MemoryStore(MemoryOutbox()), MemoryPublisher())
    assert not relay.health().live
    with relay.started():
        deadline = time.monotonic() + 10
        while not relay.health().ready and time.monotonic() < deadline:
            threading.Event().wait(0.01)
        assert relay.health().ready
    assert relay.health().problems[0] == "the relay is not running"
