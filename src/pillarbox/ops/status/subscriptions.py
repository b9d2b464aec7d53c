"""Collect the state of an outbox's consumers from their heartbeats and from the broker.

The broker is queried with a timeout, and its answer is cached. If it does not answer, the status says what is missing.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from datetime import datetime, timedelta
from functools import lru_cache, partial
from typing import Final

from pillarbox.brokers.database.connection import BrokerDatabase
from pillarbox.brokers.registry import find_adapter
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.brokers.subscriptions import Destinations, KnownConsumers, SubscriptionReport
from pillarbox.core.inbox.sql.heartbeats import Heartbeat
from pillarbox.db.migrations.revision import find_outdated_tables
from pillarbox.db.sql.backlog import OTHER_DESTINATIONS
from pillarbox.errors import PillarboxError
from pillarbox.events.destination import Destination, is_task
from pillarbox.ops.sql.consumer_health import ConsumerFacts, combine, group_by_source
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.text.i18n import gettext
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.ops")

_MAX_DESTINATIONS: Final = 100
CACHE_SECONDS: Final = 2.0
_FAILURE_CACHE_SECONDS: Final = 10.0
_STALE_SECONDS: Final = 30.0  # how long an expired answer is used by a caller that cannot wait for the next one
_REVISION_TIMEOUT_SECONDS: Final = 3.0


def add_consumers(
    facts: Facts,
    first_seen: Mapping[Destination, datetime],
    read_heartbeats: Callable[[], list[Heartbeat]],
    resolve_broker: Callable[[], ResolvedBroker],
    max_wait: float = math.inf,
) -> Facts:
    """Return the facts with each consumer's state. `first_seen` is a sample of the outbox's destinations.

    If the broker needs more than `max_wait` seconds, its query continues in the background for a later call.
    """
    from_sample = [(destination.name, at) for destination, at in first_seen.items()]
    # The statistics add the destinations that are too rare for the sample. Their rows each cover one minute.
    from_stats = [(row.destination, row.at + timedelta(minutes=1)) for row in facts.stats if row.destination]
    since: dict[str, datetime] = {}
    for name, at in from_sample + from_stats:
        since[name] = min(at, since.get(name, at))

    sampled = {destination.name for destination in first_seen}
    rare = since.keys() - sampled - {OTHER_DESTINATIONS}
    destinations = {*first_seen, *(Destination(name) for name in rare)}
    destinations = {destination for destination in destinations if not is_task(destination.name)}
    if len(destinations) > _MAX_DESTINATIONS:  # for example, because each routing key contains an ID
        destinations = {Destination(destination.name) for destination in destinations}

    heartbeats = read_heartbeats()
    started = time.monotonic()
    has_only_tasks = bool(since) and not destinations and not heartbeats
    if has_only_tasks:
        report, schemes = SubscriptionReport(), set[str]()
    else:
        report, schemes = _ask_broker(facts, sorted(destinations, key=str), heartbeats, resolve_broker, max_wait)
    seconds = time.monotonic() - started
    if report.subscriptions:
        heartbeats = read_heartbeats()  # again, because a member may have started while the broker was queried

    consumers = combine(heartbeats, report.subscriptions, schemes)
    retired_at = {row.retired_name: row.acted_at for row in reversed(facts.responses) if row.retired_name}
    retired = [consumer for consumer in consumers if _is_retired(consumer, retired_at.get(consumer.name), facts)]
    consumers = [consumer for consumer in consumers if consumer not in retired]

    consumed = set()
    for consumer in consumers:
        consumed.add(consumer.source)
        if consumer.subscription:
            consumed.update(consumer.subscription.destinations)
    unconsumed = [name for name in report.searched if name not in consumed]

    return replace(
        facts,
        destinations=since,
        consumers=consumers,
        unconsumed=[name for name in unconsumed if name not in retired_at],
        retired=[*(consumer.name for consumer in retired), *(name for name in unconsumed if name in retired_at)],
        broker_problem=report.problem,
        broker_seconds=seconds,
        broker_schemes=sorted(schemes),
    )


def add_outdated_broker(facts: Facts, resolve_broker: Callable[[], ResolvedBroker]) -> Facts:
    """Check the revision of the broker's tables, if they are in a separate database."""
    # Relays report old tables as an outage. After any other problem, another request would probably time out too.
    if facts.broker_problem and not _is_down_for_all_relays(facts):
        return facts

    try:
        broker = resolve_broker()
        if not broker.is_separate_database:
            return facts

        with closing(BrokerDatabase(broker.url, _REVISION_TIMEOUT_SECONDS, tries=1)) as database:
            outdated = database.read(partial(find_outdated_tables, part="outbox"))
    except PillarboxError as error:
        return replace(facts, broker_problem=facts.broker_problem or f"[{error.code}] {error.message}")

    if outdated is None or outdated in facts.outdated_tables:
        return facts
    return replace(facts, outdated_tables=[*facts.outdated_tables, outdated])


