"""`pillarbox effects`: inspect and resolve external effects whose outcome is unknown.

An external effect is a call from a consumer to another system, such as a payment provider. It is "in doubt" while
its outcome is unknown. To resolve it, an operator checks the other system and records what happened.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import CommandContext, Result, command, group
from pillarbox.cli.options import By, Limit, Reason, option
from pillarbox.cli.outboxes import combine, map_outboxes
from pillarbox.cli.output import table
from pillarbox.errors import EffectNotFoundError
from pillarbox.support.process.concurrency import require_all
from pillarbox.support.text.commands import adapt_commands, quote_arguments, shell_quote

if TYPE_CHECKING:
    from pillarbox.ops.repair.effects import EffectDetails
    from pillarbox.support.config import Config

app = group("List or resolve external calls with an unknown outcome.")

EffectId = Annotated[str, typer.Argument(metavar="EFFECT_ID", help="The effect's ID, as shown by `list`.")]


@app.command("list")
@command("database", "outbox")
def list_effects(
    context: CommandContext,
    consumer: Annotated[str | None, option("--consumer NAME", "Only effects of this consumer.")] = None,
    older_than: Annotated[
        float, option("--older-than SECONDS", "Only effects that started at least this long ago.", min=0)
    ] = 0.0,
    limit: Limit = 50,
) -> Result:
    """List effects with an unknown outcome, oldest first.

    Responses and error messages are omitted, because they may contain personal data.
    """
    from pillarbox.ops.repair.effects import in_doubt
    from pillarbox.wiring.databases import open_tables

    inboxes = _select_inboxes(context)

    def list_in(config: Config) -> Result:
        if len(inboxes) > 1 and _has_only_outbox(config):
            return Result({"effects": []}, lambda: "This database has only an outbox.", empty=True)

        with open_tables(config, "inbox") as inbox:
            effects = inbox.read(
                lambda connection: in_doubt(connection, consumer=consumer, older_than=older_than, limit=limit)
            )

        columns = ("effect", "consumer", "event", "step", "state", "attempts", "started at", "error")
        rows = [
            (row.id, row.consumer, row.event_id, row.step, row.state, row.attempts, row.started_at, row.error_type)
            for row in effects
        ]
        data = {"effects": [effect._asdict() for effect in effects]}
        return Result(data, lambda: table(columns, rows) if rows else "No effect is in doubt.", empty=not rows)

    return combine(map_outboxes(inboxes, list_in))


@app.command("show")
@command("database", "outbox")
def show_effect(context: CommandContext, effect_id: EffectId) -> Result:
    """Show an effect's last error, response and resolutions."""
    from pillarbox.ops.repair.effects import read_details
    from pillarbox.wiring.databases import open_tables

    with open_tables(_find_inbox(context, effect_id), "inbox") as inbox:
        details = inbox.read(lambda connection: read_details(connection, effect_id))

    data = details._asdict() | {
        "effect": details.effect._asdict(),
        "resolutions": [resolution._asdict() for resolution in details.resolutions],
    }
    return Result(data, lambda: _render_details(details))


@app.command("resolve")
@command("database", "outbox")
def resolve_effect(
    context: CommandContext,
    effect_id: EffectId,
    done: Annotated[
        str | None, option("--done JSON", "The call succeeded with this response, such as '\"paid\"' or null.")
    ] = None,
    not_done: Annotated[
        bool, option("--not-done", "The call changed nothing. The consumer repeats it when you replay the event.")
    ] = False,
    refused: Annotated[
        bool,
        option(
            "--refused", "The call changed nothing and must not be repeated. The consumer undoes its earlier steps."
        ),
    ] = False,
    force: Annotated[
        bool, option("--force", "Resolve a `started` effect whose process has stopped, or correct a --done result.")
    ] = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Record the actual outcome of an effect.

    Afterwards, replay the event so that the consumer can finish it. Until then, you can correct the result.
    """
    outcomes_given = [done is not None, not_done, refused]
    if sum(outcomes_given) != 1:
        raise typer.BadParameter("specify exactly one of --done JSON, --not-done and --refused")

    from pillarbox.ops.repair.effects import Decision, resolve
    from pillarbox.wiring.databases import open_tables

    if done is not None:
        decision = Decision("done", by=by, reason=reason, answer=done)
    elif refused:
        decision = Decision("refused", by=by, reason=reason)
    else:
        decision = Decision("not_done", by=by, reason=reason)

    with open_tables(_find_inbox(context, effect_id), "inbox") as inbox:
        previous = inbox.write(lambda connection: resolve(connection, effect_id, decision, force=force))

    data = {
        "resolved": effect_id,
        "previous_state": previous.state,
        "verdict": decision.kind,
        "event_id": previous.event_id,
    }
    selection = quote_arguments(previous.event_id, options=shell_quote("--consumer", previous.consumer))
    hint = f"If the event is a dead letter, replay it: pillarbox failures replay {selection}"
    return Result(data, lambda: [f"{effect_id}: {decision.kind}.", adapt_commands(hint)])


def _select_inboxes(context: CommandContext) -> dict[str, Config]:
    """Return the settings of each selected inbox, under the name of the first outbox that has it."""
    from pillarbox.wiring.inboxes import identify_inboxes

    return {next(iter(inbox.outboxes)): inbox.config for inbox in identify_inboxes(context.settings_by_outbox())}


def _has_only_outbox(config: Config) -> bool:
    from pillarbox.db.inspection import is_outbox_only
    from pillarbox.wiring.databases import open_installation

    with open_installation(config) as transactions:
        return transactions.read(is_outbox_only)


def _find_inbox(context: CommandContext, effect_id: str) -> Config:
    """Return the only selected inbox that can have this effect.

    Two tenants that have received the same event have the same effect ID, but their calls can have different outcomes.
    """
    from pillarbox.effects.sql.records import read_effect_details
    from pillarbox.wiring.databases import open_tables

    inboxes = _select_inboxes(context)
    if len(inboxes) == 1:
        return next(iter(inboxes.values()))

    def has_effect(config: Config) -> bool:
        if _has_only_outbox(config):
            return False
        with open_tables(config, "inbox") as inbox:
            return inbox.read(lambda connection: read_effect_details(connection, effect_id)) is not None

    names = [name for name, is_found in require_all(map_outboxes(inboxes, has_effect)).items() if is_found]
    if not names:
        raise EffectNotFoundError(f"There is no effect {effect_id!r}.")
    if len(names) > 1:
        raise typer.BadParameter(f"several inboxes have this effect; choose one with --outbox: {', '.join(names)}")
    return inboxes[names[0]]


def _render_details(record: EffectDetails) -> object:
    values = record.effect._asdict() | record._asdict()
    hidden = ("effect", "resolutions", "error_type")
    shown = [(name, str(value)) for name, value in values.items() if name not in hidden and value is not None]
    fields = table((), shown)
    if not record.resolutions:
        return fields

    rows = [
        (row.resolved_at, row.resolved_by, row.reason, row.previous_state, row.verdict) for row in record.resolutions
    ]
    return [fields, "", table(("resolved at", "by", "reason", "previous state", "verdict"), rows)]
