"""The soak test's fault schedule is determined by its seed and follows its options."""

from collections import Counter
from typing import get_args

import pytest

from pillarbox.errors import ConfigError
from pillarbox_lab.kafka.proxies import KafkaProxies
from pillarbox_lab.proxy import FaultProxy
from pillarbox_lab.soak.injector import split_command
from pillarbox_lab.soak.schedule import (
    LONG_FREEZE_SECONDS,
    POINTS,
    NetworkFault,
    NetworkFaultKind,
    ProcessFault,
    RunCommand,
    ScheduledFault,
    SoakOptions,
    build_schedule,
)


def kills(schedule: tuple[ScheduledFault, ...]) -> list[ScheduledFault]:
    return [
        scheduled
        for scheduled in schedule
        if isinstance(scheduled.fault, ProcessFault) and scheduled.fault.action == "kill"
    ]


def test_same_seed_gives_the_same_schedule() -> None:
    options = SoakOptions(seconds=120, kill_every=0.5, seed=11, disturb=("restart one", "restart two"))
    assert build_schedule(options) == build_schedule(options)


def test_different_seeds_give_different_schedules() -> None:
    assert build_schedule(SoakOptions(seed=1)) != build_schedule(SoakOptions(seed=2))


def test_adding_commands_does_not_change_the_other_faults() -> None:
    without = build_schedule(SoakOptions(seconds=120))
    with_commands = build_schedule(SoakOptions(seconds=120, disturb=("restart",)))
    assert tuple(scheduled for scheduled in with_commands if not isinstance(scheduled.fault, RunCommand)) == without


def test_kill_every_half_second_for_ten_minutes_gives_about_1200_kills() -> None:
    assert 1150 <= len(kills(build_schedule(SoakOptions(seconds=600, kill_every=0.5)))) <= 1250


def test_faults_are_in_order_and_within_the_duration() -> None:
    schedule = build_schedule(SoakOptions(seconds=90, kill_every=0.7, disturb=("restart",)))
    times = [scheduled.at for scheduled in schedule]
    assert times == sorted(times)
    assert times[0] > 0
    assert times[-1] < 90


def test_every_role_is_killed_at_each_fault_point_and_at_arbitrary_moments() -> None:
    options = SoakOptions(seconds=600, kill_every=0.5)
    targets = Counter((scheduled.fault.role, scheduled.fault.point) for scheduled in kills(build_schedule(options)))  # type: ignore[union-attr]
    assert set(targets) == {(role, point) for role, points in POINTS.items() for point in (*points, None)}


def test_faults_only_target_existing_processes() -> None:
    options = SoakOptions(seconds=300, kill_every=0.5, relays=1, consumers=4, writers=2)
    for scheduled in build_schedule(options):
        if isinstance(scheduled.fault, ProcessFault):
            assert scheduled.fault.index < options.process_counts[scheduled.fault.role]


def test_some_freezes_outlast_a_lease_and_some_outlast_all_timeouts() -> None:
    frozen = [
        scheduled.fault.seconds
        for scheduled in build_schedule(SoakOptions(seconds=300))
        if isinstance(scheduled.fault, ProcessFault) and scheduled.fault.seconds
    ]
    assert min(frozen) < 3.0 < sorted(frozen)[len(frozen) // 2]
    assert max(frozen) == LONG_FREEZE_SECONDS


def test_each_link_gets_each_kind_of_network_fault() -> None:
    links = [
        scheduled.fault
        for scheduled in build_schedule(SoakOptions(seconds=3600))
        if isinstance(scheduled.fault, NetworkFault)
    ]
    assert len({(fault.link, fault.kind) for fault in links}) == 3 * 6


@pytest.mark.parametrize("kind", get_args(NetworkFaultKind))
def test_each_kind_of_network_fault_is_a_method_of_the_proxies(kind: str) -> None:
    assert callable(getattr(FaultProxy, kind))
    assert callable(getattr(KafkaProxies, kind))


def test_commands_run_in_turn_the_requested_number_of_times() -> None:
    options = SoakOptions(seconds=100, disturb=("one", "two"), disturb_times=5)
    numbers = [
        scheduled.fault.command for scheduled in build_schedule(options) if isinstance(scheduled.fault, RunCommand)
    ]
    assert numbers == [0, 1, 0, 1, 0]


def test_by_default_commands_run_once_a_minute_and_each_at_least_once() -> None:
    assert SoakOptions(seconds=30, disturb=("one", "two")).disturbance_count == 2
    assert SoakOptions(seconds=600, disturb=("one", "two")).disturbance_count == 10
    assert SoakOptions(seconds=600).disturbance_count == 0


@pytest.mark.parametrize(
    "wrong",
    [
        {"seconds": 0},
        {"kill_every": 0.01},
        {"relays": 0},
        {"rate": 0},
        {"rollback_ratio": 1.0},
        {"drain": 0},
        {"seconds": 86_400, "rate": 1000},
    ],
)
def test_invalid_options_are_rejected(wrong: dict[str, object]) -> None:
    with pytest.raises(ConfigError):
        SoakOptions(**wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize("command", ["", "  ", "sh -c 'unfinished"])
def test_empty_or_unparsable_command_is_rejected(command: str) -> None:
    with pytest.raises(ConfigError, match="--disturb"):
        split_command(command)
