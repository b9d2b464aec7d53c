"""Refuses queues that are unsafe for a consumer to read, and reads their statistics."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Mapping
from typing import Any, Final

from pika.exceptions import ChannelClosedByBroker

from pillarbox.brokers.rabbitmq.connection import Connection
from pillarbox.brokers.rabbitmq.delivery_limits import DELIVERY_LIMIT_ARGUMENT, delivery_limit
from pillarbox.brokers.rabbitmq.management_api import ManagementApi, has_policy_information
from pillarbox.brokers.rabbitmq.url import ALL_QUEUES, RabbitUrl
from pillarbox.errors import (
    BrokerError,
    BrokerUnavailableError,
    DeliveryLimitError,
    PillarboxError,
    UnsuitableSourceError,
)
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.brokers.rabbitmq")

UNACKNOWLEDGED: Final = "messages_unacknowledged"
"""A field of a queue's statistics. It is missing for a new queue, and if RabbitMQ does not collect statistics."""
STATISTICS_FIX: Final = (
    "Unless the queue is new, set management_agent.disable_metrics_collector and management.disable_stats to false in"
    " RabbitMQ's configuration."
)


_API_TIMEOUT_SECONDS: Final = 10.0
_OPTIONAL_API_TIMEOUT_SECONDS: Final = 2.0
_STATISTICS_TIMEOUT_SECONDS: Final = 20.0
_STATISTICS_POLL_SECONDS: Final = 0.5
_LIMIT_RISK: Final = "RabbitMQ counts a delivery each time a consumer stops, and drops messages that exceed the limit."
_SKIP_CHECK_FIX: Final = "To skip this check for a queue that has no limit, add ?allow_delivery_limit=QUEUE instead."

_MAX_PROBE_ROUNDS: Final = 20
_PROBE_ARGUMENTS: Final = {
    "x-queue-type": "quorum",
    DELIVERY_LIMIT_ARGUMENT: "?",  # never equals the real limit, so RabbitMQ's error message reveals that limit
    "x-queue-leader-locator": "?",  # invalid on purpose, so that `_probe_queue` never creates a queue
}
_MISMATCH: Final = re.compile(r"PRECONDITION_FAILED - inequivalent arg '([\w-]{1,255})'")
_CURRENT_VALUE: Final = re.compile(r"none|'(.{0,255})'|the value '(.{0,255})' of type '(\w{1,20})'")


async def check_queue(connection: Connection, url: RabbitUrl, name: str) -> Mapping[str, Any]:
    """Describe a queue as far as possible, and refuse a stream or a delivery limit. Call this before fetching.

    A quorum queue counts a delivery whenever a connection closes with unacknowledged messages, and drops a message once
    the count exceeds the limit. A consumer cannot reliably prevent that by moving its unacknowledged messages to
    another queue. It never sees the messages that are still in the socket buffer, and moving messages reorders them.

    Args:
        connection: An open connection to the queue's virtual host.
        url: The broker URL. Queues named in its option ``allow_delivery_limit`` are not refused.
        name: The name of an existing queue.

    Raises:
        UnsuitableSourceError: The queue is a stream (PB-057).
        DeliveryLimitError: The queue has a limit (PB-140).
        BrokerUnavailableError: The management API did not report the queue's policy (PB-005).
        AccessDeniedError: The user may not use the management API (PB-008).
    """
    queue: Mapping[str, Any] = await _probe_queue(connection, name)
    if queue.get("type") == "stream":
        raise stream_error(url, name)

    if queue.get("type") == "classic" or url.allow_delivery_limit & {name, ALL_QUEUES}:
        api = ManagementApi(url, time.monotonic() + _OPTIONAL_API_TIMEOUT_SECONDS, connection.raw.params)
        try:
            return await asyncio.to_thread(api.queue, name) or queue
        except PillarboxError as error:
            _log.info("the policy of the queue %r was not checked: %s", name, error.message)
            return queue

    # Only the management API knows the policies, which can both set and remove a limit.
    subject = f"The queue {name!r} at {url.redacted}"
    try:
        queue = await _read_queue_with_policy(connection, url, name)
    except BrokerError as error:
        limit = _describe_limit(queue, connection.version)
        raise type(error)(  # A consumer waits after these errors, but stops after a DeliveryLimitError.
            f"{subject} {limit or 'may get a delivery limit from a policy'}. {_LIMIT_RISK} Policies could not be"
            f" checked: {error.message}",
            fix=f"{error.fix} {_SKIP_CHECK_FIX}",
        ) from error

    if limit := _describe_limit(queue, connection.version):
        raise DeliveryLimitError(f"{subject} {limit}. {_LIMIT_RISK}")

    return queue