def _is_down_for_all_relays(facts: Facts) -> bool:
    relays = facts.active_relays()
    return bool(relays) and all(relay.state == "broker-outage" and relay.cause != "one-broker" for relay in relays)


def _is_retired(consumer: ConsumerFacts, retired_at: datetime | None, facts: Facts) -> bool:
    """Return True if an operator has retired the consumer, and it has not run since.

    A retired consumer is monitored again once it sends a heartbeat, and while the broker lists a member.
    """
    if retired_at is None or consumer.members:
        return False
    return all(beat.age > facts.age(retired_at) for beat in consumer.heartbeats)


def _ask_broker(
    facts: Facts,
    destinations: Destinations,
    heartbeats: list[Heartbeat],
    resolve_broker: Callable[[], ResolvedBroker],
    max_wait: float,
) -> tuple[SubscriptionReport, set[str]]:
    """Return the broker's report, and the URL schemes in the heartbeats that belong to this kind of broker."""
    try:
        broker = resolve_broker()
        if not broker.url:
            return SubscriptionReport(problem=gettext("no broker URL is configured (--broker URL)")), set()
    except PillarboxError as error:
        return SubscriptionReport(problem=f"[{error.code}] {error.message}"), set()

    schemes = {beat.report.broker for beat in heartbeats if find_adapter(beat.report.broker) is broker.adapter}
    if _is_down_for_all_relays(facts):
        return SubscriptionReport(problem=gettext("the relays cannot reach the broker")), schemes

    known = sorted(group_by_source([beat for beat in heartbeats if beat.report.broker in schemes]))
    if not destinations and not known:
        return SubscriptionReport(), schemes

    query = _get_query(tuple(destinations[:_MAX_DESTINATIONS]), tuple(known), _connection_key(broker))
    report = query.result(broker, max_wait)
    if len(destinations) > _MAX_DESTINATIONS:
        report = report._replace(problem=gettext("only {count} destinations were examined", count=_MAX_DESTINATIONS))
    return report, schemes


def _connection_key(broker: ResolvedBroker) -> object:
    """Distinguish equal URLs that have different databases or credentials. Options may not be hashable."""
    return broker.key, tuple((name, id(value)) for name, value in broker.connection_options.items())


class _Query:
    """One question to a broker. Concurrent callers, such as the shards of an outbox, share one answer."""

    def __init__(self, destinations: Destinations, consumers: KnownConsumers, _cache_key: object) -> None:
        self._broker: ResolvedBroker | None = None  # It keeps the IDs in the cache key from being reused.
        self._arguments = destinations, consumers
        self._lock = threading.Lock()
        self._report = SubscriptionReport()
        self._fresh_until = float("-inf")
        self._thread: threading.Thread | None = None
        self._thread_started_at = 0.0

    def result(self, broker: ResolvedBroker, max_wait: float) -> SubscriptionReport:
        if broker.adapter.subscriptions_timeout <= max_wait:
            return self._refresh(broker)

        thread = self._thread
        if thread is None or not thread.is_alive():
            thread = create_thread(target=self._refresh, args=(broker,), name="pillarbox-broker-query", daemon=True)
            self._thread_started_at = time.monotonic()
            thread.start()
            self._thread = thread

        thread.join(max(0.0, self._thread_started_at + max_wait - time.monotonic()))
        if time.monotonic() < self._fresh_until + _STALE_SECONDS:
            return self._report
        return SubscriptionReport(problem=gettext("the broker has not answered yet"))

    def _refresh(self, broker: ResolvedBroker) -> SubscriptionReport:
        with self._lock:
            self._broker = self._broker or broker
            if time.monotonic() >= self._fresh_until:
                try:
                    timeout = broker.adapter.subscriptions_timeout
                    self._report = broker.load("subscriptions")(*self._arguments, timeout=timeout)
                    self._fresh_until = time.monotonic() + CACHE_SECONDS
                except PillarboxError as error:
                    self._report = SubscriptionReport(problem=f"[{error.code}] {error.message}")
                    self._fresh_until = time.monotonic() + _FAILURE_CACHE_SECONDS
                except Exception as error:  # noqa: BLE001 - an adapter's bug must not hide the state of the outbox
                    _log.exception("the broker adapter failed to list the consumers")
                    self._report = SubscriptionReport(problem=f"{type(error).__name__}: see the log of this process")
                    self._fresh_until = time.monotonic() + _FAILURE_CACHE_SECONDS

            return self._report


_get_query: Final = lru_cache(maxsize=128)(_Query)
