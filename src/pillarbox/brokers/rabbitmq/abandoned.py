"""Finds the queues that a retired consumer leaves behind. `pillarbox retire` lists them, and deletes none."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from typing import Final

from pillarbox.brokers.rabbitmq.declaring import matches_everything
from pillarbox.brokers.rabbitmq.management_api import ManagementApi
from pillarbox.brokers.rabbitmq.subscriptions import count_queues
from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url
from pillarbox.errors import PillarboxError
from pillarbox.support.text.commands import shell_quote

_TIMEOUT_SECONDS: Final = 10.0


def find_abandoned_queues(
    url: str, consumer: str, known: Collection[str], in_use: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return the commands that delete the consumer's queues that nobody reads, and warnings. A failure is a warning.

    Args:
        url: The broker's URL.
        consumer: The consumer's name.
        known: The queues that the consumer has reported. The management API adds those of its earlier sources.
        in_use: The queues that a consumer still needs, even if that consumer is not running.
    """
    parsed = parse_rabbitmq_url(url, connect_timeout=_TIMEOUT_SECONDS / 2)
    api = ManagementApi(parsed, time.monotonic() + _TIMEOUT_SECONDS)

    queues = set(known)
    warnings = []
    try:
        queues.update(_list_own_queues(api, consumer))
    except PillarboxError as error:
        warnings.append(f"The consumer may have further queues: {error.message}")

    try:
        counts, problems = count_queues(parsed, sorted(queues.difference(in_use)), _TIMEOUT_SECONDS)
        warnings += [f"Not all queues were checked: {problem}." for problem in problems.values()]

        queues = {queue for queue, (consumers, _) in counts.items() if not consumers}
    except PillarboxError as error:
        return [], [f"The consumer's queues could not be listed: {error.message}"]

    try:
        warnings += _warn_about_last_queues(ManagementApi(parsed, time.monotonic() + _TIMEOUT_SECONDS), queues)
    except PillarboxError as error:
        warnings.append(f"If you delete an exchange's last queue, its events wait in the outbox: {error.message}")

    virtual_host = parsed.nodes.virtual_host
    commands = [shell_quote("rabbitmqctl", "delete_queue", "-p", virtual_host, queue) for queue in sorted(queues)]
    return commands, warnings


def _list_own_queues(api: ManagementApi, consumer: str) -> Iterator[str]:
    """Yield the queues named ``CONSUMER.EXCHANGE`` that are bound to that exchange."""
    prefix = f"{consumer}."
    for queue in api.arguments("queues"):
        if queue.startswith(prefix) and queue.removeprefix(prefix) in _find_exchanges(api, queue):
            yield queue


def _find_exchanges(api: ManagementApi, queue: str) -> set[str]:
    bindings = api.get("queues", queue, "bindings") or ()
    return {binding["source"] for binding in bindings if binding["source"]}


def _warn_about_last_queues(api: ManagementApi, queues: Collection[str]) -> Iterator[str]:
    names: set[str] = set()
    for queue in queues:
        names.update(_find_exchanges(api, queue))

    for name in sorted(names):
        exchange = api.get("exchanges", name)
        bindings = api.get("exchanges", name, "bindings/source") or ()
        others = (binding for binding in bindings if binding["destination"] not in queues)
        if exchange and not any(matches_everything(exchange["type"], binding) for binding in others):
            yield (
                f"No other queue receives all events of the exchange {name!r}. After the deletion, an event without a"
                " queue waits in the outbox, and so do the later events of its key. Stop publishing such events first."
            )