def stream_error(url: RabbitUrl, name: str) -> UnsuitableSourceError:
    """Return the refusal of a stream. A stream ignores acknowledgments, and each subscription starts at its end."""
    return UnsuitableSourceError(
        f"{name!r} at {url.redacted} is a stream. A consumer would miss the events that arrive while it reconnects.",
        fix="Put the name of the stream's exchange in `sources`, so that the consumer creates its own queue. Or bind a"
        ' quorum queue to that exchange, and write sources=["queue:NAME"]. If the stream has the name of the'
        " consumer's own queue, delete it.",
    )


async def read_statistics(connection: Connection, url: RabbitUrl, name: str) -> Mapping[str, Any] | None:
    """Return a queue's statistics, which are several seconds old, or None if the API fails.

    The result lacks the numbers if RabbitMQ has no statistics. Both cases are logged.
    """
    template = "could not check whether another client still has messages of the queue %r: %s"
    api = ManagementApi(url, time.monotonic() + _API_TIMEOUT_SECONDS, connection.raw.params)
    try:
        statistics = await asyncio.to_thread(api.get, "queues", name) or {}
    except PillarboxError as error:
        _log.warning(template, name, error)
        return None

    if UNACKNOWLEDGED not in statistics:
        _log.warning(template, name, f"RabbitMQ has no statistics of it. {STATISTICS_FIX}")
    return statistics


async def _read_queue_with_policy(connection: Connection, url: RabbitUrl, name: str) -> Mapping[str, Any]:
    """Describe an existing queue. This asks the connection's node first, because the other nodes may be down."""
    give_up_at = time.monotonic() + _STATISTICS_TIMEOUT_SECONDS
    while time.monotonic() < give_up_at:
        api = ManagementApi(url, time.monotonic() + _API_TIMEOUT_SECONDS, connection.raw.params)
        queue = await asyncio.to_thread(api.queue, name)
        if queue is None:
            raise BrokerUnavailableError(
                "The management API does not know this queue (HTTP 404).",
                fix="Add the address of this broker's API to the broker URL, as in ?management=http://host:15672.",
            )

        if has_policy_information(queue):
            return dict(queue)
        await asyncio.sleep(_STATISTICS_POLL_SECONDS)

    raise BrokerUnavailableError(
        f"The management API did not report the queue's policy within {_STATISTICS_TIMEOUT_SECONDS:g} s.",
        fix="Set management_agent.disable_metrics_collector = false in RabbitMQ's configuration.",
    )


def _describe_limit(queue: Mapping[str, Any], version: str) -> str:
    """Describe the queue's delivery limit, or return an empty string if it has none."""
    if "error" in queue:
        return f"may have a delivery limit (its arguments could not be read: {queue['error']})"
    if queue.get("type") != "quorum":
        return ""

    limit = delivery_limit(queue, version)
    return "" if limit is None else f"has a delivery limit of {limit}"


async def _probe_queue(connection: Connection, name: str) -> dict[str, Any]:
    """Find the queue's type and arguments, in the management API's format. On failure, return ``{"error": …}``.

    AMQP cannot read a queue's arguments. But when a queue is declared again with other arguments, RabbitMQ's error
    names the first argument that differs and its current value. The probe copies that value and declares the queue
    again, until the error names the delivery limit.
    """
    arguments: dict[str, Any] = {}
    reply = ""
    for _ in range(_MAX_PROBE_ROUNDS):
        reply = await _redeclare_queue(connection, name, _PROBE_ARGUMENTS | arguments)
        mismatch = _MISMATCH.match(reply)
        current_text = reply.rpartition(" but current is ")[2]
        if not reply or (mismatch and mismatch[1] in ("x-queue-type", "durable", "auto_delete")):
            return {"type": "stream" if "'stream'" in current_text else "classic", "arguments": arguments}

        current = _CURRENT_VALUE.fullmatch(current_text)
        if mismatch is None or current is None:
            break

        argument = mismatch[1]
        untyped_value, typed_value, kind = current.groups()
        value = untyped_value or typed_value
        if argument == DELIVERY_LIMIT_ARGUMENT:
            if value is not None:
                arguments[argument] = int(value)
            return {"type": "quorum", "arguments": arguments}

        if kind == "longstr":
            arguments[argument] = value
        elif kind == "bool":
            arguments[argument] = value == "true"
        elif kind and value.lstrip("-").isdecimal():
            arguments[argument] = int(value)
        else:
            break

    return {"error": reply}


async def _redeclare_queue(connection: Connection, name: str, arguments: Mapping[str, Any]) -> str:
    """Return RabbitMQ's error message, or an empty string if it accepts the declaration."""
    try:
        await connection.request("queue_declare", name, durable=True, arguments=arguments)
    except ChannelClosedByBroker as error:
        return str(error.reply_text)
    return ""
