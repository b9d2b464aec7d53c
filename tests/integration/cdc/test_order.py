"""The randomized rounds of tests/property, in CDC mode and while switching between polling and CDC."""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from pillarbox import faultpoints
from pillarbox.cdc import reader
from pillarbox.relay import leases
from tests.property.cdc_harness import CdcRoundHarness, kill_init
from tests.property.runner import run_rounds
from tests.property.test_order_under_faults import report, seeds
from tests.servers import DATABASES, fresh_database

MakeHarnesses = Callable[[int, int], list[CdcRoundHarness]]
on_each_server = pytest.mark.parametrize("database_name", DATABASES, indirect=True)


@pytest.fixture
def harnesses(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeHarnesses]:
    monkeypatch.setattr(reader, "HEARTBEAT_SECONDS", 2.0)
    monkeypatch.setattr(leases, "REBALANCE_INTERVAL", 0.5)
    with ExitStack() as stack:

        def make(count: int, switches: int) -> list[CdcRoundHarness]:
            created = [
                CdcRoundHarness(stack.enter_context(fresh_database(database_url)), switches) for _ in range(count)
            ]
            for harness in created:
                stack.callback(harness.close)
            return created

        stack.callback(faultpoints.attach, faultpoints.attach(kill_init))
        stack.callback(logging.disable, logging.NOTSET)
        logging.disable(logging.CRITICAL)
        yield make


@pytest.mark.timeout(300)
@pytest.mark.long
def test_a_few_rounds_with_kills_and_source_switches(harnesses: MakeHarnesses) -> None:
    report(run_rounds(harnesses(3, 3), seeds(3_000, 6)))


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("database_name", ["postgres", "mysql"], indirect=True)
def test_500_rounds_with_processes_that_are_killed_and_stopped(harnesses: MakeHarnesses, tmp_path: Path) -> None:
    outcomes = run_rounds(harnesses(2, 0), seeds(30_000, 500), tmp_path)

    report(outcomes)
    assert sum(outcome.faults["process killed"] > 0 for outcome in outcomes) >= 0.9 * len(outcomes)


@pytest.mark.long
@pytest.mark.timeout(3_600)
@on_each_server
def test_60_rounds_with_source_switches(harnesses: MakeHarnesses) -> None:
    report(run_rounds(harnesses(6, 10), seeds(40_000, 60)))


@pytest.mark.long
@pytest.mark.timeout(3_600)
@on_each_server
def test_20_rounds_with_source_switches_and_relay_processes(harnesses: MakeHarnesses, tmp_path: Path) -> None:
    report(run_rounds(harnesses(2, 10), seeds(50_000, 20), tmp_path))
