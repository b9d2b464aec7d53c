"""Spread a Kafka topic's keys over its added partitions, for `pillarbox use-partitions`.

A key that moves keeps its order only if all its published events have been read. A busy topic never gets there, so this
takes all leases, which pauses the relays. Events in flight are published again, and the inbox discards the duplicates.
"""

from __future__ import annotations

import secrets
import time
from contextlib import closing
from functools import partial
from typing import Final, cast

from sqlalchemy import Connection

from pillarbox.brokers.partitioning import PartitionCounter
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.brokers.subscriptions import TEMPORARY_PREFIX, KnownConsumers, Subscription
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.core.relay.sql import broker_registry, leases, topic_partitions
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql.audit_log import OpenAuditEntry
from pillarbox.errors import ConfigError, UnsafeRepairError
from pillarbox.events.destination import Destination
from pillarbox.support.config import Config
from pillarbox.wiring.brokers import require_broker, resolve_broker
from pillarbox.wiring.databases import open_tables

_PAUSE_SECONDS: Final = 30  # The relays resume after this time, even if the command is killed.
_POLL_SECONDS: Final = 0.5
_SMALL_LAG_SECONDS: Final = 10.0  # The relays are paused only for consumers that are at most this far behind.
_FIX: Final = "Let each group catch up, or delete an unused one. With --force, a key's events can lose their order."


def use_partitions(config: Config, topic: str, *, timeout: float, force: bool, by: str, reason: str) -> int:
    """Wait up to ``timeout`` seconds for the topic's groups, use all its partitions, and return their number.

    Raises:
        ConfigError: The broker is not Kafka, or no relay has published to the topic (PB-001).
        BrokerMismatchError: The outbox publishes to another broker (PB-155).
        UnsafeRepairError: A group has not read the old events, or that cannot be checked (PB-136).
    """
    require_broker(config)
    broker = resolve_broker(config)
    with open_tables(config) as transactions:
        count = transactions.read(topic_partitions.read_counts).get(topic)
        if broker.scheme != "kafka" or count is None:
            raise ConfigError(f"No relay has published to a Kafka topic {topic!r}.", fix="Check the name and --broker.")

        total = _count_partitions(transactions, broker, topic)
        if total == count.used:
            return total

        owner = f"use-partitions-{secrets.token_hex(8)}"
        try:
            if not force:
                _pause_until_read(transactions, broker, topic, owner, deadline=time.monotonic() + timeout)

            entry = OpenAuditEntry("use-partitions", topic, by, reason)
            transactions.write(partial(_record, entry=entry, total=total, owner=None if force else owner))
        finally:
            transactions.write(partial(leases.end_leases, owner=owner))
    return total


def _count_partitions(transactions: Transactions, broker: ResolvedBroker, topic: str) -> int:
    with closing(broker.publisher(timeout=20)) as publisher:
        publisher.open()
        record = transactions.read(broker_registry.read_record)
        broker_registry.check_broker(record, publisher.identity(), connected=True)
        return cast("PartitionCounter", publisher).count_partitions(topic)


def _pause_until_read(
    transactions: Transactions, broker: ResolvedBroker, topic: str, owner: str, deadline: float
) -> None:
    """Return once ``owner`` has all leases, and no group has unread messages."""
    known = [(beat.consumer, topic) for beat in transactions.read(heartbeats.read) if topic in beat.report.sources]
    is_paused = False
    while True:
        behind = _list_groups_behind(broker, topic, known)
        if is_paused and not behind:
            return

        if behind and time.monotonic() >= deadline:
            groups = ", ".join(f"{group.consumer} ({group.waiting:,})" for group in behind)
            raise UnsafeRepairError(f"These groups have unread events in {topic!r}: {groups}.", fix=_FIX)

        is_paused = all(group.oldest_age is not None and group.oldest_age <= _SMALL_LAG_SECONDS for group in behind)
        change_leases = partial(leases.take_all, seconds=_PAUSE_SECONDS) if is_paused else leases.end_leases
        transactions.write(partial(change_leases, owner=owner))
        time.sleep(_POLL_SECONDS)


def _list_groups_behind(broker: ResolvedBroker, topic: str, known: KnownConsumers) -> list[Subscription]:
    report = broker.load("subscriptions")([Destination(topic)], known, timeout=_PAUSE_SECONDS / 2)
    if report.problem:
        raise UnsafeRepairError(f"The groups of {topic!r} cannot be checked: {report.problem}.", fix=_FIX)

    unread = [group for group in report.subscriptions if group.waiting]
    return [group for group in unread if group.members or not group.consumer.startswith(TEMPORARY_PREFIX)]


def _record(connection: Connection, entry: OpenAuditEntry, total: int, owner: str | None) -> None:
    if owner and set(leases.lock_owners(connection)) != {owner}:
        raise UnsafeRepairError("The relays resumed too early, so nothing has changed.", fix="Run the command again.")

    topic_partitions.record_counts(connection, {entry.subject: (total, True)})
    entry.record(connection, total, detail=None if owner else "forced")
