"""`pillarbox lab soak`: load, a storm of kills and cuts for minutes, and the account of every event afterwards."""

from __future__ import annotations

import re
import shlex
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import CommandContext, Result, command
from pillarbox.cli.commands.setup import Source
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import option
from pillarbox.cli.output import console
from pillarbox.masking import mask_url, mask_whole_url
from pillarbox_lab.cli.options import KafkaVia, LabBroker, LabDatabase

if TYPE_CHECKING:
    from rich.console import Console

    from pillarbox_lab.soak.run import SoakProgress


@command()
def soak(
    context: CommandContext,
    minutes: Annotated[float, option("--minutes N", "How long the storm lasts.", min=0.02, max=1440)] = 10.0,
    kill_every: Annotated[
        str, option("--kill-every TIME", "Mean time between two kills, over all roles: 2s, 500ms.")
    ] = "2s",
    database: LabDatabase = None,
    broker: LabBroker = None,
    kafka_via: KafkaVia = None,
    relays: Annotated[int, option("--relays N", "How many relay processes.", min=1, max=32)] = 3,
    consumers: Annotated[int, option("--consumers N", "How many consumer processes.", min=1, max=32)] = 2,
    writers: Annotated[int, option("--writers N", "How many processes write.", min=1, max=32)] = 2,
    rate: Annotated[float, option("--rate N", "Events per second that are written.", min=1)] = 200.0,
    keys: Annotated[int, option("--keys N", "How many keys the events have.", min=1, max=10_000)] = 40,
    seed: Annotated[int, option("--seed N", "Decides what is struck, and when.")] = 7,
    disturb: Annotated[
        list[str] | None, option("--disturb COMMAND", "Run this at random moments, e.g. a restart. May be repeated.")
    ] = None,
    disturb_times: Annotated[
        int | None, option("--disturb-times N", "How often in all; by default once a minute.", min=0, max=10_000)
    ] = None,
    disturb_deadline: Annotated[
        float, option("--disturb-deadline SECONDS", "Seconds after which such a command is ended.", min=1)
    ] = 120.0,
    drain: Annotated[
        float, option("--drain SECONDS", "Seconds after the last fault in which all has to be sent and applied.", min=1)
    ] = 180.0,
    out: Annotated[Path | None, option("--out DIR", "Keep soak.json, soak.md and the processes' logs there.")] = None,
    source: Annotated[Source, option("--source", "Where the relays find events.")] = Source.POLLING,
) -> Result:
    """Kill writers, relays and consumers and break their connections for minutes, then account for every event.

    Exit 0 when nothing was lost, invented, applied twice or out of order; 1 otherwise. Needs no server. Neither file
    nor environment is read. Ctrl-C ends the storm early and goes on to the accounting, a second one leaves.
    """
    from pillarbox_lab.results import make
    from pillarbox_lab.soak import SoakOptions, run_soak
    from pillarbox_lab.soak.report import as_json, terminal, write
    from pillarbox_lab.soak.storm import split

    options = SoakOptions(
        seconds=minutes * 60,
        kill_every=_seconds(kill_every),
        database=database,
        broker=broker,
        relays=relays,
        consumers=consumers,
        writers=writers,
        rate=rate,
        keys=keys,
        seed=seed,
        disturb=tuple(disturb or ()),
        disturb_deadline=disturb_deadline,
        disturb_times=disturb_times,
        drain=drain,
        kafka_via=kafka_via,
        out=out,
        source=source.value,
    )
    for one in options.disturb:
        split(one)
    screen = console(stderr=context.json)
    # A URL is masked before it is quoted: its password may have a space.
    words = [_mask_argument(argument) for argument in sys.argv[1:]]
    command_line = shlex.join(["pillarbox", *words])
    if out is not None:
        make(out)
    with _unwinding(), _live(screen) as show:
        result = run_soak(options, show, command=command_line)
    if out is not None:
        write(out, result)
    return Result(as_json(result), lambda: terminal(result), ExitCode.OK if result.passed else ExitCode.FAILED)


def _seconds(text: str) -> float:
    """``2s``, ``500ms``, ``1m`` or a number of seconds."""
    found = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*(ms|s|m|)\s*", text)
    if found is None:
        raise typer.BadParameter(f"{text!r} is no time such as 2s or 500ms", param_hint="--kill-every")
    return float(found[1]) * {"ms": 0.001, "s": 1.0, "m": 60.0, "": 1.0}[found[2]]


@contextmanager
def _live(screen: Console) -> Iterator[Callable[[SoakProgress], None]]:
    """One line that changes; on a pipe, nothing but the end result."""
    if not screen.is_terminal:
        yield lambda progress: None
        return
    with screen.status("The servers are made ready …") as status:
        yield lambda progress: status.update(_line(progress))


def _mask_argument(argument: str) -> str:
    url = re.fullmatch(r"(--[a-z-]+=|)([a-z0-9+]+://.*)", argument, re.DOTALL)
    return url[1] + mask_whole_url(url[2]) if url else mask_url(argument)


def _line(now: SoakProgress) -> str:
    if now.stage == "balance":
        return "Every event is accounted for …"
    return (
        f"{now.stage} {now.seconds:.0f} of {now.of:.0f} s: {now.kills:,} kills, {now.written:,} written,"
        f" {now.waiting:,} waiting, {now.applied:,} applied"
    )


@contextmanager
def _unwinding() -> Iterator[None]:
    """SIGTERM and a closed terminal unwind the stack too, so that what was made on the servers is removed."""

    def leave(number: int, _frame: FrameType | None) -> None:
        sys.exit(128 + number)

    before = {number: signal.signal(number, leave) for number in (signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
