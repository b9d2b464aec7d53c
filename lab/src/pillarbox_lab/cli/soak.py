"""`pillarbox lab soak`: inject random faults under load for several minutes, then verify every event."""

from __future__ import annotations

import json
import re
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Annotated, Any

import typer

from pillarbox.cli.command import CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import option
from pillarbox.cli.output import console
from pillarbox.support.text.commands import shell_quote
from pillarbox.support.text.masking import mask_text, mask_whole_url
from pillarbox.support.text.times import parse_duration
from pillarbox_lab.cli.options import KafkaAddressMap, LabDatabase
from pillarbox_lab.signals import TERMINATION_SIGNALS

if TYPE_CHECKING:
    from rich.console import Console

    from pillarbox_lab.soak.run import SoakProgress


@command()
def soak(
    context: CommandContext,
    minutes: Annotated[float, option("--minutes N", "How long to inject faults.", min=0.02, max=1440)] = 10.0,
    kill_every: Annotated[
        str, option("--kill-every TIME", "The mean time between two kills of any process, such as 2s or 500ms.")
    ] = "2s",
    database: LabDatabase = None,
    broker: Annotated[str | None, option("--broker URL", "The broker. Any installed adapter works.")] = None,
    kafka_address_map: KafkaAddressMap = None,
    relays: Annotated[int, option("--relays N", "The number of relay processes.", min=1, max=32)] = 3,
    consumers: Annotated[int, option("--consumers N", "The number of consumer processes.", min=1, max=32)] = 2,
    writers: Annotated[int, option("--writers N", "The number of processes that add events.", min=1, max=32)] = 2,
    rate: Annotated[float, option("--rate N", "The number of events to add per second.", min=1)] = 200.0,
    keys: Annotated[int, option("--keys N", "The number of distinct ordering keys.", min=1, max=10_000)] = 40,
    seed: Annotated[int, option("--seed N", "The random seed that determines the faults and their timing.")] = 7,
    disturb: Annotated[
        list[str] | None,
        option("--disturb COMMAND", "A command to run at random times, such as a server restart. Can be repeated."),
    ] = None,
    disturb_times: Annotated[
        int | None,
        option("--disturb-times N", "The total number of --disturb runs (default: one per minute).", min=0, max=10_000),
    ] = None,
    disturb_timeout: Annotated[
        float, option("--disturb-timeout SECONDS", "The timeout of each --disturb command.", min=1)
    ] = 120.0,
    drain: Annotated[
        float,
        option("--drain SECONDS", "The time allowed for publishing and applying all events after the faults.", min=1),
    ] = 180.0,
    out: Annotated[Path | None, option("--out DIR", "Write soak.json, soak.md and the logs to this folder.")] = None,
    destination: Annotated[
        str | None, option("--destination NAME", "An existing, empty topic or queue to use (default: a new name).")
    ] = None,
    consumer_options: Annotated[
        str, option("--consumer-options JSON", "The consumers' broker options, as a JSON object.")
    ] = "{}",
    unordered: Annotated[bool, option("--unordered", "Allow consumers to apply a key's events in any order.")] = False,
    no_transaction: Annotated[
        bool, option("--no-transaction", "Use a handler without a transaction, which a fault may repeat.")
    ] = False,
) -> Result:
    """Kill writers, relays and consumers and break their connections for minutes, then verify every event.

    Exits with 1 if an event is lost, applied twice, out of order, or published although its transaction did not commit
    (a ghost message). Uses SQLite and the database broker by default, and ignores pillarbox.toml and environment
    variables. The first Ctrl-C stops the faults and starts the verification, and the second one exits.
    """
    from pillarbox_lab.results import create_folder
    from pillarbox_lab.soak import SoakOptions, run_soak
    from pillarbox_lab.soak.injector import split_command
    from pillarbox_lab.soak.report import as_json, render_terminal, write_report

    options = SoakOptions(
        seconds=minutes * 60,
        kill_every=_parse_duration(kill_every),
        database=database,
        broker=broker,
        relays=relays,
        consumers=consumers,
        writers=writers,
        rate=rate,
        keys=keys,
        seed=seed,
        disturb=tuple(disturb or ()),
        disturb_timeout=disturb_timeout,
        disturb_times=disturb_times,
        drain=drain,
        kafka_address_map=kafka_address_map,
        out=out,
        destination=destination,
        consumer_options=_parse_consumer_options(consumer_options),
        unordered=unordered,
        atomic=not no_transaction,
    )
    for disturbance in options.disturb:  # reject a malformed command before starting
        split_command(disturbance)

    screen = console(stderr=context.json)
    # Mask URLs before quoting them, because a password can contain a space.
    arguments = [_mask_argument(argument) for argument in sys.argv[1:]]
    command_line = shell_quote("pillarbox", *arguments)
    if out is not None:
        create_folder(out)

    with _exit_on_signals(), _status_line(screen) as show:
        result = run_soak(options, show, command=command_line)

    if out is not None:
        write_report(out, result)

    return Result(as_json(result), lambda: render_terminal(result), ExitCode.OK if result.passed else ExitCode.FAILED)


def _parse_consumer_options(text: str) -> dict[str, Any]:
    try:
        options = json.loads(text)
    except ValueError as error:
        raise typer.BadParameter(f"not valid JSON: {error}", param_hint="--consumer-options") from error
    if not isinstance(options, dict):
        raise typer.BadParameter('not a JSON object such as {"lease": 3}', param_hint="--consumer-options")
    return options


def _parse_duration(text: str) -> float:
    """Parse `2s`, `500ms`, `1m` or a plain number of seconds."""
    for spelling in (text, f"{text}s"):
        seconds = parse_duration(spelling)
        if seconds is not None:
            return seconds

    raise typer.BadParameter(f"{text!r} is not a duration such as 2s or 500ms", param_hint="--kill-every")


@contextmanager
def _status_line(screen: Console) -> Iterator[Callable[[SoakProgress], None]]:
    """Yield a callback that updates a status line. It does nothing if the output is not a terminal."""
    if not screen.is_terminal:
        yield lambda progress: None
        return
    with screen.status("Preparing the servers …") as status:
        yield lambda progress: status.update(_format_progress(progress))


def _mask_argument(argument: str) -> str:
    url = re.fullmatch(r"(--[a-z-]+=|)([a-z0-9+]+://.*)", argument, re.DOTALL)  # (optional "--option=", URL)
    return url[1] + mask_whole_url(url[2]) if url else mask_text(argument)


def _format_progress(progress: SoakProgress) -> str:
    if progress.stage == "verification":
        return "Verifying every event …"
    return (
        f"{progress.stage} {progress.seconds:.0f} of {progress.max_seconds:.0f} s:"
        f" {progress.kills:,} kills, {progress.written:,} written,"
        f" {progress.waiting:,} waiting, {progress.applied:,} applied"
    )


@contextmanager
def _exit_on_signals() -> Iterator[None]:
    """Raise SystemExit on SIGTERM and SIGHUP, so that the lab's databases and destinations are still removed."""

    def exit_process(number: int, _frame: FrameType | None) -> None:
        sys.exit(128 + number)  # the status that a shell reports for a process killed by this signal

    previous_handlers = {number: signal.signal(number, exit_process) for number in TERMINATION_SIGNALS}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
