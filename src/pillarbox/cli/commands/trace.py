"""`pillarbox trace EVENT_ID`: one event from its commit to each consumer, with a verdict."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.commands.find import delivery_table, delivery_value
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import Inboxes, option
from pillarbox.cli.output import table

if TYPE_CHECKING:
    from rich.table import Table

    from pillarbox.ops.places import Gap
    from pillarbox.ops.trace import Trace

Consumers = Annotated[
    list[str] | None,
    option("--consumer NAME[=SOURCE]", "Only this consumer, which reads that topic or queue; repeat it for more."),
]
Deadline = Annotated[int, option("--deadline SECONDS", "For each answer of a server.", min=1, max=3_600)]


@command(*ONE_OUTBOX, "broker")
def trace(
    given: Given,
    event_id: Annotated[str, typer.Argument(metavar="EVENT_ID", help="The event's id, as `find` shows it.")],
    inbox: Inboxes = None,
    consumer: Consumers = None,
    deadline: Deadline = 5,
) -> Result:
    """Follow one event through outbox, broker and consumers, and say where it is and what to do."""
    from pillarbox.ops.open_systems import open_places
    from pillarbox.ops.trace import trace as follow

    with open_places(given.each_outbox(), inbox or (), sources_of(consumer), deadline=deadline) as places:
        found = follow(places, event_id)
    outbox = found.facts.outbox
    value = {
        "event_id": found.facts.event_id,
        "outbox": outbox.name if outbox else None,
        "verdict": asdict(found.verdict),
        "timeline": [*map(asdict, found.timeline)],
        "deliveries": [*map(delivery_value, outbox.deliveries if outbox else ())],
        "neighbours": [*map(delivery_value, outbox.neighbours if outbox else ())],
        "gaps": [*map(asdict, found.facts.gaps)],
    }
    return Result(value, lambda: _shown(found), code_of(found.facts.gaps, fine=found.verdict.fine))


def sources_of(consumers: Sequence[str] | None) -> dict[str, tuple[str, ...]]:
    """What ``--consumer`` says."""
    pairs = [one.partition("=")[::2] for one in consumers or ()]
    return {name: tuple(source for its, source in pairs if its == name and source) for name, _ in pairs}


def code_of(gaps: Sequence[Gap], *, fine: bool) -> ExitCode:
    """A partial answer is never a yes."""
    if any(gap.failed for gap in gaps):
        return ExitCode.UNAVAILABLE
    return ExitCode.OK if fine else ExitCode.FAILED


def gap_lines(gaps: Sequence[Gap]) -> list[str]:
    """A line for each, after an empty one."""
    lines = [f"{'NO ANSWER' if gap.failed else 'not checked'}: {gap.place}: {gap.reason}" for gap in gaps]
    return ["", *lines] if lines else []


def _shown(found: Trace) -> object:
    from rich.console import Group

    from pillarbox.ops.trace.facts import NEAR

    parts: list[Table | str] = [found.verdict.sentence]
    if found.verdict.command:
        parts.append(f"  next: {found.verdict.command}")
    if found.timeline:
        rows = [
            (f"{s.at:%Y-%m-%d %H:%M:%S.%f}"[:-3] if s.at else "now", s.place, s.what, s.words) for s in found.timeline
        ]
        parts += ["", table(("UTC", "where", "what", ""), rows)]
    if (outbox := found.facts.outbox) and outbox.neighbours:
        parts += ["", delivery_table(outbox.neighbours, f"Events of its key, within {NEAR:,} rows:")]
    return Group(*parts, *gap_lines(found.facts.gaps))
