"""Find an outbox's consumers in the databases of the other configured outboxes.

Those databases also have unrelated consumers. Shards and tenants even use the same consumer names in each database.
An outbox's status therefore takes only the consumers that read its events, and that it has not found elsewhere.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from sqlalchemy import Engine

from pillarbox.brokers.registry import find_adapter
from pillarbox.events.destination import is_task
from pillarbox.ops.sql.consumer_health import ConsumerFacts, combine
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.ops.status.readers import InboxReader
from pillarbox.support.process.concurrency import map_concurrently, require_all

CACHE_SECONDS: Final = 10.0


class _ConsumerList:
    """The consumers of one inbox. All outboxes share this list, so that 32 outboxes need 32 queries and not 1,000."""

    def __init__(self, engine: Engine, database: str) -> None:
        self._database = database
        self._engine = engine
        self._lock = threading.Lock()
        self._fresh_until = float("-inf")
        self._result: tuple[list[ConsumerFacts], InboxReader]

    def read(self) -> tuple[list[ConsumerFacts], InboxReader]:
        """Return the consumers that have heartbeats, and the reader, which has the error if the query failed."""
        with self._lock:
            if time.monotonic() >= self._fresh_until:
                reader = InboxReader(self._engine, self._database, optional=True)
                beats = reader.read_heartbeats() if reader.connect() else []
                self._result = (combine(beats, subscriptions=(), schemes=set()), reader)
                self._fresh_until = time.monotonic() + CACHE_SECONDS
            return self._result


_get_consumer_list: Final = lru_cache(maxsize=256)(_ConsumerList)


def may_have_consumers_elsewhere(facts: Facts) -> bool:
    """Return True if the broker lists a consumer whose heartbeats were not found, or if its list is incomplete."""
    lacks_heartbeats = any(not consumer.heartbeats for consumer in facts.consumers)
    return bool(facts.destinations) and (lacks_heartbeats or bool(facts.broker_problem))


def select_inboxes(facts: Facts, engines: Mapping[str, Engine]) -> tuple[list[InboxReader], list[InboxReader]]:
    """Return readers for the outbox's further consumers in these databases, and the readers that have failed."""
    lists = {name: _get_consumer_list(engine, name) for name, engine in engines.items()}

    selected = []
    unread = []
    for name, (candidates, reader) in require_all(map_concurrently(_ConsumerList.read, lists)).items():
        consumers = {candidate.name for candidate in candidates if _is_further_consumer(candidate, facts)}
        if consumers:
            selected.append(InboxReader(engines[name], name, optional=True, only_consumers=consumers))
        elif reader.is_unread:
            unread.append(reader)

    return selected, unread


def _is_further_consumer(candidate: ConsumerFacts, facts: Facts) -> bool:
    if any(known.name == candidate.name and known.heartbeats for known in facts.consumers):
        return False

    for listed in facts.consumers:
        if listed.name == candidate.name or (listed.is_queue_only and listed.queue == candidate.queue):
            return True

    if not facts.broker_problem:
        return False

    adapter = find_adapter(candidate.heartbeats[0].report.broker)
    event_destinations = [name for name in facts.destinations if not is_task(name)]
    return adapter is None or any(adapter.may_route(name, candidate.source) for name in event_destinations)
