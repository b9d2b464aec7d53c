"""`pillarbox ack`: tell the others that you are on a finding, or that it is settled."""

from __future__ import annotations

from typing import Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.options import By, Reason, option


@command(*ONE_OUTBOX)
def ack(
    given: Given,
    cause: Annotated[str, typer.Argument(metavar="CAUSE", help="The name of the finding's runbook.")],
    reason: Reason,
    settled: Annotated[
        bool, option("--settled", "Close a finding that does not end by itself, such as broker-changed.")
    ] = False,
    by: By = "",
) -> Result:
    """Tell the others that you are on a finding; `status` shows it for four hours. Silences no alert."""
    from pillarbox.ops.status import acknowledge

    with given.outbox_tables() as tables:
        tables.write(lambda connection: acknowledge(connection, cause, by=by, reason=reason, settled=settled))
    return Result(
        {"cause": cause, "by": by, "settled": settled},
        lambda: f"{cause} is settled." if settled else f"{by} is on {cause}.",
    )
