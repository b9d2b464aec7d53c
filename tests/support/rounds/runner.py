"""Runs rounds in parallel, for the tests or from the command line.

``python -m tests.support.rounds.runner mysql 1 200`` runs 200 rounds, starting with seed 1, and prints each violation
with its seed and history.
"""

import logging
import sys
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from typing import cast

from pillarbox.core.relay import housekeeping, leases, watermark
from pillarbox.core.relay.sql import crash_detector
from services.access import fresh_database, read_settings
from tests.support.rounds.broker import Broker
from tests.support.rounds.file_broker import FileBroker
from tests.support.rounds.harnesses import Harness, MemoryHarness, SqlHarness
from tests.support.rounds.processes import ProcessRelay, launcher_for
from tests.support.rounds.rounds import Round, RoundResult
from tests.support.rounds.threads import ThreadRelay

PARALLEL_ROUNDS = 6


def run_rounds(harnesses: Sequence[Harness], seeds: Sequence[int], folder: Path | None = None) -> list[RoundResult]:
    """Run one round per seed, one at a time on each harness. If ``folder`` is given, relays run as processes."""
    free: SimpleQueue[Harness] = SimpleQueue()
    for harness in harnesses:
        free.put(harness)

    def run_round(seed: int) -> RoundResult:
        harness = free.get()
        try:
            harness.empty()
            if folder is None:
                return Round(harness, seed, Broker(), ThreadRelay).run()
            with closing(FileBroker(folder / f"round-{seed}.broker")) as broker:
                return Round(harness, seed, cast("Broker", broker), partial(ProcessRelay, launcher)).run()
        finally:
            free.put(harness)

    launcher_context = nullcontext() if folder is None else launcher_for(cast("SqlHarness", harnesses[0]))
    with launcher_context as launcher, ThreadPoolExecutor(len(harnesses)) as pool:
        return list(pool.map(run_round, seeds))


def short_intervals() -> None:
    """Shorten the intervals so that watermarks advance and partitions are rebalanced within a one-second round."""
    leases.REBALANCE_INTERVAL, housekeeping.WATERMARK_INTERVAL = 0.1, 0.02  # type: ignore[misc]
    watermark.TRANSACTION_LIST_DELAY = 0.11  # type: ignore[misc]
    crash_detector.CHECK_INTERVAL = 0.1  # type: ignore[misc]


def main(server: str, first: str, count: str, processes: str = "") -> int:
    """Return the number of failed rounds. Any value for ``processes`` runs the relays as processes."""
    logging.disable(logging.CRITICAL)
    short_intervals()
    with ExitStack() as stack:
        harnesses: list[Harness] = []
        for _ in range(PARALLEL_ROUNDS):
            if server == "memory":
                harnesses.append(MemoryHarness())
            else:
                url = stack.enter_context(fresh_database(read_settings()[f"PILLARBOX_TEST_{server.upper()}"]))
                harnesses.append(SqlHarness(url))
            stack.callback(harnesses[-1].close)
        folder = Path(stack.enter_context(TemporaryDirectory())) if processes else None
        outcomes = run_rounds(harnesses, range(int(first), int(first) + int(count)), folder)
    faults: Counter[str] = Counter()
    for outcome in outcomes:
        faults.update(outcome.faults)
        if outcome.violations:
            print(f"== seed {outcome.seed}", *outcome.violations, *outcome.history, sep="\n   ")
    failed = sum(bool(outcome.violations) for outcome in outcomes)
    print("seconds:", sorted(round(outcome.seconds, 1) for outcome in outcomes))
    print(f"{len(outcomes)} rounds, {failed} failed, {sum(outcome.events for outcome in outcomes)} events,", end=" ")
    print(f"{sum(outcome.arrivals for outcome in outcomes)} arrivals; {dict(sorted(faults.items()))}")
    return failed


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
