"""``manage.py pillarbox``: run Pillarbox's commands with the project's databases, broker and consumers."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import redirect_stderr, redirect_stdout
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections

from pillarbox.cli import main
from pillarbox.cli.command import Application
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.frameworks.django import conf, engines, rows
from pillarbox.frameworks.django.consumer import discover
from pillarbox.support.text.masking import MASK


class Command(BaseCommand):
    help = "Run the relay and the consumers, inspect the outbox, or replay dead letters."
    requires_system_checks = ("pillarbox",)
    _is_command_line = False  # It stays False with call_command().

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("args", metavar="COMMAND", nargs=argparse.REMAINDER)
        # Both `pillarbox --help` and `help pillarbox` call this. Django's own help would list no commands.
        parser.print_help = lambda file=None: main(["--help"], name=conf.PROGRAM)  # type: ignore[method-assign]

    def run_from_argv(self, argv: list[str]) -> None:
        self._is_command_line = True
        super().run_from_argv(argv)

    def handle(self, *arguments: str, **options: Any) -> None:
        routes = conf.current().values["ROUTES"]
        application = Application(
            engines.project_settings(), discover, routes, engines.find_engine, rows.create_builders_for
        )

        try:
            with (
                redirect_stdout(options.get("stdout") or sys.stdout),
                redirect_stderr(options.get("stderr") or sys.stderr),
            ):
                main(list(_translate_arguments(arguments)), application, conf.PROGRAM)
        except SystemExit as system_exit:
            if system_exit.code == ExitCode.TABLES and "--json" not in arguments:
                self.stderr.write("  in Django: manage.py migrate")

            if system_exit.code and self._is_command_line:
                raise
            if system_exit.code:
                raise CommandError(
                    f"pillarbox ended with exit code {system_exit.code}.", returncode=int(system_exit.code)
                ) from None


def _translate_arguments(arguments: Sequence[str]) -> Iterator[str]:
    """Check the alias in ``--database``, and drop ``--settings`` and ``--pythonpath``, which Django has handled."""
    remaining = iter(arguments)
    for argument in remaining:
        option, _, value = argument.partition("=")
        if option not in ("--database", "--settings", "--pythonpath"):
            yield argument
            continue

        value = value or next(remaining, "")
        if option == "--database":
            if value not in connections and ":" not in value:
                # A value that does not look like an alias may contain a password, so the error does not show it.
                alias = value if value.replace("-", "_").isidentifier() else MASK
                raise CommandError(
                    f"[PB-001] There is no database {alias!r}. Fix: Use one of {', '.join(connections)}."
                )

            yield f"{option}={value}"
