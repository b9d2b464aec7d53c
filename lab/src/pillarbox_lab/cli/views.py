"""How the lab's plans and results look on a terminal, and as JSON."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Group

from pillarbox.cli.command import Result
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.output import table
from pillarbox_lab.consumers import WAYS
from pillarbox_lab.model import CellKey, CellResult, Impossible, NotRun, Plan, Run
from pillarbox_lab.report import terminal
from pillarbox_lab.report.reading import by_severity, counts, in_reading_order
from pillarbox_lab.report.texts import texts
from pillarbox_lab.report.words import expected_of, state_of, surprise_lines
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.windows import WINDOWS

# Plans ------------------------------------------------------------------------------------------------------------


def plans_as_dict(plans: Mapping[CellKey, Plan]) -> dict[str, Any]:
    """Windows, ways and cells."""
    return {
        "windows": [{"id": one.id, "name": one.name, "boundary": one.boundary, "side": one.side} for one in WINDOWS],
        "strategies": [{"id": one.id, "name": one.name, "summary": one.summary} for one in (*STRATEGIES, *WAYS)],
        "cells": [
            {"window": key.window, "strategy": key.strategy, "state": _state(plan), "why": plan.why}
            | ({} if isinstance(plan, Impossible) else {"expected": [str(one) for one in by_severity(plan.expected)]})
            | ({"reason": plan.reason} if isinstance(plan, NotRun) else {})
            for key, plan in plans.items()
        ],
    }


def _state(plan: Plan) -> str:
    return "impossible" if isinstance(plan, Impossible) else "not run" if isinstance(plan, NotRun) else "runs"


def plans_view(plans: Mapping[CellKey, Plan]) -> Group:
    """Three tables: windows, ways, and each cell with what is expected of it."""
    words = texts("en")
    asked = {key.window for key in plans} | {key.strategy for key in plans}
    windows = [(f"{one.id} {one.name}", one.boundary) for one in WINDOWS if one.id in asked]
    ways = [(f"{one.id} {one.name}", one.summary) for one in (*STRATEGIES, *WAYS) if one.id in asked]
    cells = [
        (
            key,
            _state(plan),
            "" if isinstance(plan, Impossible) else expected_of(words, plan.expected),
            f"{plan.why} Not run: {plan.reason}" if isinstance(plan, NotRun) else plan.why,
        )
        for key, plan in plans.items()
    ]
    return Group(
        table(("window", "the fault is where"), windows, title="Windows"),
        table(("strategy", "what it does"), ways, title="\nStrategies"),
        table(("cell", "", "expected", "why"), cells, title="\nCells"),
    )


# Results ----------------------------------------------------------------------------------------------------------


def overview(folder: Path, run: Run, written: Sequence[Path], code: ExitCode = ExitCode.OK) -> Result:
    """The matrices, what surprised, and where the report is."""
    result = {
        "out": str(folder),
        "complete": run.complete,
        "files": [str(one) for one in written],
        "cells": [_cell(cell) for cell in in_reading_order(run)],
    }
    return Result(result, lambda: Group(terminal(run), f"report: {written[0]}"), code)


def _cell(cell: CellResult) -> dict[str, Any]:
    """What a script wants to know of a cell; the whole is in report.json."""
    seen = {str(outcome): number for outcome, number in counts(cell)} if cell.ran else {}
    return {
        "window": cell.key.window,
        "strategy": cell.key.strategy,
        "state": state_of(cell) if not cell.ran else "ran",
        "events": len(cell.verdicts),
        "seen": seen,
        "surprises": list(surprise_lines(texts("en"), cell)),
        "trouble": cell.error,
    }
