"""The commands of the `pillarbox` command line, which the documentation must cover."""

from collections.abc import Iterator
from typing import Any

import typer.main

from pillarbox.cli.app import make_app


def walk_commands(command: Any, path: str = "pillarbox") -> Iterator[tuple[str, Any]]:
    yield path, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk_commands(subcommand, f"{path} {name}")


COMMANDS_AND_GROUPS = dict(walk_commands(typer.main.get_command(make_app())))
COMMANDS = {path: command for path, command in COMMANDS_AND_GROUPS.items() if not hasattr(command, "commands")}
