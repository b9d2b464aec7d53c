"""`pillarbox reconcile` and `pillarbox requeue`: find lost or duplicated events, and publish lost events again.

A business row is a row in the application's own tables. A report is "balanced" if nothing is wrong, and its "gaps" are
the systems that could not be checked.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command, confirm
from pillarbox.cli.commands.trace import (
    Consumers,
    RequestTimeout,
    delivery_table,
    delivery_to_json,
    exit_code_with_gaps,
    parse_consumers,
    render_gaps,
)
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import By, DryRun, Inboxes, Reason, ReconcileFile, Since, option, parse_time
from pillarbox.cli.outboxes import apply_plans, map_outboxes, run_on_outboxes, without_errors
from pillarbox.cli.output import print_lines, progress
from pillarbox.support.text.wording import adapt_commands, counted

if TYPE_CHECKING:
    from pillarbox.db.connections.transactions import Transactions
    from pillarbox.ops.reconcile import Report
    from pillarbox.ops.requeue import RequeueResult
    from pillarbox.support.config import Config

# The meaning of each kind of discrepancy, and the suggested next step.
_DISCREPANCIES: Final = {
    "no_event": ("a business row has no event", "add the event from the application"),
    "no_business_row": ("an event has no business row", "check that both are written in one transaction"),
    "orphan": ("the event is not queued and has no receipt", "pillarbox requeue --file {file}"),
    "dead": ("a relay dead-lettered the event", "pillarbox failures replay --file {file}"),
    "lost": ("the event has a receipt, but is not in the broker", "pillarbox requeue --file {file}"),
    "ghost": (
        "the broker or a consumer has an event that is in no outbox",
        "repeat the change in the application, or undo it downstream",
    ),
    "duplicate": ("the event is in the broker more than once", "no action is needed if the consumers use an inbox"),
    "consumer_dead_letter": (
        "a consumer dead-lettered the event",
        "pillarbox trace {event} prints the command that replays it",
    ),
    "consumer_waiting": ("the event is retrying, held or pending in a consumer", "pillarbox status shows the error"),
    "behind": (
        "a consumer has not reached the event yet",
        "start the consumer; if it is idle: pillarbox requeue --unapplied --file {file}",
    ),
    "not_applied": (
        "a consumer has passed the event, but has no inbox record of it",
        "pillarbox requeue --unapplied --file {file}",
    ),
    "applied_twice": (
        "a consumer has handled the event more than once",
        "undo the duplicate, and check that the handler uses the inbox",
    ),
    "in_doubt": ("the outcome of an external effect is unknown", "pillarbox effects list"),
}
# The reasons why an event can be missing from a system without counting as a discrepancy.
_BENIGN_REASONS: Final = {
    "in_flight": "in flight",
    "discarded": "discarded",
    "other_outbox": "processed by consumers that have no event of this outbox (to check them, add --consumer NAME)",
    "expired": "removed by the broker's retention or compaction",
    "canceled": "canceled while scheduled",
    "erased": "erased, so not checked",
    "maybe_pruned": "older than the outbox's retention period, so not checked",
}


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
    queries = dict(value.partition("=")[::2] for value in applied or ())
    if not all(queries.values()) or any(" " in name for name in queries):
        raise typer.BadParameter("expected a consumer's name, `=`, and a query", param_hint="--applied")
    if resume and out is None:
        raise typer.BadParameter("requires the --out file of the interrupted run", param_hint="--resume")
    from pillarbox.ops import reconcile as ops
    from pillarbox.ops.wiring.systems import open_systems
    from pillarbox.support.config.models import config_by_outbox

    scope = ops.Scope(parse_time(since, "--since"), business, queries, tuple(topic or ()), grace)
    selected = context.settings_by_outbox()
    # The other outboxes are needed so that their events are not reported as ghosts (published, but in no outbox).
    configured = config_by_outbox(context.load().config) if context.outbox else {}
    outboxes = selected | {name: config for name, config in configured.items() if config not in selected.values()}
    # Outboxes on one broker may share topics and consumers. They are checked together, so that each is read only once.
    groups: dict[object, list[str]] = {}
    for name, config in selected.items():
        broker = config.broker if isinstance(config.broker, str) else id(config.broker)  # It may not be hashable.
        groups.setdefault((name,) if broker == "database" else broker, []).append(name)

    def reconcile_group(names: list[str]) -> Result:
        file = Path(f"{out}.{names[0]}") if out and len(groups) > 1 else out
        with progress("rows read") as update_progress:
            group_scope = replace(scope, outboxes=tuple(names))
            report = ops.reconcile(
                systems, group_scope, file, resume=resume, on_progress=lambda rows: update_progress(rows, None)
            )
        data = asdict(report) | {"balanced": report.balanced, "complete": report.complete}
        code = exit_code_with_gaps(report.gaps, ok=report.balanced, unverified=report.found_nothing)
        return Result(data, lambda: _render_report(report, file), code)

    with open_systems(outboxes, inbox or (), parse_consumers(consumer), timeout=timeout) as systems:
        return apply_plans({", ".join(names): names for names in groups.values()}, reconcile_group)


def _render_report(report: Report, out: Path | None) -> list[str]:
    rows_read = ", ".join(f"{system} {rows:,}" for system, rows in report.read.items()) or "none"
    lines = [
        _summarize(report),
        f"{report.since:%Y-%m-%d %H:%M:%S} to {report.until:%Y-%m-%d %H:%M:%S} UTC; rows: {rows_read}",
    ]
    lines += [f"{count:,} {_BENIGN_REASONS[reason]}" for reason, count in report.benign.items()]
    for kind, count in report.found.items():
        meaning, next_step = _DISCREPANCIES[kind]
        examples = [example for example in report.examples if example.kind is kind]
        lines += ["", f"{count:,} {kind}: {meaning}"]
        lines += [f"  {example.event_id}  {example.where}  {example.evidence}" for example in examples]
        lines.append(
            "  next: "
            + adapt_commands(next_step.format(file=shlex.quote(str(out or "FILE")), event=examples[0].event_id))
        )
    if report.found:
        lines += ["", f"The full list is in {out}." if out else "Run again with --out FILE to get the full list."]
    lines += render_gaps([*report.unchecked, *report.gaps])
    if out and not report.complete:
        lines.append("Add --resume to retry only the systems that were unavailable.")
    return lines


def _summarize(report: Report) -> str:
    if report.balanced:
        return f"No discrepancy was found. Consumers checked: {', '.join(report.consumers)}."
    if report.found_nothing:
        limit = "some events were not checked" if report.consumers else "no consumer was checked"
        return f"Not verified: no discrepancy was found, but {limit}."
    discrepancies = counted(sum(report.found.values()), "discrepancy", "discrepancies")
    if report.complete:
        return f"{discrepancies}."
    return f"Incomplete: some systems were unavailable. {discrepancies} in the others."


@command(*OUTBOX_OPTIONS)
def requeue(
    context: CommandContext,
    event_ids: Annotated[
        list[str] | None, typer.Argument(metavar="EVENT_ID", help="The events to requeue (default: all orphans).")
    ] = None,
    since: Since = None,
    file: ReconcileFile = None,
    unapplied: Annotated[
        bool, option("--unapplied", "With --file: also requeue events that a consumer has not processed.")
    ] = False,
    dry_run: DryRun = False,
    yes: Annotated[bool, option("--yes", "Do not ask before requeuing events that are over 21 days old.")] = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Publish lost events again, keeping their event IDs.

    By default, the command requeues orphans: events that are not queued and have no receipt. With --file, it also
    requeues the events that `reconcile` did not find in the broker. Each event is recorded in the audit log.
    """
    if bool(event_ids) + (since is not None) + (file is not None) > 1:
        raise typer.BadParameter("use only one of event IDs, --since and --file")
    if unapplied and file is None:
        raise typer.BadParameter("requires --file", param_hint="--unapplied")
    from pillarbox.ops import requeue as ops
    from pillarbox.ops.find import parse_event_id, resolve_time
    from pillarbox.ops.reconcile.discrepancies import DiscrepancyKind, read_validated_file
    from pillarbox.ops.sql.retention import describe_old_events
    from pillarbox.wiring.databases import open_tables

    kinds = {
        DiscrepancyKind.ORPHAN,
        DiscrepancyKind.LOST,
        *([DiscrepancyKind.NOT_APPLIED, DiscrepancyKind.BEHIND] if unapplied else []),
    }

    def find(transactions: Transactions, update_progress: Callable[[int, int], None]) -> ops.Batches:
        if file is not None:
            return ops.find_listed(transactions, (entry for entry in read_validated_file(file) if entry.kind in kinds))
        if event_ids:
            return ops.find_orphans_by_id(transactions, map(parse_event_id, event_ids))
        start = None if since is None else resolve_time(transactions, parse_time(since, "--since"))
        return ops.find_orphans(transactions, start, update_progress)

    def count_old_events(config: Config) -> tuple[Config, int]:
        with open_tables(config) as transactions, progress("checking") as update_progress:
            return config, ops.count_old(transactions, find(transactions, update_progress))

    def requeue_in_outbox(config: Config) -> Result:
        with open_tables(config) as transactions, progress("searching") as update_progress:
            batches = find(transactions, update_progress)
            result = ops.requeue(transactions, batches, by=by, reason=reason, dry_run=dry_run)
        examples = [*map(delivery_to_json, result.examples)]
        data = {"matched": result.matched, "requeued": result.requeued, "dry_run": dry_run, "examples": examples}
        code = ExitCode.OK if result.matched else ExitCode.FAILED
        return Result(data, lambda: _render_requeued(result, dry_run), code, empty=not result.matched)

    if yes:
        return run_on_outboxes(context, requeue_in_outbox)
    checked = map_outboxes(context.settings_by_outbox(), count_old_events)
    if old := sum(count for _, count in without_errors(checked).values()):
        print_lines(describe_old_events(old), stderr=True)
        if not dry_run:
            confirm(context, "Requeue anyway?", "pass --yes to requeue old events")
    return apply_plans(checked, lambda outcome: requeue_in_outbox(outcome[0]))


def _render_requeued(result: RequeueResult, dry_run: bool) -> object:
    if not result.matched:
        return "Nothing to requeue."
    # An event has one delivery for each destination, and each delivery is requeued separately.
    matched = counted(result.matched, "delivery", "deliveries")
    return [
        delivery_table(result.examples, "In the outbox, without the states in consumers:"),
        f"{matched} would be requeued; nothing was changed."
        if dry_run
        else f"{result.requeued:,} of {matched} requeued.",
        "These events may have been delivered before, and may arrive after later events with the same key.",
    ]
