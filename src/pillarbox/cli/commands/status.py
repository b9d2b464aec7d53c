"""`pillarbox status`: what is wrong, since when, why and what to do; then how many events are where."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Final, NoReturn

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.options import Inboxes, option
from pillarbox.cli.output import Styled, age, counted, printable, show
from pillarbox.errors import DatabaseUnavailableError

if TYPE_CHECKING:
    from pillarbox.ops.facts import Facts, Finding
    from pillarbox.ops.status import Monitor, Status

_COLOURS: Final = {"critical": "red", "warning": "yellow", "notice": "cyan"}


@command(*ONE_OUTBOX)
def status(
    given: Given,
    inbox: Inboxes = None,
    watch: Annotated[
        float | None, option("--watch SECONDS", "Show it again and again, until Ctrl-C.", min=0.1, max=3600)
    ] = None,
) -> Result:
    """Say what is wrong, since when, why, and what to do. Then count the events by state."""
    from pillarbox.relay_factory import open_monitor

    with open_monitor(given.settings(), inbox or ()) as monitor:
        now = monitor.status()
        if watch is not None:
            _watch(monitor, watch, json=given.json)
    return Result(_plain(now), lambda: list(_lines(now)))


def _watch(monitor: Monitor, pause: float, *, json: bool) -> NoReturn:
    """It outlasts an outage: that is when people watch."""
    while True:
        try:
            now = monitor.status()
            value, lines = _plain(now), list(_lines(now))
        except DatabaseUnavailableError as error:
            value, lines = {"error": str(error)}, [str(error)]
        if sys.stdout.isatty() and not json:
            print("\x1b[H\x1b[2J", end="")
        show(value, json_wanted=json, people=[*lines, ""].copy)
        sys.stdout.flush()
        time.sleep(pause)


def _plain(now: Status) -> dict[str, object]:
    facts = now.facts
    return {
        "findings": [
            asdict(one) | {"ack": one.ack and one.ack._asdict(), "runbook": one.cause} for one in now.findings
        ],
        "counts": now.counts,
        "estimated": sorted(now.estimated),
        "waiting": now.waiting if now.counts else None,
        "oldest_age_seconds": now.oldest_age,
        "destinations": [one._asdict() for one in facts.backlog.destinations] if facts.backlog else [],
        "relays": [one._asdict() for one in facts.relays if one.alive_until > facts.now],
    }


def _lines(now: Status) -> Iterator[str]:
    from pillarbox.ops.status import WHY

    for finding in now.findings:
        head, *rest = _finding(finding, now.facts)
        yield from (_coloured(head, _COLOURS[finding.severity]), *rest, "")
    if now.facts.mode == "cdc":
        yield from ("Debezium sends this outbox. Whether it works, `pillarbox cdc check` tells.", "")
    elif not now.findings:
        relays = sum(one.alive_until > now.facts.now for one in now.facts.relays)
        yield from (_coloured(f"All is well: {counted(relays, 'relay')}, nothing is late.", "green"), "")
    for state, count in now.counts.items():
        number = f"{'about ' if state in now.estimated else ''}{count:,}"
        yield f" {state:<10} {number:>16}  {WHY.get(state, '') if count else ''}".rstrip()
    if now.counts:
        yield f" oldest unconfirmed: {age(now.oldest_age)}"


def _finding(one: Finding, facts: Facts) -> Iterator[str]:
    yield f"{one.severity.upper():<9} {one.title}"
    if one.since:
        yield f"  since   {one.since:%F %T} UTC ({age(max(0.0, facts.age(one.since)))})"
    if one.events:
        yield f"  affects {counted(one.events, 'event')}" + (
            f", at least {counted(one.keys, 'key')}" if one.keys else ""
        )
    yield from (f"  why     {line}" for line in one.evidence)
    if one.ack:
        yield f"  on it   {one.ack.reported_by}, since {one.ack.reported_at:%T} UTC: {one.ack.body}"
    yield f"  do      {one.advice}"
    yield from (f"            {line}" for line in one.commands)
    yield f"  more    pillarbox runbook {one.cause}"


def _coloured(text: str, colour: str) -> str:
    plain = not sys.stdout.isatty() or os.environ.get("NO_COLOR")
    return text if plain else Styled(typer.style(printable(text), fg=colour, bold=True))
