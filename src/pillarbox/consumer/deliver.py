"""Handing events to a consumer without a broker: through the same decoding, the same inbox and the same transaction."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from typing import assert_never

from pillarbox.brokers.consuming import Incoming
from pillarbox.consumer.consumer import Consumer
from pillarbox.consumer.handlers import Unhandled, prepare
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.inbox_transaction import Applied, DatabaseAway, Duplicate, Failed, apply_event
from pillarbox.consumer.stats import ConsumerStats
from pillarbox.events.message import Message, to_headers


def deliver(consumer: Consumer, messages: Iterable[Message]) -> ConsumerStats:
    """Apply ``messages`` in order, once each, as if the broker had delivered them; returns what became of them.

    Raises what a handler raises (nothing of that event is kept), DeserializationError (PB-016) for a body that does not fit,
    and TablesMissingError (PB-006) without an inbox. Nothing is retried and nothing set aside.
    """
    stats = ConsumerStats()

    def deliver_all(inbox: InboxConnection) -> None:
        for message in messages:
            _deliver(consumer, inbox, message, stats)

    with closing(consumer.open_workers()) as workers:
        workers.check()
        workers.use(deliver_all)
    return stats


def _deliver(consumer: Consumer, inbox: InboxConnection, message: Message, stats: ConsumerStats) -> None:
    headers = dict(to_headers(message))
    incoming = Incoming(message.destination, headers, message.payload, message.key, None, redelivered=False)
    stats.received += 1
    prepared = prepare(incoming, consumer.handlers)
    if isinstance(prepared, Unhandled):
        stats.unhandled += 1
        return
    result = apply_event(inbox, consumer.name, prepared)
    match result:
        case Applied():
            stats.applied += 1
        case Duplicate():
            stats.duplicates += 1
        case Failed(error, _) | DatabaseAway(error, _):
            raise error
        case _:
            assert_never(result)
