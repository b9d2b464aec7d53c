"""`pillarbox move-handlers`: carry the records of handlers over to another consumer or name."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import By, Inboxes, Reason, option
from pillarbox.cli.output import wrap
from pillarbox.support.text.commands import adapt_commands, quote_arguments
from pillarbox.support.text.wording import counted

_HANDLERS_HELP = "The handlers as MODULE.FUNCTION, or as OLD=NEW if that name changes. Defaults to all."


@command(*OUTBOX_OPTIONS)
def move_handlers(
    context: CommandContext,
    old: Annotated[str, typer.Argument(metavar="OLD", help="The consumer that had the handlers.")],
    new: Annotated[str, typer.Argument(metavar="NEW", help="The consumer that has them now. It can be OLD.")],
    reason: Reason,
    handlers: Annotated[list[str] | None, typer.Argument(metavar="[HANDLER]...", help=_HANDLERS_HELP)] = None,
    event_types: Annotated[
        list[str] | None, option("--type NAME", "Move the handlers only for this event type. Repeatable.")
    ] = None,
    sources: Annotated[
        list[str] | None, option("--source NAME", "Move the handlers only for this topic or queue. Repeatable.")
    ] = None,
    without_records: Annotated[
        bool, option("--without-records", "Let NEW start the handlers as new ones, even if they repeat events.")
    ] = False,
    caught_up: Annotated[
        bool, option("--caught-up", "Confirm that OLD and an existing consumer NEW have both finished all events.")
    ] = False,
    inbox: Inboxes = None,
    by: By = "",
) -> Result:
    """Carry records over to a moved or renamed handler.

    NEW gets the inbox records of OLD, the handlers' unfinished events, a pause, and the position in a database broker.
    Stop both consumers first. `pillarbox runbook rename-consumer` has the steps for the other brokers.

    The exit code is 7 if OLD has already run without the handlers, so that NEW must make up for those events.
    """
    from pillarbox.core.inbox.sql.handler_moves import Selection
    from pillarbox.core.inbox.sql.operator_actions import Operator
    from pillarbox.ops.repair import move_handlers as repair

    new_names = {}
    for handler in handlers or ():
        old_name, _, new_name = handler.partition("=")
        new_names[old_name] = new_name or old_name

    moved = repair.move_handlers(
        context.settings_by_outbox(),
        inbox or (),
        old,
        new,
        Selection(new_names, event_types or (), sources or ()),
        by=Operator(by, reason),
        with_records=not without_records,
        caught_up=caught_up,
    )

    if without_records:
        message = f"{new} can start, and treats the handlers as new ones."
    elif old == new:
        message = f"{new} can start with the new names."
    else:
        message = (
            f"{new} has received {counted(moved.inbox_records, 'inbox record')} and"
            f" {counted(moved.parked_events, 'unfinished event')}. Unless its broker is the database, follow"
            " `pillarbox runbook rename-consumer` before you start it."
        )

    if moved.paused:
        message += f" It is paused until you run `pillarbox resume {quote_arguments(new)}`."

    if moved.missing_since:
        message += (
            f" {old} has run without the handlers since {moved.missing_since:%F %T} UTC, so later records were left"
            " out. If the broker has deleted those events, follow `pillarbox runbook new-consumer`."
        )

    exit_code = ExitCode.WARNED if moved.missing_since else ExitCode.OK
    return Result({"old": old, "new": new, **asdict(moved)}, lambda: list(wrap(adapt_commands(message))), exit_code)
