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
        int, option("--rounds N", "The number of requests, or thousands of events for `huge`.", min=2, max=100)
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
    if database is not None and not database.startswith("sqlite"):  # the next check rejects SQLite and explains why
        check_database(database)
    check_name_conflicts(database, None)
    remove_leftovers(database, None)
    logging.disable(logging.WARNING)  # handlers fail on purpose here
    try:
        demonstrations = [run_mistake(mistake, database, rounds) for mistake in selected]
    finally:
        logging.disable(logging.NOTSET)
    code = ExitCode.OK if all(shown.as_expected for shown in demonstrations) else ExitCode.FAILED
    data = {"mistakes": [_as_json(shown) for shown in demonstrations]}
    return Result(data, lambda: Group(*map(_as_table, demonstrations)), code)


def _as_json(shown: MistakeResult) -> dict[str, Any]:
    return {
        "name": shown.mistake.name,
        "database": shown.database,
        "as_expected": shown.as_expected,
        "wrong": {**shown.wrong.figures, "harm": shown.wrong.harm},
        "right": {**shown.right.figures, "harm": shown.right.harm},
    }


def _as_table(shown: MistakeResult) -> Table:
    mistake, wrong, right = shown.mistake, shown.wrong, shown.right
    rows = [(name, str(value), str(right.figures[name])) for name, value in wrong.figures.items()]
    rows.append(("harm", wrong.harm or "none", right.harm or "none"))
    note = "" if shown.applies else f" (harmful only on {' and '.join(mistake.only_on)})"
    title = f"\n{mistake.name} on {shown.database}{note}{'' if shown.as_expected else ': NOT AS EXPECTED'}"
    return table(("", mistake.wrong, mistake.right), rows, title=title)
