"""The argument tree."""

from __future__ import annotations

from importlib import import_module
from importlib.metadata import entry_points
from typing import Annotated, Final

import typer

from pillarbox.cli.command import CommandGroup

COMMANDS: Final = (
    *("init", "relay", "consume", "status", "dead", "held", "prune"),
    *("find", "trace", "reconcile", "requeue", "watch", "ack", "runbook", "web"),
    *("inbox", "effects", "dead-letters", "doctor", "switch-broker", "cdc", "config"),
)
"""In the order of the help. Each is a file in ``commands/``, with a function of its name or a group called ``app``."""


def make_app(wanted: str | None = None) -> typer.Typer:
    """The tree; where ``wanted`` is a command, with that one only: loading the others takes longer than most run."""
    app = typer.Typer(
        name="pillarbox",
        cls=CommandGroup,
        help="A transactional outbox: bring committed events to a broker, apply them once, and see how it goes.",
        epilog="Settings: pillarbox.toml < PILLARBOX_… < options; `pillarbox config show` prints them with their"
        " source.",
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,  # Rich would read [outboxes.NAME] in a help text as a style, and leave it out
        pretty_exceptions_enable=False,  # its tracebacks print local variables, passwords included
    )
    app.callback()(main)
    for name in (one for one in COMMANDS if wanted not in COMMANDS or one == wanted):
        file = name.replace("-", "_")
        module = import_module(f".commands.{file}", __package__)
        if hasattr(module, "app"):
            app.add_typer(module.app, name=name)
        else:
            app.command(name)(getattr(module, file))
    if wanted not in COMMANDS:
        for entry_point in entry_points(group="pillarbox.commands"):
            command = entry_point.load()
            if isinstance(command, typer.Typer):
                app.add_typer(command, name=entry_point.name)
            else:
                app.command(entry_point.name)(command)
    return app


def _print_version(wanted: bool) -> None:
    if wanted:
        from pillarbox import __version__

        print(f"pillarbox {__version__}")
        raise typer.Exit


def main(
    context: typer.Context,
    app: Annotated[
        str | None,
        typer.Option(
            "--app",
            metavar="MODULE:PILLARBOX",
            envvar="PILLARBOX_APP",
            help="Take database, broker and consumers from your application's Pillarbox object.",
        ),
    ] = None,
    version: Annotated[
        bool, typer.Option("--version", help="Print the version and exit.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    """A transactional outbox: bring committed events to a broker, apply them once, and see how it goes."""
    if app:
        from pillarbox.cli.loading import load_application

        context.obj = load_application(app)
