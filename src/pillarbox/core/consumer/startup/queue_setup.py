"""Checks and creates the queues of several consumers together, through the hooks of their brokers' adapters."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping

from pillarbox.brokers.queues import QUEUE_PREFIX, ConsumerQueue, QueueReport, log_change
from pillarbox.brokers.registry import BrokerAdapter
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.consumer.state.context import ConsumerContext
from pillarbox.errors import PillarboxError
from pillarbox.support.config.consumer import ConsumerSettings


def check_queues(consumers: Iterable[ConsumerContext]) -> None:
    """Raise InvalidConsumerError (PB-041) if the consumers cannot use their queues together. This does no I/O."""
    for broker, queues in _group_by_adapter({consumer: consumer.settings for consumer in consumers}):
        broker.adapter.check_queues(queues)


def declare_queues(consumers: Mapping[ConsumerContext, ConsumerSettings]) -> list[QueueReport]:
    """Create the queues of consumers that `has_own_queues` accepts. Each result has its own error, if any.

    Raises:
        InvalidUrlError: A broker URL is invalid (PB-002).
        MissingDependencyError: The broker's client is not installed (PB-003).
    """
    reports: list[QueueReport] = []
    for broker, queues in _group_by_adapter(consumers):
        reports += broker.import_function("declare_queues")(queues)
    return reports


def has_own_queues(consumer: ConsumerContext) -> bool:
    creates_queues = consumer.broker.adapter.declare_queues is not None
    return creates_queues and not all(source.startswith(QUEUE_PREFIX) for source in consumer.sources)


def _group_by_adapter(
    consumers: Mapping[ConsumerContext, ConsumerSettings],
) -> Iterable[tuple[ResolvedBroker, list[ConsumerQueue]]]:
    """Group the consumers' queues by adapter, not by URL, because different URLs can lead to the same server."""
    groups: dict[BrokerAdapter, tuple[ResolvedBroker, list[ConsumerQueue]]] = {}
    for consumer, settings in consumers.items():
        broker = consumer.broker
        _, queues = groups.setdefault(broker.adapter, (broker, []))
        for source in consumer.sources:
            queues.append(ConsumerQueue(broker.url, broker.options, consumer.name, source, settings.competing))
    return groups.values()


class QueueSetup:
    """Sets up the queues of a process's consumers together, so that none misses the events that wait in an outbox.

    If the broker is unavailable at first, the consumer that next tries to connect sets up the others' queues too.
    So does the first consumer that notices a lost queue.
    """

    def __init__(self, consumers: Mapping[ConsumerContext, ConsumerSettings]) -> None:
        self._all = {consumer: settings for consumer, settings in consumers.items() if has_own_queues(consumer)}
        self._pending = self._all
        self._errors: dict[str, PillarboxError] = {}
        self._attempts = 0
        self._lock = threading.Lock()

    def finish_first_attempt(self) -> None:
        """Try to set up the queues, unless a consumer has tried. Each consumer reports its own failure."""
        self._attempt_after(0)

    def require_queues(self, consumer: ConsumerContext) -> None:
        """Call this before the consumer connects. Raise a PillarboxError if its queues cannot be set up."""
        if consumer in self._pending:
            self._attempt_after(self._attempts)
        if error := self._errors.get(consumer.name):
            raise error

    def restore_queues(self, consumer: ConsumerContext) -> None:
        """Set up all queues again, because this consumer has lost one. Raise a PillarboxError if its own fail."""
        if self._pending is not self._all:  # Otherwise, share the attempt that is running or about to start.
            with self._lock:
                self._pending = self._all
        self.require_queues(consumer)

    def _attempt_after(self, attempts: int) -> None:
        """Make one more attempt, unless another thread does. The threads that wait for an attempt share its result."""
        with self._lock:
            if self._attempts > attempts:
                return

            reports = declare_queues(self._pending)
            gaps = {consumer.name: consumer.gaps for consumer in self._pending}
            for report in reports:
                log_change(report, gaps[report.consumer])

            errors = {report.consumer: report.error for report in reports if report.error}
            self._errors = errors
            self._pending = {
                consumer: settings for consumer, settings in self._pending.items() if consumer.name in errors
            }
            self._attempts += 1
