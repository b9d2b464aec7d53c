"""Format the report of `pillarbox reconcile` as text, with the next step for each kind of discrepancy."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from pillarbox.cli.commands.trace import render_gaps
from pillarbox.cli.output import wrap
from pillarbox.support.text.commands import adapt_commands, quote_arguments, shell_quote
from pillarbox.support.text.wording import counted

if TYPE_CHECKING:
    from pillarbox.ops.search.reconcile import Report

# The meaning of each kind of discrepancy, and the suggested next step.
_DISCREPANCIES: Final = {
    "no_event": ("a business row has no event", "add the event from the application"),
    "no_business_row": ("an event has no business row", "check that both are written in one transaction"),
    "orphan": ("the event is not queued and has no receipt", "run `pillarbox requeue --file {file}`"),
    "dead": ("a relay dead-lettered the event", "run `pillarbox failures replay --file {file}`"),
    "lost": ("the event has a receipt, but is not in the broker", "run `pillarbox requeue --file {file}`"),
    "ghost": (
        "the broker or a consumer has an event that is in no configured outbox",
        "check the other services first. If ghosts remain, see `pillarbox runbook database-rewound`",
    ),
    "duplicate": ("the event is in the broker more than once", "no action is needed if the consumers use an inbox"),
    "consumer_dead_letter": (
        "a consumer dead-lettered the event",
        "`pillarbox trace {event}` prints the command that replays it",
    ),
    "consumer_waiting": ("the event is retrying, held or pending in a consumer", "`pillarbox status` shows the error"),
    "behind": (
        "a consumer has not reached the event yet",
        "start the consumer or worker; if it is idle, run `pillarbox requeue --include-unapplied --file {file}`",
    ),
    "not_applied": (
        "a consumer has passed the event, but has no inbox record of it",
        "run `pillarbox requeue --include-unapplied --file {file}`",
    ),
    "applied_twice": (
        "a consumer has handled the event more than once",
        "undo the duplicate, and check that the handler uses the inbox",
    ),
    "in_doubt": ("the outcome of an external effect is unknown", "run `pillarbox effects list`"),
}
_CHECK_OTHER_SERVICES: Final = (
    "The ghosts below may be valid events of another service. To check, list the database of every service that"
    " publishes events under [outboxes] in a configuration file, and run this command again with --config FILE."
    " Do not undo or repeat anything until then."
)
_CHECK_OTHER_INBOXES: Final = (
    "No inbox that was read knows {names}, so all events count as behind. That is correct for a consumer that has"
    " never run, or whose records were deleted. If it uses another database, do not requeue: run this command again"
    " with --inbox URL."
)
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


def render_report(report: Report, out: Path | None) -> list[str]:
    lines = wrap(_summarize(report))
    if "ghost" in report.found:
        lines += wrap(_CHECK_OTHER_SERVICES)
    if "behind" in report.found and report.unknown_consumers:
        lines += wrap(_CHECK_OTHER_INBOXES.format(names=", ".join(report.unknown_consumers)))

    rows_read = ", ".join(f"{system} {rows:,}" for system, rows in report.read.items()) or "none"
    lines += wrap(f"{report.since:%Y-%m-%d %H:%M:%S} to {report.until:%Y-%m-%d %H:%M:%S} UTC; rows: {rows_read}")
    for reason, count in report.benign.items():
        lines += wrap(_BENIGN_REASONS[reason], f"{count:,} ")

    for kind, count in report.found.items():
        meaning, next_step = _DISCREPANCIES[kind]
        if kind == "behind" and report.unknown_consumers:
            next_step = f"check that the consumer's database was read (--inbox URL). Then {next_step}"

        examples = [example for example in report.examples if example.kind is kind]
        lines += ["", *wrap(f"{kind}: {meaning}", f"{count:,} ")]
        for example in examples:
            lines += wrap(f"{example.where}  {example.evidence}", f"  {example.event_id}  ")

        next_step = next_step.format(file=shell_quote(out or "FILE"), event=quote_arguments(examples[0].event_id))
        lines += wrap(adapt_commands(next_step), "  next: ")

    if report.found and out:
        lines += ["", f"The full list is in {out}."]
    elif report.found:
        lines += ["", "Run again with --out FILE to get the full list."]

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
