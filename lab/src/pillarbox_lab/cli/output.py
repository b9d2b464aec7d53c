"""The output of `pillarbox lab run`, `list` and `report`: progress, tables and JSON.

A *cell* tests one *strategy* (a way to send or consume events) with a fault in one *window* (a gap between two steps).
Its *plan* gives the expected outcomes, and its *surprises* are the differences from them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from pillarbox.cli.command import Result
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.output import table
from pillarbox_lab.consumers import CONSUMER_STRATEGIES
from pillarbox_lab.matrix.run import RunProgress
from pillarbox_lab.model import CellKey, CellResult, Impossible, NotRun, Plan, Planned, Run
from pillarbox_lab.report import phrases
from pillarbox_lab.report.analysis import by_severity, cell_state, ordered_cells, outcome_counts
from pillarbox_lab.report.terminal import render_terminal
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.windows import WINDOWS

_ALL_STRATEGIES = (*STRATEGIES, *CONSUMER_STRATEGIES)


@contextmanager
def progress_display(total_cells: int) -> Iterator[Callable[[CellResult | RunProgress], None]]:
    """Yield a callback that prints a line on stderr for each finished cell, and shows a progress bar on a terminal."""
    console = Console(file=sys.stderr, highlight=False, markup=False, emoji=False, soft_wrap=True)
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task("starting", total=total_cells)

        def display(update: CellResult | RunProgress) -> None:
            if isinstance(update, RunProgress):
                running = ", ".join(map(str, update.running))
                bar.update(task, completed=update.done, total=update.total, description=running or "finishing")
            elif isinstance(update.plan, Planned):
                console.print(_progress_line(update))

        yield display


def _progress_line(cell: CellResult) -> str:
    """Return a line such as `W2-S2: 20 losses (4.2 s)`, which starts with the IDs of the window and the strategy."""
    if cell.error is not None:
        return f"{cell.key}: {phrases.NOT_FINISHED}: {' '.join(cell.error.split())[:200]}"
    prefix = f"{phrases.UNEXPECTED}: " if cell.surprises else ""
    return f"{cell.key}: {prefix}{phrases.describe_result(cell)} ({phrases.format_duration(cell.seconds)})"


def plans_result(plans: Mapping[CellKey, Plan]) -> Result:
    """Build the output of `lab list`: the windows, the strategies and the plan of each cell."""
    data = {
        "windows": [
            {"id": window.id, "name": window.name, "boundary": window.boundary, "side": window.side}
            for window in WINDOWS
        ],
        "strategies": [
            {"id": strategy.id, "name": strategy.name, "summary": strategy.summary} for strategy in _ALL_STRATEGIES
        ],
        "cells": [_plan_as_json(key, plan) for key, plan in plans.items()],
    }
    return Result(data, lambda: _plan_tables(plans))


def _plan_as_json(key: CellKey, plan: Plan) -> dict[str, Any]:
    data: dict[str, Any] = {"window": key.window, "strategy": key.strategy, "state": _plan_state(plan), "why": plan.why}
    if not isinstance(plan, Impossible):
        data["expected"] = [outcome.value for outcome in by_severity(plan.expected)]
    if isinstance(plan, NotRun):
        data["reason"] = plan.reason
    return data


def _plan_state(plan: Plan) -> str:
    return {Impossible: "impossible", NotRun: "not_run", Planned: "runs"}[type(plan)]


def _plan_tables(plans: Mapping[CellKey, Plan]) -> Group:
    selected = {key.window for key in plans} | {key.strategy for key in plans}
    windows = [(f"{window.id} {window.name}", window.boundary) for window in WINDOWS if window.id in selected]
    strategies = [
        (f"{strategy.id} {strategy.name}", strategy.summary) for strategy in _ALL_STRATEGIES if strategy.id in selected
    ]

    cells = [
        (
            key,
            _plan_state(plan).replace("_", " "),
            "" if isinstance(plan, Impossible) else phrases.describe_outcomes(plan.expected),
            f"{plan.why} Not run: {plan.reason}" if isinstance(plan, NotRun) else plan.why,
        )
        for key, plan in plans.items()
    ]

    return Group(
        table(("window", "description"), windows, title="Windows"),
        table(("strategy", "description"), strategies, title="\nStrategies"),
        table(("cell", "", "expected", "why"), cells, title="\nCells"),
    )


def run_result(folder: Path, run: Run, reports: Sequence[Path], code: ExitCode = ExitCode.OK) -> Result:
    """Build the output of `lab run` and `lab report`: the result tables, a summary and the path of the report."""
    data = {
        "out": str(folder),
        "complete": run.complete,
        "files": [str(path) for path in reports],
        "cells": [_cell_as_json(cell) for cell in ordered_cells(run)],
    }
    return Result(data, lambda: Group(render_terminal(run), f"report: {reports[0]}"), code)


def _cell_as_json(cell: CellResult) -> dict[str, Any]:
    """Summarize a cell for scripts. The complete data is in report.json."""
    return {
        "window": cell.key.window,
        "strategy": cell.key.strategy,
        "state": "ran" if cell.ran else cell_state(cell).value,
        "events": len(cell.verdicts),
        "seen": {outcome.value: count for outcome, count in outcome_counts(cell).items()} if cell.ran else {},
        "surprises": phrases.describe_surprises(cell),
        "error": cell.error,
    }
