"""`pillarbox find`: events by id, aggregate, key, type, time or error, the newest first."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import ErrorText, EventType, Key, Limit, Since, option, positive_seconds, when
from pillarbox.cli.output import table

if TYPE_CHECKING:
    from rich.table import Table

    from pillarbox.ops.find import DeliveryState, Found


@command(*ONE_OUTBOX)
def find(
    given: Given,
    event_id: Annotated[str | None, typer.Argument(metavar="EVENT_ID", help="This event.")] = None,
    aggregate: Annotated[str | None, option("--aggregate ID", "Only events of the aggregate with this id.")] = None,
    aggregate_type: Annotated[str | None, option("--aggregate-type NAME", "Only of such aggregates.")] = None,
    key: Key = None,
    type_: EventType = None,
    error: ErrorText = None,
    since: Since = None,
    until: Annotated[str | None, option("--until TIME", "Only events recorded until then.")] = None,
    limit: Limit = 20,
    before: Annotated[int | None, option("--before N", "Go on where a search ended.", min=1)] = None,
    seconds: Annotated[
        float, option("--seconds N", "Search each outbox for so long at most.", callback=positive_seconds)
    ] = 10.0,
) -> Result:
    """Find events, the newest first, and say how far back the search went."""
    from pillarbox.errors import DatabaseUnavailableError
    from pillarbox.ops import find as ops
    from pillarbox.relay_factory import open_tables

    times = [None if text is None else when(text, name) for text, name in ((since, "--since"), (until, "--until"))]
    outboxes, found = given.each_outbox(), {}
    if before is not None and len(outboxes) > 1:
        raise typer.BadParameter("say with --outbox in which outbox to go on", param_hint="--before")
    for name, settings in outboxes.items():
        try:
            with open_tables(settings) as tables:
                moments = (None if one is None else ops.moment_of(tables, one) for one in times)
                query = ops.Query(event_id, aggregate_type, aggregate, key, type_, error, *moments)
                found[name] = ops.find(tables, query, limit=limit, before=before, seconds=seconds)
        except DatabaseUnavailableError as trouble:
            if len(outboxes) == 1:
                raise
            found[name] = ops.Found(trouble=trouble.message)
    return _answer(found)


def delivery_value(one: DeliveryState) -> dict[str, object]:
    """For ``--json``: the event and its delivery in one object."""
    name, routing_key = one.destination
    both = one.event._asdict() | one._asdict() | {"destination": name, "routing_key": routing_key}
    return {field: value for field, value in both.items() if field not in ("event", "destinations")}


def delivery_table(deliveries: Sequence[DeliveryState], title: str | None = None) -> Table:
    """A line for each."""
    heads = ("event id", "recorded at", "type", "key", "destination", "state", "error")
    rows = [
        (d.event.event_id, d.event.recorded_at, d.event.event_type, d.event.key, d.destination.name, d.state, d.error)
        for d in deliveries
    ]
    return table(heads, rows, title=title)


def _answer(found: Mapping[str, Found]) -> Result:
    events = [{"outbox": name} | delivery_value(d) for name, one in found.items() for d in one.deliveries]
    searched = [
        {"outbox": name, "back_to": one.back_to, "next": one.next, "trouble": one.trouble}
        for name, one in found.items()
    ]
    code = ExitCode.OK if events else ExitCode.FAILED
    partial = any(one.trouble for one in found.values())
    return Result(
        {"events": events, "searched": searched}, lambda: _shown(found), ExitCode.UNAVAILABLE if partial else code
    )


def _shown(found: Mapping[str, Found]) -> object:
    from rich.console import Group

    parts: list[Table | str] = []
    for name, one in found.items():
        if len(found) > 1:
            parts.append(f"{name}:")
        if one.deliveries or not one.trouble:
            parts.append(delivery_table(one.deliveries) if one.deliveries else "No event found.")
        if one.trouble:
            parts.append(f"No answer: {one.trouble}")
        if one.next is not None:
            back_to = f"{one.back_to:%Y-%m-%d %H:%M:%S} UTC" if one.back_to else f"row {one.next}"
            parts.append(f"Searched back to {back_to}; for older events add --before {one.next}")
        elif not one.trouble:
            parts.append("The search is complete, as far as the table keeps events.")
    return Group(*parts)
