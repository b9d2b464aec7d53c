"""`pillarbox held list|release|skip`: events that wait behind a failed one of their key, and letting them go."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command, group
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import By, Destination, Key, Limit, Reason, option
from pillarbox.cli.output import counted, table

if TYPE_CHECKING:
    from rich.console import Group

    from pillarbox.ops.held import HeldPage

app = group("Held keys: events that wait behind another one, with the reason.")

_KEY_HELP = "This key; for an event without a key, its event id."


@app.command("list")
@command(*ONE_OUTBOX)
def list_held(given: Given, destination: Destination = None, key: Key = None, limit: Limit = 50) -> Result:
    """List what is held, the oldest first: behind which event, why, and how many wait."""
    from pillarbox.ops.held import page

    with given.outbox_tables() as tables:
        held = tables.read(lambda c: page(c, destination=destination, limit=limit, key=key))
    return Result({"held": [one._asdict() for one in held.keys], "total": held.total}, lambda: _page(held))


@app.command("release")
@command(*ONE_OUTBOX)
def release_held(
    given: Given,
    key: Annotated[str | None, typer.Argument(metavar="KEY", help=_KEY_HELP)] = None,
    destination: Destination = None,
    all_of: Annotated[str | None, option("--all-of DESTINATION", "Every key of this topic or exchange.")] = None,
) -> Result:
    """Let go what waits, now; an event that is dead stays dead, and the others of its key overtake it."""
    if (key is None) == (all_of is None) or (all_of is not None and destination is not None):
        raise typer.BadParameter("name a key, perhaps with --destination, or take --all-of DESTINATION")
    from pillarbox.ops.held import release_destination, release_key

    with given.outbox_tables() as tables:
        if all_of is not None:
            return _done(release_destination(tables, all_of), "released")
        return _done(release_key(tables, key or "", destination), "released")


@app.command("skip")
@command(*ONE_OUTBOX)
def skip_held(
    given: Given,
    key: Annotated[str, typer.Argument(metavar="KEY", help=_KEY_HELP)],
    reason: Reason,
    destination: Destination = None,
    by: By = "",
) -> Result:
    """Discard the event that holds up a key, on the record, and let go what waits behind it."""
    from pillarbox.ops.held import skip

    with given.outbox_tables() as tables:
        return _done(skip(tables, key, destination, by=by, reason=reason), "skipped")


def _done(count: int, what: str) -> Result:
    said = f"{counted(count, 'held key was', 'held keys were')} {what}." if count else "Nothing is held there."
    return Result({what: count}, lambda: said, ExitCode.OK if count else ExitCode.FAILED)


def _page(page: HeldPage) -> Group | str:
    from rich.console import Group

    if not page.keys:
        return "Nothing is held."
    heads = ("partition", "key", "destination", "mode", "behind event", "waiting", "since", "due", "reason")
    rows = [
        (
            one.partition_no,
            "(all)" if one.key is None else one.key,
            one.destination,
            one.mode,
            one.head_event_id or None,
            one.waiting,
            one.since,
            one.due_at,
            "let go: the relay of this partition sends what waits" if one.mode == "drain" else one.reason,
        )
        for one in page.keys
    ]
    more = page.total - len(page.keys)
    return Group(table(heads, rows), *([f" and {more:,} more"] if more > 0 else []))
