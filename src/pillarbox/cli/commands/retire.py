"""`pillarbox retire`: forget a consumer that no longer runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from pillarbox.cli.command import OUTBOX_OPTIONS, CommandContext, Result, command, confirm
from pillarbox.cli.options import By, Inboxes, Reason, Yes
from pillarbox.cli.output import wrap
from pillarbox.support.text.wording import counted


@command(*OUTBOX_OPTIONS, "broker")
def retire(
    context: CommandContext,
    name: Annotated[str, typer.Argument(metavar="NAME", help="A consumer, queue or destination that `status` shows.")],
    reason: Reason,
    inbox: Inboxes = None,
    by: By = "",
    yes: Yes = False,
) -> Result:
    """Stop expecting a consumer that was removed for good.

    `status` no longer reports the consumer as down, until it runs again. You can also name a destination that is not
    meant to have a consumer. The inbox records are kept, and a pause ends.

    The consumer's dead letters, retrying and held events are discarded. The database broker also deletes its offsets
    and stops keeping messages for it. For a consumer that is still running, this affects only the topics that it no
    longer reads. The command asks for confirmation if the consumer has unhandled messages. Other brokers are unchanged.
    On RabbitMQ, it prints the command that deletes each abandoned queue, which the producer's `status` reports.
    """
    from pillarbox.ops.repair.retire import plan_retirement

    plan = plan_retirement(name, context.settings_by_outbox(), inbox or ())
    if plan.unhandled and not yes:
        loss = f"{counted(plan.unhandled, 'message')} that {name!r} has not handled, including retries and dead letters"
        confirm(context, f"Discard {loss}?", f"this discards {loss}; pass --yes to confirm")

    is_running, topics, queues = plan.apply(by=by, reason=reason)

    data: dict[str, object] = {"name": name, "by": by}
    if is_running:
        data["topics"] = topics
        lines = [f"{name} is retired on {', '.join(topics)}."] if topics else []
    elif topics or queues.commands:
        lines = [f"{name} is retired."]
    else:
        lines = [f"{name} is retired. If it has a queue, delete that on the broker."]

    data |= {"delete_queues": queues.commands, "warnings": queues.warnings}
    lines += _render_queue_advice(queues.commands, queues.warnings)
    return Result(data, lambda: lines)


def _render_queue_advice(commands: Sequence[str], warnings: Sequence[str]) -> list[str]:
    lines = []
    if commands:
        lines.append("No queue was deleted. To delete the abandoned queues and their messages, run:")
        lines += [f"  {command}" for command in commands]
    for warning in warnings:
        lines += wrap(warning, "Warning: ")
    return lines
