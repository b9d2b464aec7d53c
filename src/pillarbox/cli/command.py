"""What every command does: take the shared options, read the settings, print a result, end with a code."""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, Concatenate, Final, NamedTuple, ParamSpec

import typer
from typer.core import TyperGroup

from pillarbox.cli import options
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.output import print_lines, show
from pillarbox.logs import get_logger

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from pillarbox.config import Config, Loaded
    from pillarbox.consumer import Consumer
    from pillarbox.db.transactions import Transactions

P = ParamSpec("P")

_SHARED: Final[Mapping[str, object]] = {
    "database": options.Database,
    "broker": options.Broker,
    "outbox": options.OutboxName,
    "table_prefix": options.TablePrefix,
    **options.LOG,
    **options.RELAY,
    **options.RETENTION,
    "config": options.ConfigFile,
    "json": options.AsJson,
}
ONE_OUTBOX: Final = ("database", "outbox", "table_prefix")
"""The shared options of a command that works on one outbox."""


class CommandGroup(TyperGroup):
    """A group whose help says all about each command in a sentence or two; Click would cut that to a line."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        commands = {name: self.get_command(ctx, name) for name in self.list_commands(ctx)}
        with formatter.section("Commands"):
            formatter.write_dl([(name, _beginning(one.help)) for name, one in commands.items() if one is not None])


def _beginning(text: str | None) -> str:
    return " ".join((text or "").split("\n\n")[0].split())


def group(summary: str) -> typer.Typer:
    """Commands below a common word. ``summary`` is its help."""
    return typer.Typer(cls=CommandGroup, help=summary, no_args_is_help=True)


class Result(NamedTuple):
    """What a command found: ``value`` for ``--json``, ``people`` makes what is shown else (see ``print_lines``).

    ``people`` None: the log has told them all. ``note`` goes to stderr, for people only.
    """

    value: object
    people: Callable[[], object] | None
    code: ExitCode = ExitCode.OK
    note: str | list[str] = ""


class Application(NamedTuple):
    """What an application tells the commands: ``settings`` like those of the file, and its consumers by name."""

    settings: Mapping[str, Any]
    consumers: Callable[[], Mapping[str, Consumer]]


class Given:
    """What the shared options of a command say."""

    def __init__(self, said: Mapping[str, Any], application: Application | None = None) -> None:
        self.application = application
        self._said = said
        self.json: bool = said["json"]
        self.database: str | None = said.get("database")
        self.outbox: str | None = said.get("outbox")

    def load(self) -> Loaded:
        """Merge file, environment and options, configure logging, and warn about names that have no effect."""
        from pillarbox.cli import logs
        from pillarbox.config import load

        if self.outbox is not None and (self.database, self._said["table_prefix"]) != (None, None):
            raise typer.BadParameter("not together with --database or --table-prefix", param_hint="--outbox")
        no_settings = ("outbox", "config", "json")
        flags = {name.replace("__", "."): value for name, value in self._said.items() if name not in no_settings}
        own = self.application.settings if self.application else None
        loaded = load(flags, os.environ, file=self._said["config"], application=own)
        logs.configure(loaded.config.log, keep_handlers=self.application is not None)
        for warning in loaded.warnings:
            get_logger("pillarbox.config").warning(warning)
        return loaded

    def settings(self) -> Config:
        """The settings; of a command on one outbox, as that one sees them: the one that is named, or the only one.

        Raises ConfigError (PB-001) that lists the outboxes when that leaves a choice.
        """
        from pillarbox.config import of_outbox, only_outbox

        found = self.load().config
        if "outbox" not in self._said or self.database is not None:
            return found
        return only_outbox(found) if self.outbox is None else of_outbox(found, self.outbox)

    def each_outbox(self) -> dict[str, Config]:
        """The settings of each outbox by its name, for a command that looks at all unless one is chosen."""
        from pillarbox.config.outboxes import each_outbox

        if self.outbox is None and self.database is None:
            return each_outbox(self.load().config)
        return {self.outbox or "outbox": self.settings()}

    def outbox_tables(self) -> AbstractContextManager[Transactions]:
        """The tables of the outbox that was chosen."""
        from pillarbox.relay_factory import open_tables

        return open_tables(self.settings())

    @contextmanager
    def inbox_engine(self, *, lock: int = 5) -> Iterator[Engine]:
        """The database of an inbox: it may be another one than the outbox's, and needs no outbox.

        ``lock``: seconds that it waits for a lock. TablesMissingError (PB-006) when there is no inbox.
        """
        from pillarbox.db.engines import Timeouts
        from pillarbox.db.inspection import check_schema
        from pillarbox.db.transactions import Transactions
        from pillarbox.relay_factory import open_engine

        with open_engine(self.settings(), pool_size=2, timeouts=Timeouts(lock=lock)) as engine:
            Transactions(engine).read(lambda connection: check_schema(connection, "inbox"))
            yield engine


def command(*shared: str) -> Callable[[Callable[Concatenate[Given, P], Result | None]], Callable[..., None]]:
    """Make a function a command with ``--json``, and with the ``shared`` options if it reads settings.

    It gets them as its first argument, and returns a Result, or None when it has printed all itself.
    """
    names = (*shared, "config", "json") if shared else ("json",)

    def decorate(function: Callable[Concatenate[Given, P], Result | None]) -> Callable[..., None]:
        _, *own = inspect.signature(function, eval_str=True).parameters.values()
        common = [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=_SHARED[name])
            for name in names
        ]
        common[-1] = common[-1].replace(default=False)
        context = inspect.Parameter("_context", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)
        parameters = [context, *(one.replace(kind=inspect.Parameter.KEYWORD_ONLY) for one in own), *common]

        @functools.wraps(function)
        def run(**values: Any) -> None:
            given = Given({name: values.pop(name) for name in names}, values.pop("_context").obj)
            result = function(given, **values)  # type: ignore[call-arg]
            if result is not None:
                _finish(result, json=given.json)

        # Typer makes the options from these.
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run.__annotations__ = {one.name: one.annotation for one in parameters}
        return run

    return decorate


def _finish(result: Result, *, json: bool) -> None:
    if json or result.people is not None:
        show(result.value, json_wanted=json, people=result.people or str)
    if result.note and not json:
        print_lines(result.note, stderr=True)
    if result.code is not ExitCode.OK:
        raise typer.Exit(result.code)


def confirm(question: str, otherwise: str, *, quiet: bool) -> None:
    """Ask on the terminal. Where nobody can answer that is a usage error, and ``otherwise`` says what to do."""
    if quiet or not sys.stdin.isatty():
        raise typer.BadParameter(otherwise)
    if not typer.confirm(question, err=True):
        raise typer.Exit(ExitCode.FAILED)
