"""The queues behind the exchanges, by RabbitMQ's management API."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pillarbox.doctor.check import DoesNotApply, Seen, check, failed, passed, warned
from pillarbox.doctor.installation import Installation
from pillarbox.i18n import gettext
from pillarbox.wording import counted

if TYPE_CHECKING:
    from pillarbox.brokers.rabbitmq.inspection import QueueFacts


@check(
    "S4-4",
    title=gettext("RabbitMQ keeps what it confirmed"),
    why=gettext("A queue on one node, or one that drops messages, loses events after their receipt is written."),
)
def quorum_queues(at: Installation) -> Seen:
    if at.broker != "amqp":
        raise DoesNotApply("only for RabbitMQ")
    from pillarbox.brokers.rabbitmq.inspection import inspect

    found = at.ask_broker(inspect)
    for (name, key), exists, queues, warnings in found:
        if not name:
            fix = _declare(key or "")
        elif exists and not queues:
            fix = f"rabbitmqadmin declare binding source={name} destination=QUEUE routing_key='{key or '#'}'"
        else:
            fix = f"rabbitmqadmin declare exchange name={name} type=topic durable=true"
            fix += "  # in place of the old one" if exists else ""
        if warnings:
            yield (warned if queues else failed)(f"{name or key}: {'; '.join(warnings)}", fix)
    for queue in dict.fromkeys(queue for one in found for queue in one.queues):
        if queue.warnings:
            yield (warned if queue.durable else failed)(
                f"queue {queue.name}: {'; '.join(queue.warnings)}", _cure(queue)
            )
        else:
            yield passed(f"queue {queue.name}: {queue.type}, durable, {counted(queue.members, 'member')}")
    yield from at.destinations_left_out()


def _cure(queue: QueueFacts) -> str:
    if queue.type == "classic":
        return f"{_declare(f'{queue.name}.quorum')}  # then move bindings and consumers"
    if queue.members == 1:
        return f"rabbitmq-queues add_member {queue.name} NODE"
    return "rabbitmqctl list_queues name arguments policy  # lift the limit where it is set"


def _declare(queue: str) -> str:
    return f"rabbitmqadmin declare queue name={queue} durable=true queue_type=quorum"
