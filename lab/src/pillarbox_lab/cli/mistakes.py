"""`pillarbox lab mistakes`: demonstrate common mistakes next to the correct code."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Annotated, Any

import typer

from pillarbox.cli.command import CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import option
from pillarbox.cli.output import table
from pillarbox_lab.cli.options import LabDatabase

if TYPE_CHECKING:
    from rich.table import Table

    from pillarbox_lab.mistakes import MistakeResult


@command()
def mistakes(
    context: CommandContext,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME", help="ddl, other-database, new-ids, swallow or huge (default: all)."),
    ] = None,
    database: LabDatabase = None,
    rounds: Annotated[
        int, option("--rounds N", "The number of requests. `huge` writes N times 1,000 events.", min=2, max=100)
    ] = 20,
) -> Result:
    """Run a common mistake and the correct code, and compare the results.

    Uses SQLite by default, but `ddl` causes harm only on MySQL and MariaDB. Exits with 1 if a result is unexpected.
    """
    from rich.console import Group

    from pillarbox_lab.cli.check_servers import check_database
    from pillarbox_lab.mistakes import run_mistake, select_mistakes
    from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers

    selected = select_mistakes(names or ())
    # A SQLite URL is not checked here, because check_name_conflicts() rejects it and explains why.
    if database is not None and not database.startswith("sqlite"):
        check_database(database)
    check_name_conflicts(database, None)
    remove_leftovers(database, None)
    logging.disable(logging.WARNING)  # handlers fail on purpose here
    try:
        results = [run_mistake(mistake, database, rounds) for mistake in selected]
    finally:
        logging.disable(logging.NOTSET)

    code = ExitCode.OK if all(result.as_expected for result in results) else ExitCode.FAILED
    data = {"mistakes": [_as_json(result) for result in results]}
    return Result(data, lambda: Group(*map(_as_table, results)), code)


def _as_json(result: MistakeResult) -> dict[str, Any]:
    return {
        "name": result.mistake.name,
        "database": result.database,
        "as_expected": result.as_expected,
        "wrong": {**result.wrong.figures, "harm": result.wrong.harm},
        "right": {**result.right.figures, "harm": result.right.harm},
    }


def _as_table(result: MistakeResult) -> Table:
    mistake = result.mistake
    wrong = result.wrong
    right = result.right
    rows = [(name, str(value), str(right.figures[name])) for name, value in wrong.figures.items()]
    rows.append(("harm", wrong.harm or "none", right.harm or "none"))
    note = "" if result.applies else f" (harmful only on {' and '.join(mistake.only_on)})"
    title = f"\n{mistake.name} on {result.database}{note}{'' if result.as_expected else ': NOT AS EXPECTED'}"
    return table(("", mistake.wrong, mistake.right), rows, title=title)
