"""`pillarbox runbook`: explain a finding, and say what to do about it."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from typing import Annotated, Final

import typer

from pillarbox.cli.command import CommandContext, Result, command
from pillarbox.cli.output import wrap
from pillarbox.support.text.commands import adapt_commands

_LIST_MARKER: Final = r"(?:- |\d+\. )"  # in Markdown


@command()
def runbook(
    context: CommandContext,
    name: Annotated[str | None, typer.Argument(metavar="NAME", help="Omit the name to list all runbooks.")] = None,
) -> Result:
    """Print step-by-step instructions for a problem or task.

    There is a runbook for each finding of `status`, and for failovers, restores, rollouts, database moves and sizing.
    """
    from pillarbox.ops.status import diagnose

    if name is not None:
        text = diagnose.runbook(name)
        return Result({"name": name, "text": text}, lambda: list(_render_runbook(text)))

    titles = {}
    for runbook_name in diagnose.runbooks():
        heading, _, _ = diagnose.runbook(runbook_name).partition("\n")
        titles[runbook_name] = heading.removeprefix("# ")

    return Result({"runbooks": titles}, lambda: [f"{name:<24}{title}" for name, title in titles.items()])


def _render_runbook(markdown: str) -> Iterator[str]:
    """On a terminal, join the lines of each paragraph or list item, and wrap them again at the terminal's width."""
    markdown = adapt_commands(markdown).rstrip()
    if not sys.stdout.isatty():
        yield from markdown.splitlines()
        return

    for block in markdown.split("\n\n"):
        if block.startswith("    "):  # A code block.
            yield from block.splitlines()
        else:
            for item in re.split(rf"\n(?= *{_LIST_MARKER})", block):
                prefix = re.findall(rf"^ *{_LIST_MARKER}?", item)[0]
                yield from wrap(item.removeprefix(prefix), prefix)

        yield ""
