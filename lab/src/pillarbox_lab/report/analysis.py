"""Arrange a run's cells into matrices and count their outcomes. All report formats use these functions.

A *cell* is the test of one strategy for sending or consuming events in one failure scenario (a *window*). A *verdict*
lists the outcomes of one event, such as a loss or a *ghost* (a message whose transaction did not commit). The outcome
NOTHING means that nothing went wrong.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from pillarbox_lab.consumers import CONSUMER_STRATEGIES
from pillarbox_lab.model import CellKey, CellResult, EventId, Facts, FaultResult, Impossible, NotRun, Run, Verdict
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.windows import WINDOWS

_WINDOW_ORDER: Final = tuple(window.id for window in WINDOWS)
_STRATEGY_ORDER: Final = tuple(strategy.id for strategy in (*STRATEGIES, *CONSUMER_STRATEGIES))
_CONSUMING_WINDOWS: Final = frozenset(window.id for window in WINDOWS if window.side == "consuming")
_CONSUMING_STRATEGIES: Final = frozenset(strategy.id for strategy in CONSUMER_STRATEGIES)

HARMFUL: Final = (FaultResult.GHOST, FaultResult.LOSS, FaultResult.NOT_APPLIED, FaultResult.APPLIED_TWICE)
SEVERITY: Final = (*HARMFUL, FaultResult.DUPLICATE, FaultResult.NOTHING)
"""All outcomes, worst first. A duplicate is not harmful, because an inbox filters it out."""


class CellState(StrEnum):
    """A one-word summary of a cell. It selects the cell's color and symbol."""

    OK = "ok"
    DUPLICATE = "duplicate"
    HARMFUL = "harmful"
    UNEXPECTED = "unexpected"
    ERROR = "error"
    NOT_RUN = "not_run"
    IMPOSSIBLE = "impossible"


@dataclass(frozen=True, slots=True)
class Matrix:
    """A table of cells, with one row per window and one column per strategy."""

    windows: tuple[str, ...]
    strategies: tuple[str, ...]
    cells_by_key: Mapping[CellKey, CellResult]

    def cell(self, window: str, strategy: str) -> CellResult | None:
        """Return a cell, or None if it was not selected or the run was interrupted before it."""
        return self.cells_by_key.get(CellKey(window, strategy))

    @property
    def cells(self) -> list[CellResult]:
        """The cells, row by row."""
        cells = (self.cell(window, strategy) for window in self.windows for strategy in self.strategies)
        return [cell for cell in cells if cell is not None]

    @property
    def footnotes(self) -> dict[str, int]:
        """The distinct reasons why cells are impossible or were not run, numbered in order of appearance."""
        reasons = dict.fromkeys(
            cell.plan.reason if isinstance(cell.plan, NotRun) else cell.plan.why
            for cell in self.cells
            if isinstance(cell.plan, NotRun | Impossible)
        )
        return {reason: number for number, reason in enumerate(reasons, start=1)}


def matrices(run: Run) -> tuple[Matrix, Matrix]:
    """Return the sending matrix and the consuming matrix. Either can be empty."""
    return _build_matrix(run, consuming=False), _build_matrix(run, consuming=True)


def _build_matrix(run: Run, *, consuming: bool) -> Matrix:
    def belongs_in_matrix(cell: CellResult) -> bool:
        strategy_matches = (cell.key.strategy in _CONSUMING_STRATEGIES) == consuming
        window_matches = (cell.key.window in _CONSUMING_WINDOWS) == consuming
        # Omit a cell that is impossible only because its window belongs to the other matrix.
        return strategy_matches and (window_matches or not isinstance(cell.plan, Impossible))

    cells = {cell.key: cell for cell in run.cells if belongs_in_matrix(cell)}
    windows = _sort_ids({key.window for key in cells}, _WINDOW_ORDER)
    return Matrix(windows, _sort_ids({key.strategy for key in cells}, _STRATEGY_ORDER), cells)


def _sort_ids(ids: set[str], order: tuple[str, ...]) -> tuple[str, ...]:
    """Sort IDs into the given order. Unknown IDs come last, alphabetically."""
    return (*(id_ for id_ in order if id_ in ids), *sorted(ids.difference(order)))


def ordered_cells(run: Run) -> list[CellResult]:
    """Return all cells row by row, starting with the sending matrix."""
    return [cell for matrix in matrices(run) for cell in matrix.cells]


def count_completed(run: Run) -> int:
    """Count the cells that ran to completion."""
    return sum(cell.ran for cell in ordered_cells(run))


def as_expected(run: Run) -> bool:
    """Return True unless a cell had an unexpected result or ended with an error."""
    return not any(cell_state(cell) in (CellState.UNEXPECTED, CellState.ERROR) for cell in ordered_cells(run))


def cell_state(cell: CellResult) -> CellState:
    """Summarize a cell in one word."""
    if isinstance(cell.plan, Impossible):
        return CellState.IMPOSSIBLE
    if isinstance(cell.plan, NotRun):
        return CellState.NOT_RUN
    if cell.error is not None:
        return CellState.ERROR
    if cell.surprises:
        return CellState.UNEXPECTED

    worst = next(iter(outcome_counts(cell)))
    return {FaultResult.NOTHING: CellState.OK, FaultResult.DUPLICATE: CellState.DUPLICATE}.get(worst, CellState.HARMFUL)


def by_severity(outcomes: Iterable[FaultResult]) -> list[FaultResult]:
    """Sort outcomes, worst first."""
    return sorted(outcomes, key=SEVERITY.index)


def outcome_counts(cell: CellResult) -> dict[FaultResult, int]:
    """Count the events per observed outcome, worst first. NOTHING is included only if there is no other outcome."""
    anomalies: list[FaultResult] = [outcome for outcome in SEVERITY if outcome is not FaultResult.NOTHING]
    counts = {outcome: cell.count(outcome) for outcome in anomalies}
    observed = {outcome: count for outcome, count in counts.items() if count}
    return observed or {FaultResult.NOTHING: len(cell.verdicts)}


def count_clean(cell: CellResult) -> int:
    """Count the events that had no anomaly."""
    return sum(verdict.outcomes <= {FaultResult.NOTHING} for verdict in cell.verdicts)


def presence_counts(cell: CellResult) -> Counter[tuple[bool, bool | None]]:
    """Count the events by (is in the database, is in the broker). None means that the broker could not be read."""
    return Counter((verdict.database, verdict.broker) for verdict in cell.verdicts)


def applied_counts(cell: CellResult) -> dict[str, Counter[int]]:
    """Count, for each consumer, the events that it applied zero times, once, twice and so on."""
    counts: dict[str, Counter[int]] = {}
    for verdict in cell.verdicts:
        for consumer, times in verdict.applied.items():
            counts.setdefault(consumer, Counter())[times] += 1
    return counts


def worst_verdicts(cell: CellResult, limit: int) -> list[Verdict]:
    """Return one example verdict for each combination of outcomes, worst first, and at most `limit` in total."""
    examples: dict[frozenset[FaultResult], Verdict] = {}
    for verdict in cell.verdicts:
        examples.setdefault(verdict.outcomes, verdict)

    def rank(verdict: Verdict) -> int:
        return min(map(SEVERITY.index, verdict.outcomes), default=len(SEVERITY))

    return sorted(examples.values(), key=rank)[:limit]


def find_facts(cell: CellResult, event_id: EventId) -> Facts | None:
    """Return the rows and messages that were recorded for an event."""
    return next((facts for facts in cell.facts if facts.event_id == event_id), None)
