"""`pillarbox effects list|show|resolve`: calls outside whose outcome is not known, and a person's word on them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from pillarbox.cli.command import Given, Result, command, group
from pillarbox.cli.options import By, Limit, Reason, option
from pillarbox.cli.output import table

if TYPE_CHECKING:
    from rich.console import RenderableType

    from pillarbox.ops.effects import EffectDetails

app = group("Effects outside the database that are in doubt.")

EffectId = Annotated[str, typer.Argument(metavar="EFFECT_ID", help="Its id: the idempotency key that was sent.")]


@app.command("list")
@command("database")
def list_effects(
    given: Given,
    consumer: Annotated[str | None, option("--consumer NAME", "Of this consumer only.")] = None,
    older_than: Annotated[float, option("--older-than SECONDS", "Begun at least so long ago.", min=0)] = 0.0,
    limit: Limit = 50,
) -> Result:
    """List calls whose outcome is not known, the oldest first, without answers and error texts."""
    from pillarbox.db.transactions import Transactions
    from pillarbox.ops.effects import in_doubt

    with given.inbox_engine() as engine:
        found = Transactions(engine).read(lambda c: in_doubt(c, consumer=consumer, older_than=older_than, limit=limit))
    heads = ("effect", "consumer", "event", "step", "state", "attempts", "begun", "error")
    rows = [(e.id, e.consumer, e.event_id, e.step, e.state, e.attempts, e.started_at, e.error_type) for e in found]
    value = {"effects": [one._asdict() for one in found]}
    return Result(value, lambda: table(heads, rows) if rows else "No effect is in doubt.")


@app.command("show")
@command("database")
def show_effect(given: Given, effect_id: EffectId) -> Result:
    """Show one call outside: its last error, its answer, and what people decided about it."""
    from pillarbox.db.transactions import Transactions
    from pillarbox.ops.effects import details

    with given.inbox_engine() as engine:
        found = Transactions(engine).read(lambda c: details(c, effect_id))
    value = found._asdict() | {
        "effect": found.effect._asdict(),
        "resolutions": [one._asdict() for one in found.resolutions],
    }
    return Result(value, lambda: _facts(found))


@app.command("resolve")
@command("database")
def resolve_effect(
    given: Given,
    effect_id: EffectId,
    done: Annotated[str | None, option("--done JSON", "It was done, and this is the answer (null for none).")] = None,
    not_done: Annotated[
        bool, option("--not-done", "It was not done; the next delivery of the event calls again.")
    ] = False,
    refused: Annotated[
        bool, option("--refused", "It was not done and must not be; what came before it is undone.")
    ] = False,
    started: Annotated[bool, option("--started", "Also if it is `started`: its process is known to be gone.")] = False,
    by: By = "",
    reason: Reason = "not given",
) -> Result:
    """Say what became of a call in doubt, for the record; then let its event come again."""
    if (done is not None) + not_done + refused != 1:
        raise typer.BadParameter("say one of --done JSON, --not-done, --refused")
    from pillarbox.db.transactions import Transactions
    from pillarbox.ops.effects import Decision, resolve

    decision = Decision("done" if done is not None else "refused" if refused else "not_done", by, reason, answer=done)
    with given.inbox_engine() as engine:
        was = Transactions(engine).write(lambda c: resolve(c, effect_id, decision, started=started))
    value = {"resolved": effect_id, "was": was.state, "verdict": decision.kind, "event_id": was.event_id}
    return Result(value, lambda: f"{effect_id}: {decision.kind}. Now let event {was.event_id} come again.")


def _facts(found: EffectDetails) -> RenderableType:
    from rich.console import Group

    values = found.effect._asdict() | found._asdict()
    left_out = ("effect", "resolutions", "error_type")
    facts = table((), [(k, str(v)) for k, v in values.items() if k not in left_out and v is not None])
    if not found.resolutions:
        return facts
    rows = [(one.resolved_at, one.resolved_by, one.reason, one.was, one.verdict) for one in found.resolutions]
    return Group(facts, "", table(("decided at", "by", "reason", "was", "verdict"), rows))
