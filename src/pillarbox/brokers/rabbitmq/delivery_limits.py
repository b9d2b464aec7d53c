"""Refuses to read from a queue that has a delivery limit.

A quorum queue counts a delivery whenever a connection closes with unacknowledged messages, and drops a message once the
count exceeds its limit. A consumer cannot rescue messages reliably: those still in the socket buffer are counted
without being seen, and moving them to another queue would change their order.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final

from pika.exceptions import ChannelClosedByBroker

from pillarbox.brokers.rabbitmq.consumer_connection import Connection
from pillarbox.brokers.rabbitmq.delivery_limit import ARGUMENT, delivery_limit, has_limit_by_itself
from pillarbox.brokers.rabbitmq.inspection import ManagementApi
from pillarbox.brokers.rabbitmq.url import RabbitUrl
from pillarbox.errors import DeliveryLimitError, PillarboxError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

_API_SECONDS: Final = 10.0
_OPTIONAL_API_SECONDS: Final = 1.0
"""The timeout when no queue is about to be refused. A firewall in front of the API must not delay each start."""

_MAX_ARGUMENTS: Final = 20
_PROBE: Final = {
    "x-queue-type": "quorum",
    ARGUMENT: "?",
    "x-queue-leader-locator": "?",  # invalid on purpose, so that the probe never creates a queue
}
_MISMATCH: Final = re.compile(r"PRECONDITION_FAILED - inequivalent arg '([\w-]{1,255})'")
_CURRENT: Final = re.compile(r"none|'(.{0,255})'|the value '(.{0,255})' of type '(\w{1,20})'")


async def refuse_delivery_limits(
    connection: Connection, url: RabbitUrl, queues: Iterable[str], *, accepted: Mapping[str, str] | None = None
) -> Mapping[str, str]:
    """Check the queues before any message is fetched from them.

    Args:
        connection: An open connection to the queues' virtual host.
        url: The broker URL. Queues named in its option ``allow_delivery_limit`` are not checked.
        queues: The names of existing queues.
        accepted: The result of the previous check. A consumer can reconnect while the management API is unavailable,
            unless a queue's arguments or the broker's version now give the queue a different limit.

    Returns:
        A description of each queue's limit without policies, to pass as ``accepted`` next time.

    Raises:
        DeliveryLimitError: A queue has a limit, or may have RabbitMQ 4's default limit (PB-140).
    """
    version = connection.version
    probed = {name: await _probe_queue(connection, name) for name in queues if name not in url.allow_delivery_limit}
    limits = {name: _describe_limit(queue, version) for name, queue in probed.items()}
    problems = {name: "" if accepted and accepted.get(name) == limit else limit for name, limit in limits.items()}
    # Only the management API knows the policies, which can both set and remove a limit.
    candidates = [name for name, queue in probed.items() if queue.get("type") != "classic"]
    seconds = _API_SECONDS if any(problems.values()) else _OPTIONAL_API_SECONDS
    api, api_error = ManagementApi(url, time.monotonic() + seconds), ""
    for name in sorted(candidates, key=lambda name: not problems[name]):
        try:
            if queue := await asyncio.to_thread(api.queue, name):
                problems[name] = _describe_limit(queue, version)
        except PillarboxError as error:
            _log.debug("the policies of the queue %r were not checked: %s", name, error.message)
            api_error = f" Policies could not be checked: {error.message}"
        if problems[name]:
            raise DeliveryLimitError(
                f"The queue {name!r} at {url.redacted} {problems[name]}. RabbitMQ counts a delivery each time a consumer "
                f"stops or dead letters are listed, and drops messages that exceed the limit.{api_error}"
            )
    return limits


def _describe_limit(queue: Mapping[str, Any], version: str) -> str:
    """Say what is wrong with the queue, or return an empty string."""
    if "error" in queue:
        unknown = f"may have a delivery limit (its arguments could not be read: {queue['error']})"
        return unknown if has_limit_by_itself(version) else ""
    limit = delivery_limit(queue, version) if queue.get("type") == "quorum" else None
    return "" if limit is None else f"has a delivery limit of {limit}"


async def _probe_queue(connection: Connection, name: str) -> dict[str, Any]:
    """Find the queue's type and delivery limit, in the management API's format; ``error`` says why that failed.

    AMQP has no method for this. But when a queue is declared again with other arguments, RabbitMQ names the first
    argument that differs and its current value. The probe adopts that value and repeats until it reaches the limit.
    """
    arguments: dict[str, Any] = dict(_PROBE)
    reply = ""
    for _ in range(_MAX_ARGUMENTS):
        reply = await _redeclare_queue(connection, name, arguments)
        mismatch = _MISMATCH.match(reply)
        if not reply or (mismatch and mismatch[1] in ("x-queue-type", "durable", "auto_delete")):
            return {"type": "classic"}  # or a stream, which has no delivery limit either
        current = _CURRENT.fullmatch(reply.rpartition(" but current is ")[2])
        if mismatch is None or current is None:
            break
        value, kind = current[1] or current[2], current[3]
        if mismatch[1] == ARGUMENT:
            return {"type": "quorum", "arguments": {} if value is None else {ARGUMENT: int(value)}}
        if kind in ("longstr", "bool"):
            arguments[mismatch[1]] = value == "true" if kind == "bool" else value
        elif kind and value.lstrip("-").isdecimal():
            arguments[mismatch[1]] = int(value)
        else:
            break
    return {"error": reply}


async def _redeclare_queue(connection: Connection, name: str, arguments: Mapping[str, Any]) -> str:
    """Return RabbitMQ's error message, or an empty string if it accepts the declaration."""
    channel = await connection.channel()
    pika_log = logging.getLogger("pika.channel")  # noqa: TID251 - pika logs each of these expected errors

    def is_unrelated(record: logging.LogRecord) -> bool:
        return not isinstance(record.args, tuple) or channel.raw not in record.args

    pika_log.addFilter(is_unrelated)
    try:
        await channel.ask(channel.raw.queue_declare, name, durable=True, arguments=arguments)
    except ChannelClosedByBroker as error:
        return str(error.reply_text)
    finally:
        pika_log.removeFilter(is_unrelated)
    channel.raw.close()
    return ""
