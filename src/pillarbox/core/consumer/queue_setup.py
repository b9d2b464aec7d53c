"""Checks and creates the RabbitMQ queues of several consumers together. Other brokers need neither."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import TYPE_CHECKING, Final

from pillarbox.brokers.rabbitmq.names import SCHEMES, is_plain, queue_of
from pillarbox.brokers.registry import load_component
from pillarbox.brokers.url import parse_broker_url
from pillarbox.core.consumer.context import ConsumerContext
from pillarbox.errors import InvalidConsumerError, PillarboxError
from pillarbox.support.config.consumer import ConsumerSettings

if TYPE_CHECKING:
    from pillarbox.brokers.rabbitmq.declaring import Declaration

_CONNECT_TIMEOUT_SECONDS: Final = 10.0


def refuse_shared_queues(consumers: Iterable[ConsumerContext]) -> None:
    """Raise InvalidConsumerError (PB-041) if two differently named consumers read one queue. This does no I/O."""
    readers: dict[str, list[ConsumerContext]] = {}
    for consumer in consumers:
        if consumer.broker_scheme in SCHEMES:
            for source in consumer.sources:
                readers.setdefault(queue_of(consumer.name, source), []).append(consumer)
    for queue, group in readers.items():
        for first, second in combinations(group, 2):
            if first.name != second.name and _virtual_hosts_of(first) & _virtual_hosts_of(second):
                raise InvalidConsumerError(
                    f"The consumers {first.name!r} and {second.name!r} both read the queue {queue!r}, so each event"
                    " would reach only one of them.",
                    fix="Give each consumer its own queue. To have it created, list the exchange's name in `sources`."
                    " If both already do, rename one of the consumers.",
                )


def _virtual_hosts_of(consumer: ConsumerContext) -> set[tuple[str, int, str]]:
    default_port = 5671 if consumer.broker_scheme == "amqps" else 5672
    url = parse_broker_url(consumer.broker_url(), example="amqp://host/vhost", default_port=default_port)
    return {(host.lower(), port, url.path or "/") for host, port in url.hosts}


def declare_queues(consumers: Mapping[ConsumerContext, ConsumerSettings]) -> list[Declaration]:
    """Create and bind the queues of the consumers' plain sources. Each result has its own error, if any.

    Raises:
        InvalidUrlError: A broker URL is invalid (PB-002).
        MissingDependencyError: pika is not installed (PB-003).
    """
    urls = {consumer: consumer.broker_url() for consumer in consumers if has_own_queues(consumer)}
    if not urls:
        return []
    load_component(next(iter(urls.values())), "source")  # explains how to install pika
    from pillarbox.brokers.rabbitmq.declaring import Declaration, connect_and_declare
    from pillarbox.brokers.rabbitmq.url import parse_rabbitmq_url

    parsed = {url: parse_rabbitmq_url(url, connect_timeout=_CONNECT_TIMEOUT_SECONDS) for url in urls.values()}
    declarations = [
        Declaration(parsed[url], consumer.name, source, consumers[consumer].competing)
        for consumer, url in urls.items()
        for source in filter(is_plain, consumer.sources)
    ]
    connect_and_declare(declarations)
    return declarations


def has_own_queues(consumer: ConsumerContext) -> bool:
    return consumer.broker_scheme in SCHEMES and any(map(is_plain, consumer.sources))


class QueueSetup:
    """Sets up the queues of a process's consumers together, so that none misses the events that wait in an outbox.

    If the broker is unavailable at first, the consumer that next tries to connect sets up the others' queues too.
    """

    def __init__(self, consumers: Mapping[ConsumerContext, ConsumerSettings]) -> None:
        self._pending = {consumer: settings for consumer, settings in consumers.items() if has_own_queues(consumer)}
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
        if consumer in self._pending:
            raise self._errors[consumer.name]

    def _attempt_after(self, attempts: int) -> None:
        """Make one more attempt, unless another thread does. The threads that wait for an attempt share its result."""
        with self._lock:
            if self._attempts > attempts:
                return
            declarations = declare_queues(self._pending)
            for declaration in declarations:
                declaration.log_change()
            errors = {item.consumer: item.error for item in declarations if item.error}
            self._errors |= errors
            self._pending = {consumer: value for consumer, value in self._pending.items() if consumer.name in errors}
            self._attempts += 1
