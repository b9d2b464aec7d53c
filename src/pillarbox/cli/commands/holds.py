"""`pillarbox holds`: list, retry, release and skip holds.

`--consumer` selects the holds of a consumer, which block a key while an earlier event cannot be processed.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command, group, reject_options
from pillarbox.cli.exit_codes import ExitCode
from pillarbox.cli.options import By, ConsumerName, DestinationOrSource, Key, Limit, Reason, option
from pillarbox.cli.outboxes import combine, map_outboxes, open_database, select_databases
from pillarbox.cli.output import table
from pillarbox.text.wording import counted

if TYPE_CHECKING:
    from pillarbox.config import Config
    from pillarbox.db.connections.transactions import Transactions
    from pillarbox.ops.holds import HeldPage

app = group("List, retry or release blocked events.")

_KEY_HELP = "The ordering key. For an event without a key, use its event ID."


@app.command("list")
@command(*OUTBOX_OPTIONS, "inbox")
def list_holds(
    context: CommandContext,
    consumer: ConsumerName = None,
    destination: DestinationOrSource = None,
    key: Key = None,
    limit: Limit = 50,
) -> Result:
    """List held keys and destinations, oldest first."""
    from pillarbox.ops.holds import list_holds

    def list_in_database(config: Config) -> Result:
        with open_database(config, consumer) as transactions:
            page = transactions.read(
                partial(list_holds, destination=destination, limit=limit, key=key, consumer=consumer)
            )
        data = {"holds": [hold._asdict() for hold in page.keys], "total": page.total}
        return Result(data, lambda: _render_holds(page, consumer is not None), empty=not page.keys)

    return combine(map_outboxes(select_databases(context, consumer), list_in_database))


@app.command("retry")
@command(*OUTBOX_OPTIONS, "inbox")
def retry_holds(
    context: CommandContext,
    key: Annotated[str | None, typer.Argument(metavar="KEY", help=_KEY_HELP)] = None,
    consumer: ConsumerName = None,
    destination: DestinationOrSource = None,
    all_keys: Annotated[bool, option("--all", "Retry every key.")] = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Retry failed events now, without waiting for their next attempt.

    This preserves the order. Dead letters are not retried, and continue to hold their keys.
    """
    if (key is not None) == all_keys:
        raise typer.BadParameter("specify either a key or --all")
    from pillarbox.ops.holds import retry

    with _open_one_database(context, consumer) as transactions:
        return _action_result(retry(transactions, key, destination, consumer=consumer, by=by, reason=reason), "retried")


@app.command("release")
@command(*OUTBOX_OPTIONS, "inbox")
def release_holds(
    context: CommandContext,
    key: Annotated[str | None, typer.Argument(metavar="KEY", help=_KEY_HELP)] = None,
    consumer: ConsumerName = None,
    destination: DestinationOrSource = None,
    all_keys: Annotated[bool, option("--all", "Release every key of the --destination.")] = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Continue with the waiting events now.

    If a dead letter caused the hold, that event remains a dead letter, and the key's later events overtake it.
    """
    if (key is not None) == all_keys or (all_keys and destination is None):
        raise typer.BadParameter("specify either a key, or --all together with --destination")
    from pillarbox.ops.holds import release_destination, release_key

    with _open_one_database(context, consumer) as transactions:
        if key is None:
            count = release_destination(transactions, destination or "", consumer=consumer, by=by, reason=reason)
        else:
            count = release_key(transactions, key, destination, consumer=consumer, by=by, reason=reason)
    return _action_result(count, "released")


@app.command("skip")
@command(*OUTBOX_OPTIONS, "inbox")
def skip_hold(
    context: CommandContext,
    key: Annotated[str, typer.Argument(metavar="KEY", help=_KEY_HELP)],
    reason: Reason,
    consumer: ConsumerName = None,
    destination: DestinationOrSource = None,
    by: By = "",
) -> Result:
    """Discard the event that blocks a key, and continue with the rest."""
    from pillarbox.ops.holds import skip

    with _open_one_database(context, consumer) as transactions:
        return _action_result(skip(transactions, key, destination, by=by, reason=reason, consumer=consumer), "skipped")


def _open_one_database(context: CommandContext, consumer: str | None) -> AbstractContextManager[Transactions]:
    if consumer is None:
        reject_options({"--inbox": context.values["inbox"]}, "requires --consumer")
        return context.open_outbox()
    databases = select_databases(context, consumer)
    if len(databases) > 1:
        raise typer.BadParameter(f"requires --outbox, one of {', '.join(databases)}", param_hint="--consumer")
    return open_database(databases.popitem()[1], consumer)


def _action_result(count: int, verb: str) -> Result:
    message = f"{counted(count, 'held key was', 'held keys were')} {verb}." if count else "No hold matches."
    return Result({verb: count}, lambda: message, ExitCode.OK if count else ExitCode.FAILED)


def _render_holds(page: HeldPage, is_consumer: bool) -> object:
    if not page.keys:
        if is_consumer:
            return "Nothing is held."
        return "Nothing is held in the outbox. To list the holds of a consumer, add --consumer NAME."
    released = (
        "released: the consumer will process the waiting events"
        if is_consumer
        else "released: the partition's relay will publish the waiting events"
    )
    columns = (
        "partition",
        "key",
        "source" if is_consumer else "destination",
        "mode",
        "behind event",
        "waiting",
        "since",
        "due",
        "reason",
    )
    rows = [
        (
            hold.partition_no,
            "(all)" if hold.key is None else hold.key,
            hold.destination,
            hold.mode,
            hold.head_event_id or None,
            hold.waiting,
            hold.since,
            hold.due_at,
            released if hold.mode == "drain" else hold.reason,
        )
        for hold in page.keys
    ]
    not_shown = page.total - len(page.keys)
    first = 1 if is_consumer else 0  # A consumer's holds have no partition.
    return [
        table(columns[first:], [row[first:] for row in rows]),
        *([f" and {not_shown:,} more"] if not_shown > 0 else []),
    ]
