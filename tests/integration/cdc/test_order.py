"""The rounds of tests/property with the log as the source, and on the way there and back."""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from pillarbox import faultpoints
from pillarbox.cdc import reader
from pillarbox.relay import leases
from tests.property.hunt import play
from tests.property.log_world import LogWorld, kill_init
from tests.property.test_order_under_faults import report, seeds
from tests.servers import DATABASES, fresh_database

Worlds = Callable[[int, int], list[LogWorld]]
on_each_server = pytest.mark.parametrize("database_name", DATABASES, indirect=True)


@pytest.fixture
def worlds(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Worlds]:
    monkeypatch.setattr(reader, "HEARTBEAT_SECONDS", 2.0)
    monkeypatch.setattr(leases, "REBALANCE_INTERVAL", 0.5)
    with ExitStack() as stack:

        def make(count: int, moves: int) -> list[LogWorld]:
            found = [LogWorld(stack.enter_context(fresh_database(database_url)), moves) for _ in range(count)]
            for one in found:
                stack.callback(one.close)
            return found

        stack.callback(faultpoints.attach, faultpoints.attach(kill_init))
        stack.callback(logging.disable, logging.NOTSET)
        logging.disable(logging.CRITICAL)
        yield make


@pytest.mark.timeout(300)
def test_some_rounds_with_kills_and_moves(worlds: Worlds) -> None:
    report(play(worlds(3, 3), seeds(3_000, 6)))


@pytest.mark.long
@pytest.mark.timeout(3_600)
@on_each_server
def test_500_rounds_with_processes_that_are_killed_and_stopped(worlds: Worlds, tmp_path: Path) -> None:
    """All servers side by side (``-n 5``) take 30 to 45 minutes of one core."""
    outcomes = play(worlds(2, 0), seeds(30_000, 500), tmp_path)

    report(outcomes)
    assert sum(one.faults["process killed"] > 0 for one in outcomes) >= 0.9 * len(outcomes)


@pytest.mark.long
@pytest.mark.timeout(3_600)
@on_each_server
def test_60_rounds_of_moving(worlds: Worlds) -> None:
    report(play(worlds(6, 10), seeds(40_000, 60)))


@pytest.mark.long
@pytest.mark.timeout(3_600)
@on_each_server
def test_20_rounds_of_moving_with_processes(worlds: Worlds, tmp_path: Path) -> None:
    report(play(worlds(2, 10), seeds(50_000, 20), tmp_path))
