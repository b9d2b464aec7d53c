"""`pillarbox dead-letters list|replay`: what a consumer gave up, in its dead-letter topic or queue."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated

import typer

from pillarbox.cli.command import Given, Result, command, confirm, group
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import LOG, By, DryRun, ErrorText, EventType, Limit, Reason, Yes, option
from pillarbox.cli.output import counted, table

app = group("What a consumer gave up, in its dead-letter topic or queue (what a relay gave up: `dead`).")

Consumer = Annotated[str, option("--consumer NAME", "The consumer's name.")]
Source = Annotated[str, option("--source NAME", "The topic or queue that it reads.")]


@app.command("list")
@command("broker")
def list_letters(
    given: Given,
    consumer: Consumer,
    source: Source,
    type_: EventType = None,
    error: ErrorText = None,
    limit: Limit = 50,
) -> Result:
    """List what the consumer gave up and nobody has replayed, the oldest first. Changes nothing."""
    from pillarbox.brokers.dead_letters import DeadLetterFilter, select_dead_letters
    from pillarbox.brokers.registry import open_dead_letters
    from pillarbox.events.ids import escape_invalid_bytes
    from pillarbox.relay_factory import broker_to_read, broker_url

    choice = DeadLetterFilter(event_type=type_, reason=error, limit=limit)
    with open_dead_letters(broker_to_read(broker_url(given.settings())), consumer, source) as queue:
        letters = [
            {
                "event_id": one.event_id or None,
                "place": one.location,
                "event_type": one.event_type or None,
                "key": one.key,
                "bytes": one.size,
                "attempts": one.attempts,
                "dead_lettered_at": one.dead_lettered_at,
                "reason": one.reason,
                "position": one.position,
                "headers": {name: escape_invalid_bytes(value) for name, value in one.headers.items()},
            }
            for one in select_dead_letters(queue, choice)
        ]
    heads = ("event id", "place", "type", "key", "bytes", "attempts", "given up at", "reason")
    rows = [list(one.values())[: len(heads)] for one in letters]
    return Result({"dead_letters": letters}, lambda: table(heads, rows) if rows else "No dead letters.")


@app.command("replay")
@command("broker", *LOG)
def replay_letters(
    given: Given,
    consumer: Consumer,
    source: Source,
    event_ids: Annotated[
        list[str] | None,
        typer.Argument(metavar="EVENT_ID", help="These events, or places for what has no id; or by the options."),
    ] = None,
    type_: EventType = None,
    error: ErrorText = None,
    everything: Annotated[bool, option("--all", "Every dead letter of this source.")] = False,
    limit: Annotated[int | None, option("--limit N", "At most so many, the oldest first.", min=1)] = None,
    dry_run: DryRun = False,
    yes: Yes = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Send what a consumer gave up to it again, and to no other, under the same event id. Each is noted in the log."""
    if bool(event_ids) + ((type_, error) != (None, None)) + everything != 1:
        raise typer.BadParameter("name event ids, or choose by --type, --error, or take --all")
    settings = given.settings()
    from pillarbox.brokers.dead_letters import DeadLetterFilter, ReplayRequest, replay
    from pillarbox.brokers.registry import open_dead_letters
    from pillarbox.relay_factory import broker_to_read, broker_url

    choice = DeadLetterFilter(frozenset(event_ids or ()), type_, error, limit)
    with open_dead_letters(broker_to_read(broker_url(settings)), consumer, source) as queue:
        if not (dry_run or yes or event_ids):
            question = f"Replay the dead letters of {consumer} on {source}?"
            confirm(question, "pass --yes to replay them, or --dry-run to count", quiet=given.json)
        report = replay(queue, choice, ReplayRequest(by, reason, datetime.now(UTC)), dry_run=dry_run)
    if dry_run:
        said = f"{counted(report.matched, 'dead letter matches', 'dead letters match')}; nothing was changed."
    elif report.matched:
        said = f"{counted(report.replayed, 'dead letter goes', 'dead letters go')} to the consumer again."
    else:
        said = "No dead letter matches."
    code = ExitCode.OK if report.matched and not report.missing else ExitCode.FAILED
    note = f"no dead letters: {', '.join(report.missing)}" if report.missing else ""
    return Result({**report._asdict(), "dry_run": dry_run}, lambda: said, code, note)
