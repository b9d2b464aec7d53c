"""``manage.py pillarbox …``: every command, with databases, broker and consumers from the project."""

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
from pillarbox.django import engines
from pillarbox.django.consumer import discover
from pillarbox.masking import MASK


class Command(BaseCommand):
    help = "Run the relay or a consumer, look at the outbox, replay dead letters. Without arguments: all commands."
    requires_system_checks = ("pillarbox",)

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("args", metavar="relay | consume | status | dead-letters …", nargs=argparse.REMAINDER)

    def handle(self, *arguments: str, **options: Any) -> None:
        application = Application(engines.command_settings(), discover)
        try:
            with (
                redirect_stdout(options.get("stdout") or sys.stdout),
                redirect_stderr(options.get("stderr") or sys.stderr),
            ):
                main(list(_translated(arguments)), application, "manage.py pillarbox")
        except SystemExit as end:
            if end.code == ExitCode.TABLES and "--json" not in arguments:
                self.stderr.write("  in Django: manage.py migrate")
            if end.code and self._called_from_command_line:  # type: ignore[attr-defined]
                raise
            if end.code:
                raise CommandError(f"pillarbox ended with exit code {end.code}.", returncode=int(end.code)) from None


def _translated(arguments: Sequence[str]) -> Iterator[str]:
    """``--database`` takes an alias, as in Django's commands; ``--settings`` and ``--pythonpath`` were read already."""
    rest = iter(arguments)
    for argument in rest:
        option, _, value = argument.partition("=")
        if option not in ("--database", "--settings", "--pythonpath"):
            yield argument
            continue
        value = value or next(rest, "")
        if option == "--database":
            if value not in connections and ":" not in value:
                alias = value if value.replace("-", "_").isidentifier() else MASK  # not a connection string
                raise CommandError(
                    f"[PB-001] There is no database {alias!r}. Fix: Use one of {', '.join(connections)}."
                )
            yield f"{option}={engines.name_of(value) if value in connections else value}"
