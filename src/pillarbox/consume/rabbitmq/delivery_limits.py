"""Does RabbitMQ drop events that came back too often? Looked at when a consumer starts, since nobody is told later.

AMQP has no question for it. But whoever declares a queue again in another way is told what it is like, and the user's
policies are known to the management API, where that can be asked.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Iterable
from typing import Final

from pika.exceptions import ChannelClosedByBroker

from ...errors import PillarboxError
from ...logs import get_logger
from ...publish.rabbitmq.delivery_limit import ARGUMENT, DEFAULT_LIMIT, delivery_limit, has_limit_by_itself
from ...publish.rabbitmq.inspection import ManagementApi
from ...publish.rabbitmq.url import RabbitUrl
from .connection import Connection

_log = get_logger("pillarbox.consume")

_ASK_SECONDS: Final = 5.0

_QUESTION: Final = {
    "x-queue-type": "quorum",
    ARGUMENT: "?",
    "x-queue-leader-locator": "?",  # there is none of that name: should the queue be gone, no other one is made
}
_WARNING: Final = (
    "consumer %s: EVENTS MAY BE LOST: RabbitMQ drops from the queue %r what came back more than %d times, and each "
    "restart of a consumer gives back what it had fetched%s. "
    "Set the policy delivery-limit = -1 for the queue, see docs/rabbitmq.md"
)
_UNSAID: Final = re.compile(rf"'{ARGUMENT}' for queue .{{1,600}} but current is none")


async def warn_of_limits(connection: Connection, url: RabbitUrl, consumer: str, queues: Iterable[str]) -> None:
    """Log a warning for each quorum queue that has RabbitMQ 4's own limit. Policies are asked for in the background."""
    if not has_limit_by_itself(connection.version):
        return
    if limited := [queue for queue in queues if await _says_nothing(connection, queue)]:
        arguments = (url, consumer, limited)
        threading.Thread(target=_warn, args=arguments, name="pillarbox-delivery-limits", daemon=True).start()


async def _says_nothing(connection: Connection, queue: str) -> bool:
    """True for a quorum queue that was declared without a limit."""
    channel = await connection.channel()
    noise = logging.getLogger("pika.channel")  # noqa: TID251 - it warns of each refusal, and this one is the answer

    def others(record: logging.LogRecord) -> bool:
        return not isinstance(record.args, tuple) or channel.raw not in record.args

    noise.addFilter(others)
    try:
        await channel.ask(channel.raw.queue_declare, queue, durable=True, arguments=_QUESTION)
    except ChannelClosedByBroker as error:
        return bool(_UNSAID.search(error.reply_text))
    finally:
        noise.removeFilter(others)
    return False


def _warn(url: RabbitUrl, consumer: str, queues: list[str]) -> None:
    api, unless = ManagementApi(url, time.monotonic() + _ASK_SECONDS), ""
    for queue in queues:
        try:
            limit = delivery_limit(api.get("queues", queue) or {}, DEFAULT_LIMIT)
        except PillarboxError:
            limit = DEFAULT_LIMIT
            unless = " (unless a policy lifts that: the management API, which knows, could not be asked)"
        if limit is not None:
            _log.warning(_WARNING, consumer, queue, limit, unless)
