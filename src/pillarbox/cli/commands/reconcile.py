"""`pillarbox reconcile`: compare what business, outbox, broker, inboxes and effects hold, by event id."""

from __future__ import annotations

import shlex
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from pillarbox.cli.command import ONE_OUTBOX, Given, Result, command
from pillarbox.cli.commands.trace import Consumers, Deadline, code_of, gap_lines, sources_of
from pillarbox.cli.options import Inboxes, option, when
from pillarbox.cli.output import counted, progress

if TYPE_CHECKING:
    from pillarbox.config import Config
    from pillarbox.ops.reconcile import Report

MEANING: Final = {
    "no_event": ("a business row, and no event", "add the event from the application"),
    "no_business_row": ("an event, and no business row", "check that both are written in one transaction"),
    "orphan": ("neither work nor a receipt", "pillarbox requeue --file {file}"),
    "dead": ("given up by a relay", "pillarbox dead replay --file {file}"),
    "lost": ("a receipt, and nothing at the broker", "pillarbox requeue --file {file}"),
    "ghost": ("at the broker or a consumer, and in no outbox", "redo each in the application, or undo it downstream"),
    "duplicate": ("at the broker more than once", "nothing, where consumers have an inbox"),
    "set_aside": ("given up by a consumer", "pillarbox trace {event} prints the command that replays it"),
    "behind": (
        "a consumer has not come so far",
        "start it; if it is idle: pillarbox requeue --unapplied --file {file}",
    ),
    "not_applied": ("a consumer has passed it, without a mark", "pillarbox requeue --unapplied --file {file}"),
    "applied_twice": ("a consumer has acted more than once", "undo one; check that its handler uses the inbox"),
    "in_doubt": ("an effect whose outcome is not known", "pillarbox effects list"),
}
_EXCUSES: Final = {
    "in_flight": "in flight",
    "discarded": "discarded",
    "foreign": "applied by consumers that know no event of this outbox (if they should: --consumer NAME)",
    "expired": "removed by the broker's retention or compaction",
    "maybe_pruned": "older than what the outbox keeps, so not judged",
}


@command(*ONE_OUTBOX, "broker")
def reconcile(
    given: Given,
    since: Annotated[str, option("--since TIME", "Events recorded since: 90m, 2d, or 2026-03-01T14:00 (UTC).")] = "1h",
    inbox: Inboxes = None,
    consumer: Consumers = None,
    business: Annotated[str | None, option("--business SQL", "Gives the event id of each row since :since.")] = None,
    applied: Annotated[
        list[str] | None, option("--applied NAME=SQL", "Gives an event id for each time that this consumer acted.")
    ] = None,
    topic: Annotated[list[str] | None, option("--topic NAME", "Read this topic, too; repeat it for more.")] = None,
    grace: Annotated[int, option("--grace SECONDS", "How long a consumer may take.", min=0, max=10**7)] = 60,
    out: Annotated[Path | None, option("--out FILE", "Write each discrepancy there, as a line of JSON.")] = None,
    resume: Annotated[bool, option("--resume", "Go on where the last run with this --out ended.")] = False,
    deadline: Deadline = 60,
) -> Result:
    """Account for all events of a time: find ghosts, losses, duplicates, and what was not applied or applied twice."""
    queries = dict(one.partition("=")[::2] for one in applied or ())
    if not all(queries.values()) or any(" " in name for name in queries):
        raise typer.BadParameter("it takes a consumer's name, `=`, and a query", param_hint="--applied")
    if resume and out is None:
        raise typer.BadParameter("it needs the --out of the run that was ended", param_hint="--resume")
    from pillarbox.ops import reconcile as ops
    from pillarbox.ops.open_systems import open_places

    scope = ops.Scope(when(since, "--since"), business, queries, tuple(topic or ()), grace)
    opened = open_places(_outboxes(given), inbox or (), sources_of(consumer), deadline=deadline)
    with opened as places, progress("rows read") as told:
        report = ops.reconcile(places, scope, out, resume=resume, told=lambda rows: told(rows, None))
    value = asdict(report) | {"balanced": report.balanced, "complete": report.complete}
    return Result(value, lambda: _shown(report, out), code_of(report.gaps, fine=report.balanced))


def _outboxes(given: Given) -> dict[str, Config]:
    """The one that is chosen, and then the others, whose events are no ghosts."""
    from pillarbox.config.outboxes import each_outbox

    first = given.settings()
    others = {} if given.database else each_outbox(given.load().config)
    return {given.outbox or "outbox": first} | {name: one for name, one in others.items() if one != first}


def _shown(report: Report, out: Path | None) -> list[str]:
    read = ", ".join(f"{place} {rows:,}" for place, rows in report.read.items()) or "none"
    lines = [
        _summary(report),
        f"{report.since:%Y-%m-%d %H:%M:%S} to {report.until:%Y-%m-%d %H:%M:%S} UTC; rows: {read}",
    ]
    lines += [f"{count:,} {_EXCUSES[excuse]}" for excuse, count in report.excused.items()]
    for kind, count in report.found.items():
        (meaning, cure), examples = MEANING[kind], [one for one in report.examples if one.kind is kind]
        lines += ["", f"{count:,} {kind}: {meaning}"]
        lines += [f"  {one.event_id}  {one.where}  {one.evidence}" for one in examples]
        lines.append("  next: " + cure.format(file=shlex.quote(str(out or "FILE")), event=examples[0].event_id))
    if report.found:
        lines += ["", f"All of them are in {out}." if out else "Run it again with --out FILE to get all of them."]
    lines += gap_lines(report.gaps)
    return [*lines, *(["Add --resume to ask only those again."] if out and not report.complete else [])]


def _summary(report: Report) -> str:
    if report.balanced:
        return "Everything that was checked adds up."
    found = counted(sum(report.found.values()), "discrepancy", "discrepancies")
    return f"{found}." if report.complete else f"Incomplete: not every place has answered. {found} among the others."
