"""`pillarbox reprocess`: run a consumer's handlers again for the events of a period."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Annotated, Final

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command, confirm
from pillarbox.cli.commands.pause import ConsumerName
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import By, DryRun, Inboxes, Reason, Yes, option, parse_time, positive_seconds
from pillarbox.cli.output import print_lines, wrap
from pillarbox.support.text.commands import adapt_commands, quote_arguments
from pillarbox.support.text.wording import counted

if TYPE_CHECKING:
    from pillarbox.ops.repair.reprocess import Reprocessing

_STATEMENT_TIMEOUT: Final = 30
_MAX_NAMES: Final = 20


@command(*OUTBOX_OPTIONS, "broker")
def reprocess(
    context: CommandContext,
    name: ConsumerName,
    since: Annotated[
        str, option("--since TIME", "The events handled since this time: 90m, 2d, or 2026-03-01T14:00 (UTC).")
    ],
    inbox: Inboxes = None,
    timeout: Annotated[
        float, option("--timeout SECONDS", "How long to wait for running handlers.", callback=positive_seconds)
    ] = 60,
    dry_run: DryRun = False,
    yes: Yes = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Run a consumer's handlers again for a period.

    Each key's events run in their original order, followed by its newer events. The application, the relays and the
    consumer can keep running, and no other consumer gets the events again. Discarded and erased events do not run.

    The events are read from the broker, or else from the outbox. If neither has them all, or if inbox records of the
    period were pruned, nothing is changed. The consumer is paused while they are queued. If you had paused it, it stays
    paused. You can repeat an interrupted command. `pillarbox runbook reprocess` says what the handlers repeat.
    """
    from pillarbox.ops.repair.reprocess import Reprocessing
    from pillarbox.ops.search.wiring import open_systems
    from pillarbox.wiring.brokers import resolve_broker

    start = parse_time(since, "--since")
    outboxes = context.settings_by_outbox()
    brokers = {broker.key: broker for broker in map(resolve_broker, outboxes.values())}

    with (
        open_systems(outboxes, inbox or (), timeout=_STATEMENT_TIMEOUT) as systems,
        closing(Reprocessing(systems, list(brokers.values()), name, start)) as period,
    ):
        period.prepare()
        if period.preview.events and not context.json:
            print_lines(list(_render_preview(period)), stderr=True)

        if period.preview.events and not dry_run:
            if not yes:
                confirm(context, "Run these events again?", "pass --yes to run these events again")
            period.apply(by=by, reason=reason, timeout=timeout)
        elif not dry_run:  # An earlier command may have been killed after its commit.
            period.end_own_pause(by=by, reason=reason)

        return _report(period, dry_run)


def _report(period: Reprocessing, dry_run: bool) -> Result:
    preview = period.preview
    count = preview.events.total()
    is_paused = period.is_paused()
    data = {
        "name": period.name,
        "since": period.since,
        "events": count,
        "event_types": dict(preview.events),
        "left_out": preview.left_out + preview.of_erased_aggregates,
        "reaches_max_parked": preview.reaches_limit,
        "read_from": preview.read_from,
        "added_events": dict(preview.added_events),
        "stored_effects": dict(preview.stored_effects),
        "paused": is_paused,
        "dry_run": dry_run,
    }

    if not count:
        message = f"{period.name} has no handled event since {period.since:%F %T} UTC; nothing was changed."
    elif dry_run:
        message = f"{counted(count, 'event')} would run again; nothing was changed."
    else:
        message = f"Queued {counted(count, 'event')} for {period.name}. `pillarbox status` shows the progress."

    if is_paused:
        message += f" The consumer is paused until you run `pillarbox resume {quote_arguments(period.name)}`."
    return Result(data, lambda: adapt_commands(message), ExitCode.OK if count else ExitCode.FAILED)


def _render_preview(period: Reprocessing) -> Iterator[str]:
    preview = period.preview
    events = counted(preview.events.total(), "event")
    lines = {"events": f"{_list_counts(preview.events)}, read from the {preview.read_from}"}
    if preview.left_out:
        lines["left out"] = f"{counted(preview.left_out, 'event')} that an operator has discarded or erased"
    if preview.of_erased_aggregates:
        lines["erased"] = (
            f"Also left out: {counted(preview.of_erased_aggregates, 'event')} of erased aggregates, which no given"
            " outbox has. If another service has aggregates with the same IDs, list its database under [outboxes]."
        )
    if preview.reaches_limit:
        lines["max_parked"] = (
            "The consumer will reach max_parked or max_parked_bytes. It then fetches no new event, and its status is"
            " critical, until enough of these events have run. Discard nothing: wait, or raise the limit first."
        )

    lines["follow-ups"] = "The handlers add their events and tasks again, with new IDs, so other consumers repeat work."
    if preview.added_events:
        lines["follow-ups"] += (
            f" They are among those added in this database since then: {_list_counts(preview.added_events)}."
        )
    lines["follow-ups"] += " See `pillarbox runbook follow-up-events`."

    lines["calls"] = "Every external call is repeated, including webhooks, unless `Effects` has stored its result"
    if preview.stored_effects:
        lines["calls"] += f" ({_list_counts(preview.stored_effects)})"

    if not period.is_paused_by_operator():
        lines["start"] = "The events run at once, so the fixed handlers must be deployed already."

    yield from wrap(f"{period.name} has handled {events} since {period.since:%F %T} UTC.", stderr=True)
    for label, text in lines.items():
        yield from wrap(adapt_commands(text), f"  {label:<12}", stderr=True)


def _list_counts(counts: Counter[str]) -> str:
    parts = [f"{count:,} {name}" for name, count in counts.most_common(_MAX_NAMES)]
    if len(counts) > _MAX_NAMES:
        parts.append(f"and {counted(len(counts) - _MAX_NAMES, 'other name')}")
    return ", ".join(parts)
