"""`pillarbox prune`: remove or archive what was sent long enough ago, gently."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.options import LOG, RETENTION, DryRun, option
from pillarbox.cli.output import age, counted
from pillarbox.logs import get_logger

if TYPE_CHECKING:
    from rich.console import Group

    from pillarbox.config import Config
    from pillarbox.ops.prune_preview import Preview
    from pillarbox.retention.inbox_pruner import InboxPruner
    from pillarbox.retention.pruner import Pruner, Step

log = get_logger("pillarbox.prune")


@command(*ONE_OUTBOX, *RETENTION, *LOG)
def prune(
    given: Given,
    partitions: Annotated[
        bool, option("--partitions", "Drop whole partitions (RANGE (id)) instead of deleting rows.")
    ] = False,
    once: Annotated[
        bool, option("--once/--until-done", "One batch only; or all that is old enough (default).")
    ] = False,
    drop_slot_over: Annotated[
        int | None, option("--drop-slot-over MIB", "Instead: drop the outbox's slot if it keeps more WAL.", min=0)
    ] = None,
    dry_run: DryRun = False,
) -> Result:
    """Remove events that were sent long enough ago. In small batches; nothing that is unsent is ever touched.

    Only one pruner works on a database at a time: another one ends with exit code 4.
    """
    config = given.settings()
    if drop_slot_over is not None:
        return _drop_slot(config, drop_slot_over << 20, dry_run=dry_run)
    if partitions and (config.retention.archive or config.retention.keep_dead is not None or once):
        raise typer.BadParameter(
            "drops partitions of sent events only; archive or move them yourself before", param_hint="--partitions"
        )
    if partitions:
        return _drop_partitions(config, dry_run=dry_run)
    return _preview(config) if dry_run else _prune(config, once=once)


def _prune(config: Config, *, once: bool) -> Result:
    from pillarbox.cli.loading import load_archive
    from pillarbox.relay_factory import open_pruning_engine, prune_rules
    from pillarbox.retention.pruner import Pruner

    rules = prune_rules(config, load_archive(config.retention.archive))
    began = time.monotonic()
    with open_pruning_engine(config) as engine:
        pruner = Pruner(engine, rules)
        try:
            finished = run_pruner(pruner, once=once)
        finally:
            pruner.close()
    removed, seconds = pruner.removed, round(time.monotonic() - began, 3)
    more = "" if finished else " There may be more."
    return Result(
        {"removed": removed, "finished": finished, "seconds": seconds},
        lambda: f"{counted(removed, 'event')} removed in {seconds} s.{more}",
    )


def run_pruner(pruner: Pruner | InboxPruner, *, once: bool = False) -> bool:
    """Step until all is done, or a signal comes; returns whether all is done. PruneLockedError (PB-070)."""
    from pillarbox.cli.signals import run_until_signalled
    from pillarbox.errors import PruneLockedError

    stopping = threading.Event()
    last: list[Step] = []

    def work() -> None:
        told, removed = time.monotonic(), 0
        while not stopping.is_set():
            step = pruner.step()
            last[:] = [step]
            removed += step.removed
            if step.elsewhere:
                raise PruneLockedError("Another pruner is at work on this database.")
            if once or step.finished:
                return
            if time.monotonic() - told > 10:
                told = time.monotonic()
                log.info("%d removed so far", removed)
            stopping.wait(step.pause)

    run_until_signalled(work, stopping.set, 25.0)
    return bool(last and last[0].finished)


def _preview(config: Config) -> Result:
    from pillarbox.db.transactions import Transactions
    from pillarbox.ops.prune_preview import preview
    from pillarbox.relay_factory import open_pruning_engine, prune_rules

    rules = prune_rules(config)
    with open_pruning_engine(config) as engine:
        found = preview(Transactions(engine), rules.keep, batch=rules.batch)
    states = {state: one._asdict() for state, one in found.states.items()}
    value = {"dry_run": True, "states": states, "events": found.events, "batches": found.batches}
    return Result(value, lambda: _table(found))


def _table(found: Preview) -> Group:
    from rich.console import Group
    from rich.table import Table

    table = Table("state", box=None)
    for name in ("deliveries", "oldest", "events that would go"):
        table.add_column(name, justify="right")
    for state, one in found.states.items():
        table.add_row(state, f"{one.deliveries:,}", age(one.oldest_age), f"{one.would_go:,}")
    events, batches = counted(found.events, "event"), counted(found.batches, "batch", "batches")
    return Group(table, f" {events} would go, in {batches}; nothing was changed.")


def _drop_partitions(config: Config, *, dry_run: bool) -> Result:
    from pillarbox.relay_factory import open_pruning_engine, prune_rules
    from pillarbox.retention.partitions import drop_partitions

    with open_pruning_engine(config) as engine:
        dropped = drop_partitions(engine, prune_rules(config).keep, dry_run=dry_run)
        names = [f"{one.table}: {one.name}" for one in dropped]
    verb = "would drop" if dry_run else "dropped"
    lines = [f"{verb} {name}" for name in names] or ["No partition is old enough and all sent."]
    return Result({"dry_run": dry_run, "partitions": names}, lambda: lines)


def _drop_slot(config: Config, limit: int, *, dry_run: bool) -> Result:
    from pillarbox.cdc.sources import drop_slot_over
    from pillarbox.relay_factory import open_checked_engine

    with open_checked_engine(config) as engine:
        said = drop_slot_over(engine, limit, dry_run=dry_run) or "No slot of this outbox is over the limit."
    return Result({"dry_run": dry_run, "done": [said]}, lambda: said)
