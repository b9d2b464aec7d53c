"""`pillarbox runbook`: what to do, step by step, where there is no browser."""

from __future__ import annotations

from typing import Annotated

import typer

from pillarbox.cli.command import Given, Result, command


@command()
def runbook(
    given: Given, name: Annotated[str | None, typer.Argument(metavar="NAME", help="Without one, list them.")] = None
) -> Result:
    """Print the runbook for a finding, or for a failover, a restore, a rollout, a move, sizing."""
    from pillarbox.ops import diagnose

    if name is not None:
        text = diagnose.runbook(name)
        return Result({"name": name, "text": text}, text.rstrip().splitlines)
    titles = {one: diagnose.runbook(one).partition("\n")[0].removeprefix("# ") for one in diagnose.runbooks()}
    return Result({"runbooks": titles}, lambda: [f"{one:<24}{title}" for one, title in titles.items()])
