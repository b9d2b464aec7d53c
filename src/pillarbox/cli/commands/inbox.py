"""`pillarbox inbox prune`: remove marks and effects of events that cannot be delivered any more."""

from __future__ import annotations

import time
from typing import Annotated, Any

import typer

from pillarbox.cli.command import Given, Result, command, group
from pillarbox.cli.commands.prune import run_pruner
from pillarbox.cli.options import LOG, DryRun, option

app = group("The inbox: what each consumer has applied.")


@app.command("prune")
@command("database", *LOG)
def prune_marks(
    given: Given,
    keep: Annotated[str, option("--keep TIME", "How long marks stay: 30d, 12h.")] = "30d",
    horizon: Annotated[
        str, option("--horizon TIME", "How long the broker may deliver an event again; --keep must be longer.")
    ] = "7d",
    consumer: Annotated[str | None, option("--consumer NAME", "The marks of this consumer only.")] = None,
    batch: Annotated[int, option("--batch N", "Marks in one transaction.", min=1)] = 500,
    rate: Annotated[str, option("--rate N/s", "At most so many marks a second; 0 for no limit.")] = "0",
    dry_run: DryRun = False,
) -> Result:
    """Remove marks, and effects that are done, older than anything the broker can still deliver, in small batches."""
    from pillarbox.config import KeepTime, Rate
    from pillarbox.retention.inbox_pruner import InboxPruner, InboxRules

    times = _checked(KeepTime, keep, "--keep"), _checked(KeepTime, horizon, "--horizon")
    rules = InboxRules(*times, consumer, batch=batch, rate=_checked(Rate, rate, "--rate"))
    began = time.monotonic()
    with given.inbox_engine(lock=1) as engine:
        pruner = InboxPruner(engine, rules, dry=dry_run)
        finished = run_pruner(pruner)
    removed, effects, seconds = sum(pruner.removed.values()), pruner.effects_removed, round(time.monotonic() - began, 3)
    value = {
        "dry_run": dry_run,
        "removed": removed,
        "consumers": pruner.removed,
        "effects": effects,
        "finished": finished,
        "seconds": seconds,
    }
    what = "would be removed; nothing was changed." if dry_run else f"removed in {seconds} s."
    more = "" if finished else " There may be more."
    return Result(value, lambda: f"{removed} marks and {effects} effects {what}{more}")


def _checked(kind: Any, value: str, option: str) -> float:
    """An option's text, read like the setting of that kind."""
    from pydantic import TypeAdapter, ValidationError

    try:
        return float(TypeAdapter(kind).validate_python(value))
    except ValidationError as error:
        raise typer.BadParameter(f"{value!r}: {error.errors()[0]['msg']}", param_hint=option) from error
