"""`pillarbox lab mistakes`: what not to do, done, beside what to do instead."""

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

    from pillarbox_lab.mistakes import Shown


@command()
def mistakes(
    context: CommandContext,
    names: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME", help="ddl, other-database, new-ids, swallow or huge (default: all)."),
    ] = None,
    database: LabDatabase = None,
    rounds: Annotated[int, option("--rounds N", "Requests; for huge, thousands of events.", min=2, max=100)] = 20,
) -> Result:
    """Make a common mistake, then do it right, and count what each leaves behind.

    Needs no server, but ddl does harm on MySQL and MariaDB only. Exit 1 when a result is not the expected one.
    """
    from rich.console import Group

    from pillarbox_lab.cli.check_servers import checked_database
    from pillarbox_lab.mistakes import chosen, show
    from pillarbox_lab.sandboxes import check_name_conflicts, remove_leftovers

    wanted = chosen(names or ())
    if database is not None and not database.startswith("sqlite"):  # which the next line refuses, with the reason
        checked_database(database)
    check_name_conflicts(database, None)
    remove_leftovers(database, None)
    logging.disable(logging.WARNING)  # handlers fail on purpose here
    try:
        shown = [show(one, database, rounds) for one in wanted]
    finally:
        logging.disable(logging.NOTSET)
    code = ExitCode.OK if all(one.as_expected for one in shown) else ExitCode.FAILED
    return Result({"mistakes": [_as_json(one) for one in shown]}, lambda: Group(*map(_as_table, shown)), code)


def _as_json(shown: Shown) -> dict[str, Any]:
    return {
        "name": shown.mistake.name,
        "database": shown.database,
        "as_expected": shown.as_expected,
        "wrong": {**shown.wrong.figures, "harm": shown.wrong.harm},
        "right": {**shown.right.figures, "harm": shown.right.harm},
    }


def _as_table(shown: Shown) -> Table:
    mistake, wrong, right = shown.mistake, shown.wrong, shown.right
    rows = [(name, str(value), str(right.figures[name])) for name, value in wrong.figures.items()]
    rows.append(("harm", wrong.harm or "none", right.harm or "none"))
    where = "" if shown.applies else f" (it harms on {' and '.join(mistake.only_on)} only)"
    title = f"\n{mistake.name} on {shown.database}{where}{'' if shown.as_expected else ': NOT AS EXPECTED'}"
    return table(("", mistake.wrong, mistake.right), rows, title=title)
