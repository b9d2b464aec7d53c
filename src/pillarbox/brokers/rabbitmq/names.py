"""Maps a consumer's sources to RabbitMQ queues. This module does not import pika.

A *plain* source, such as ``orders``, is an exchange, which each consumer reads through a queue of its own.
The source ``queue:invoices`` is the existing queue ``invoices``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import combinations, groupby
from typing import Final

from pillarbox.brokers.queues import QUEUE_PREFIX, ConsumerQueue
from pillarbox.brokers.url import parse_broker_url
from pillarbox.errors import InvalidConsumerError

SCHEMES: Final = ("amqp", "amqps")
_MAX_NAME_BYTES: Final = 255  # AMQP 0-9-1 encodes a queue's name as a short string


def is_plain(source: str) -> bool:
    return not source.startswith(QUEUE_PREFIX)


def queue_of(consumer: str, source: str) -> str:
    """Return the name of the queue from which a consumer reads a source.

    >>> queue_of("stock", "orders"), queue_of("stock", "queue:invoices")
    ('stock.orders', 'invoices')
    """
    if is_plain(source):
        return f"{consumer}.{source}"
    return source.removeprefix(QUEUE_PREFIX)


def map_queues(consumer: str, sources: Sequence[str]) -> dict[str, str]:
    """Return the consumer's sources by the names of their queues. Raise InvalidConsumerError if a name is unusable."""
    sources_by_queue: dict[str, str] = {}
    for source in sources:
        queue = queue_of(consumer, source)
        if not 1 <= len(queue.encode()) <= _MAX_NAME_BYTES:
            raise InvalidConsumerError(
                f"The consumer {consumer!r} would read {source!r} from the queue {queue!r}, which is not a valid name.",
                fix=f"Choose names that give the queue a name of 1 to {_MAX_NAME_BYTES} bytes.",
            )

        if sources_by_queue.setdefault(queue, source) != source:
            raise InvalidConsumerError(
                f"The sources {sources_by_queue[queue]!r} and {source!r} of the consumer {consumer!r} are both the"
                f" queue {queue!r}.",
                fix="Remove one of them.",
            )

    return sources_by_queue


def check_queues(queues: Sequence[ConsumerQueue]) -> None:
    """Raise InvalidConsumerError (PB-041) if a name is unusable, or if two different consumers read one queue."""
    readers = defaultdict[str, list[tuple[str, str]]](list)
    for (consumer, url), own_queues in groupby(queues, lambda queue: (queue.consumer, queue.url)):
        sources = [queue.source for queue in own_queues]
        for name in map_queues(consumer, sources):
            readers[name].append((consumer, url))

    for name, group in readers.items():
        for (first, first_url), (second, second_url) in combinations(group, 2):
            if first != second and _virtual_hosts_of(first_url) & _virtual_hosts_of(second_url):
                raise InvalidConsumerError(
                    f"The consumers {first!r} and {second!r} both read the queue {name!r}, so each event would reach"
                    " only one of them.",
                    fix="Give each consumer its own queue. To have it created, list the exchange's name in `sources`."
                    " If both already do, rename one of the consumers.",
                )


def _virtual_hosts_of(url: str) -> set[tuple[str, int, str]]:
    default_port = 5671 if url.lower().startswith("amqps:") else 5672
    parsed = parse_broker_url(url, example="amqp://host/vhost", default_port=default_port)
    return {(host.lower(), port, parsed.path or "/") for host, port in parsed.hosts}


def may_route(destination: str, source: str) -> bool:
    """Return whether a message for ``destination`` may reach ``source``.

    Any destination may reach an existing queue, because only the broker knows that queue's bindings.
    """
    return destination == source or not is_plain(source)
