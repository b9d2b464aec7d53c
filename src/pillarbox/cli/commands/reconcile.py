"""`pillarbox reconcile`: find lost or duplicated events.

A business row is a row in the application's own tables. A report is "balanced" if nothing is wrong, and its "gaps" are
the systems that could not be checked.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command
from pillarbox.cli.commands.reconcile_report import render_report
from pillarbox.cli.commands.trace import (
    Consumers,
    RequestTimeout,
    exit_code_with_gaps,
    parse_consumers,
)
from pillarbox.cli.options import Inboxes, option, parse_time
from pillarbox.cli.outboxes import apply_plans
from pillarbox.cli.output import progress
from pillarbox.errors import ConfigError

if TYPE_CHECKING:
    from pillarbox.ops.sql.systems import Systems
    from pillarbox.support.config import Config


@command(*OUTBOX_OPTIONS, "broker")
def reconcile(
    context: CommandContext,
    since: Annotated[
        str, option("--since TIME", "Check events added since this time: 90m, 2d, or 2026-03-01T14:00 (UTC).")
    ] = "1h",
    inbox: Inboxes = None,
    consumer: Consumers = None,
    business: Annotated[
        str | None, option("--business SQL", "A query for the event IDs of the business rows added after :since.")
    ] = None,
    applied: Annotated[
        list[str] | None,
        option("--applied NAME=SQL", "A query that returns an event's ID once for each time consumer NAME handled it."),
    ] = None,
    topic: Annotated[list[str] | None, option("--topic NAME", "Also read this topic. Repeatable.")] = None,
    grace: Annotated[
        int, option("--grace SECONDS", "How long a consumer may take to process an event.", min=0, max=10**7)
    ] = 60,
    out: Annotated[Path | None, option("--out FILE", "Write the discrepancies to this file, as JSON lines.")] = None,
    resume: Annotated[bool, option("--resume", "Continue the last run that used the same --out file.")] = False,
    timeout: RequestTimeout = 60,
) -> Result:
    """Check a time range for lost or duplicated events.

    The command compares the event IDs in your business tables, the outbox, the broker and the consumers' inboxes. It
    also finds ghost messages (published, but in no outbox), and events that a consumer skipped or processed twice. It
    changes nothing. If it finds no discrepancy but could not check a consumer or an event type, the exit code is 7.
    """
    queries = _parse_applied(applied or [])
    if resume and out is None:
        raise typer.BadParameter("requires the --out file of the interrupted run", param_hint="--resume")

    from pillarbox.ops.search import reconcile as ops
    from pillarbox.ops.search.wiring import open_systems

    scope = ops.Scope(
        since=parse_time(since, "--since"), business=business, applied=queries, topics=tuple(topic or ()), grace=grace
    )
    selected = context.settings_by_outbox()
    # The other outboxes are needed so that their events are not reported as ghosts (published, but in no outbox).
    outboxes = context.configured_outboxes()

    def reconcile_group(names: list[str]) -> Result:
        file = out
        if out and len(groups) > 1:
            file = Path(f"{out}.{names[0]}")

        with progress("rows read") as update_progress:
            group_scope = replace(scope, outboxes=tuple(names))
            report = ops.reconcile(
                systems, group_scope, file, resume=resume, on_progress=lambda rows: update_progress(rows, None)
            )

        data = asdict(report) | {"balanced": report.balanced, "complete": report.complete}
        code = exit_code_with_gaps(report.gaps, ok=report.balanced, unverified=report.found_nothing)
        return Result(data, lambda: render_report(report, file), code)

    with open_systems(outboxes, inbox or (), parse_consumers(consumer), timeout=timeout) as systems:
        groups = _group_by_broker(_without_inbox_only(selected, systems))
        return apply_plans({", ".join(names): names for names in groups}, reconcile_group)


def _parse_applied(values: list[str]) -> dict[str, str]:
    """Return the query of each consumer in the ``--applied NAME=SQL`` options."""
    queries = {}
    for value in values:
        name, _, query = value.partition("=")
        if not query or " " in name:
            raise typer.BadParameter("expected a consumer's name, `=`, and a query", param_hint="--applied")
        queries[name] = query
    return queries


def _without_inbox_only(selected: Mapping[str, Config], systems: Systems) -> dict[str, Config]:
    """Leave out the databases that have only an inbox. They are still read for the events of the others."""
    from pillarbox.db.inspection import is_inbox_only

    outboxes = dict(selected)
    for outbox in systems.outboxes:
        if outbox.name in selected and outbox.transactions.read(is_inbox_only):
            del outboxes[outbox.name]

    if not outboxes:
        raise ConfigError(
            "There is no outbox to compare with: the database has only an inbox.",
            fix="Run the command on the producer's outbox. List this database under [outboxes], or pass --inbox URL.",
        )
    return outboxes


def _group_by_broker(outboxes: Mapping[str, Config]) -> list[list[str]]:
    """Group the names of the outboxes by their broker.

    Outboxes on one broker may share topics and consumers. They are checked together, so that each is read once.
    """
    from pillarbox.wiring.brokers import resolve_broker

    groups: dict[object, list[str]] = {}
    for name, config in outboxes.items():
        groups.setdefault(resolve_broker(config).key, []).append(name)
    return list(groups.values())
