"""`pillarbox ack`: acknowledge a finding."""

from __future__ import annotations

from typing import Annotated

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command
from pillarbox.cli.options import By, Reason, option


@command(*OUTBOX_OPTIONS)
def ack(
    context: CommandContext,
    cause: Annotated[str, typer.Argument(metavar="CAUSE", help="The finding's cause, which is its runbook's name.")],
    reason: Reason,
    resolved: Annotated[
        bool, option("--resolved", "Close a finding that does not clear automatically, such as broker-changed.")
    ] = False,
    by: By = "",
) -> Result:
    """Acknowledge a problem that `status` reports.

    For the next four hours, `status` shows that you are working on the problem. Alerts are not silenced.
    """
    from pillarbox.ops.status.monitor import acknowledge
    from pillarbox.wiring.databases import open_installation

    with open_installation(context.settings()) as transactions:
        transactions.write(lambda connection: acknowledge(connection, cause, by=by, reason=reason, resolved=resolved))

    message = f"{cause} is resolved." if resolved else f"{by} has acknowledged {cause}."
    return Result({"cause": cause, "by": by, "resolved": resolved}, lambda: message)
