"""The arguments and results of the hooks for brokers on which each consumer has queues of its own."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

from pillarbox.brokers.gaps import GapLog
from pillarbox.errors import PillarboxError
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

QUEUE_PREFIX: Final = "queue:"
"""Marks a source that is an existing queue, instead of a destination."""


class ConsumerQueue(NamedTuple):
    """One source of one consumer, as the hooks `check_queues` and `declare_queues` of a `BrokerAdapter` receive it.

    Attributes:
        url: The consumer's broker URL.
        options: The consumer's ``broker_options``.
        consumer: The consumer's name.
        source: One of its ``sources``.
        competing: Whether all of the consumer's processes read the queue at once.

    Example:
        ConsumerQueue("amqp://rabbit", {}, "stock", "orders", competing=False)
    """

    url: str
    options: Mapping[str, Any]
    consumer: str
    source: str
    competing: bool


class QueueReport(NamedTuple):
    """The result of setting up one `ConsumerQueue`.

    Attributes:
        consumer: The consumer's name.
        source: One of its ``sources``.
        queue: The broker's name for the queue.
        change: A sentence that says what was added to the broker. Empty if everything existed.
        lacks_earlier_events: Whether events were published before the queue could receive them.
        warnings: Problems that do not prevent reading the queue.
        error: Why the consumer must not read the queue, or None.
        gap: How the consumer may have missed events if it was already running. Empty if it has missed none.

    Example:
        QueueReport("stock", "orders", "stock.orders", change="Created the queue 'stock.orders'.")
    """

    consumer: str
    source: str
    queue: str
    change: str = ""
    lacks_earlier_events: bool = False
    warnings: Sequence[str] = ()
    error: PillarboxError | None = None
    gap: str = ""


@runtime_checkable
class QueueRestoringSource(Protocol):
    """A `Source` that calls ``restore_queues`` before it creates a lost queue or binding again.

    The consumer replaces that function before it calls ``open``. It sets up the queues of all consumers of the process.
    """

    restore_queues: Callable[[], None]


def log_change(report: QueueReport, gaps: GapLog) -> None:
    """Log a change to a queue, or report it as a gap if a running consumer may have missed events.

    ``gaps`` belongs to the report's consumer, whose source must call `GapLog.store_reports` afterwards.
    """
    if report.gap and gaps.has_connected:
        gaps.defer_report(report.source, report.gap)
    elif report.change:
        level = logging.WARNING if report.lacks_earlier_events else logging.INFO
        _log.log(level, "%s", report.change)
