"""Randomized rounds show that events and tasks keep their order, are never lost, and take effect once.

Set ``PILLARBOX_PROPERTY_SEED=1234`` to run only that round. The seed does not determine the interleaving of threads, so
reproducing a failure may take several attempts. To run more, use ``python -m tests.support.rounds.runner mysql 1 200``.
"""

import logging
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from pillarbox.core.relay import housekeeping, leases, watermark
from pillarbox.core.relay.sql import crash_detector
from services.access import fresh_database
from tests.support.plugins.services_fixtures import require_server
from tests.support.rounds.harnesses import MemoryHarness, SqlHarness
from tests.support.rounds.rounds import RoundResult
from tests.support.rounds.runner import run_rounds
from tests.support.rounds.slow_appends import SlowAppendsRound

PARALLEL_ROUNDS = 6
SERVERS = ("mysql", "postgres")


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Shorten the intervals so that watermarks and rebalancing work within a round, and disable logging."""
    monkeypatch.setattr(leases, "REBALANCE_INTERVAL", 0.1)
    monkeypatch.setattr(crash_detector, "CHECK_INTERVAL", 0.1)
    monkeypatch.setattr(housekeeping, "WATERMARK_INTERVAL", 0.02)
    monkeypatch.setattr(watermark, "TRANSACTION_LIST_DELAY", 0.11)
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture
def harnesses(request: pytest.FixtureRequest, server: str) -> Iterator[list[SqlHarness]]:
    url = require_server(request, server).url
    with ExitStack() as stack:
        created: list[SqlHarness] = []
        for _ in range(PARALLEL_ROUNDS):
            created.append(SqlHarness(stack.enter_context(fresh_database(url))))
            stack.callback(created[-1].close)
        yield created


def seeds(first: int, count: int) -> Sequence[int]:
    """Return consecutive seeds, or only the seed in PILLARBOX_PROPERTY_SEED."""
    chosen = os.environ.get("PILLARBOX_PROPERTY_SEED")
    return [int(chosen)] if chosen else range(first, first + count)


def report(outcomes: Sequence[RoundResult]) -> None:
    """Print the fault counts, and fail with the seeds and histories of the failed rounds."""
    faults: Counter[str] = Counter()
    for outcome in outcomes:
        faults.update(outcome.faults)
    events, arrivals = sum(outcome.events for outcome in outcomes), sum(outcome.arrivals for outcome in outcomes)
    print(
        f"{len(outcomes)} rounds, {events} events, {arrivals} arrivals, faults by kind:", dict(sorted(faults.items()))
    )
    failed = [outcome for outcome in outcomes if outcome.violations]
    for outcome in failed[:3]:
        print(f"== seed {outcome.seed}", *outcome.violations, *outcome.history, sep="\n   ")
    assert not failed, {outcome.seed: outcome.violations for outcome in failed}
    assert not faults["event found below the watermark"], "a watermark advanced past an uncommitted event"


def test_invariants_hold_in_memory() -> None:
    report(run_rounds([MemoryHarness() for _ in range(8)], seeds(1, 40)))


@pytest.mark.services
@pytest.mark.timeout(300)
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.matrix("each_case")
def test_invariants_hold_on_a_database(harnesses: list[SqlHarness]) -> None:
    report(run_rounds(harnesses, seeds(1_000, 12)))


@pytest.mark.services
@pytest.mark.timeout(300)
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.matrix("each_case")
def test_with_slow_appends_each_fault_repeats_at_most_the_batches_in_flight(
    harnesses: list[SqlHarness], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "REBALANCE_INTERVAL", 0.02)  # A relay acquires lost partitions during one append.
    rounds = map(SlowAppendsRound, harnesses, seeds(2_000, len(harnesses)))
    with ThreadPoolExecutor(len(harnesses)) as pool:
        report(list(pool.map(SlowAppendsRound.run, rounds)))


@pytest.mark.services
@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("server", SERVERS)
def test_50_rounds_with_processes(harnesses: list[SqlHarness], tmp_path: Path) -> None:
    """Relays receive SIGKILL at any moment, or SIGSTOP for longer than the lease."""
    report(run_rounds(harnesses, seeds(20_000, 50), tmp_path))


@pytest.mark.services
@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("server", SERVERS)
def test_500_rounds_on_a_database(harnesses: list[SqlHarness]) -> None:
    report(run_rounds(harnesses, seeds(10_000, 500)))
