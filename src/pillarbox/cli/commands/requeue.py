"""`pillarbox requeue`: put events back that have neither work nor a receipt, or that `reconcile` found lost."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.commands.find import delivery_table, delivery_value
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import By, DryRun, Reason, ReconcileFile, Since, option, when
from pillarbox.cli.output import counted, progress

if TYPE_CHECKING:
    from pillarbox.ops.requeue import Requeued


@command(*ONE_OUTBOX)
def requeue(
    given: Given,
    event_ids: Annotated[
        list[str] | None, typer.Argument(metavar="EVENT_ID", help="These events (default: all orphans).")
    ] = None,
    since: Since = None,
    file: ReconcileFile = None,
    unapplied: Annotated[bool, option("--unapplied", "Of the file, also what a consumer has not applied.")] = False,
    dry_run: DryRun = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Put events without work or receipt back into the queue, under the same event id and on the record."""
    if bool(event_ids) + (since is not None) + (file is not None) > 1 or (unapplied and file is None):
        raise typer.BadParameter("name event ids, or --since, or a --file (which --unapplied needs)")
    from pillarbox.ops import requeue as ops
    from pillarbox.ops.discrepancies import Discrepancy, Kind, checked_file
    from pillarbox.ops.find import event_id_of, moment_of

    kinds = {Kind.ORPHAN, Kind.LOST, *([Kind.NOT_APPLIED, Kind.BEHIND] if unapplied else [])}
    with given.outbox_tables() as tables, progress("searching") as told:
        found: ops.Batches
        if file is not None:
            found = ops.listed(tables, (one for one in checked_file(file) if one.kind in kinds))
        elif event_ids:
            found = ops.listed(tables, [Discrepancy(Kind.ORPHAN, event_id_of(one)) for one in event_ids])
        else:
            found = ops.orphans(tables, None if since is None else moment_of(tables, when(since, "--since")), told)
        done = ops.requeue(tables, found, by=by, reason=reason, dry_run=dry_run)
    examples = [*map(delivery_value, done.examples)]
    value = {"matched": done.matched, "requeued": done.requeued, "dry_run": dry_run, "examples": examples}
    return Result(value, lambda: _shown(done, dry_run), ExitCode.OK if done.matched else ExitCode.FAILED)


def _shown(done: Requeued, dry_run: bool) -> object:
    from rich.console import Group

    if not done.matched:
        return "Nothing to put back."
    found = counted(done.matched, "delivery", "deliveries")
    return Group(
        delivery_table(done.examples),
        f"{found} would be put back; nothing was changed." if dry_run else f"{done.requeued:,} of {found} put back.",
        "They may have arrived before, and later events of their keys may have overtaken them.",
    )
