"""Refuse to consume in a copy of the inbox's database, and in a test system that has the original's broker."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import closing, suppress
from functools import partial

from pillarbox.brokers.consuming import Source
from pillarbox.brokers.durability import NotDurableError
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.consumer.transactions.shared_connections import SharedConnections
from pillarbox.core.relay.sql.broker_registry import list_names
from pillarbox.db.dialects import dialect_of
from pillarbox.db.sql.home import read_home, record_home, refuse_brokers
from pillarbox.errors import CopiedDatabaseError


def refuse_copy(broker: ResolvedBroker, connections: SharedConnections) -> None:
    """Raise CopiedDatabaseError (PB-154) or BrokerMismatchError (PB-155). Otherwise record this database."""
    if not dialect_of(connections.engine).has_server:
        return

    if description := connections.run_sql(partial(record_home, part="inbox"), writes=True):
        raise CopiedDatabaseError(description)

    home = connections.run_sql(partial(read_home, part="inbox"), writes=False)
    addresses = broker.list_addresses()
    refuse_brokers(home, addresses)

    # Another address may lead to the same broker. A source would subscribe before it knows that, so ask a publisher.
    if home.refused_brokers and addresses and broker.adapter.publisher:
        with closing(broker.for_consumer({}).publisher(timeout=20)) as publisher:
            with suppress(NotDurableError):  # That concerns only those who publish.
                publisher.open()
            refuse_brokers(home, list_names([publisher.identity()]))


def record_broker(names: Collection[str], connections: SharedConnections) -> None:
    """Record the result of `list_broker_names`, so that a copy of this database recognizes that broker."""
    if names and dialect_of(connections.engine).has_server:
        connections.run_sql(partial(record_home, part="inbox", brokers=sorted(names)), writes=True)


def list_broker_names(broker: ResolvedBroker, source: Source) -> Collection[str]:
    """Return what an open source knows about its broker. A plug-in's broker is known only by its URL."""
    identity = getattr(source, "broker_identity", None)
    return list_names([identity]) if identity else broker.list_addresses()
