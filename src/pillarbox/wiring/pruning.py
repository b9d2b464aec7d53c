"""Create the engine and the relay's pruner for deleting old events."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING

from sqlalchemy import Engine

from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.wiring.brokers import resolve_broker
from pillarbox.wiring.databases import open_checked_engine, resolve_database

if TYPE_CHECKING:
    from pillarbox.brokers.database.connection import Location
    from pillarbox.core.retention.background import BackgroundPruner
    from pillarbox.core.retention.consumer_delays import ConsumerDelays
    from pillarbox.support.config import Config


def open_pruning_engine(config: Config) -> AbstractContextManager[Engine]:
    """Like `open_checked_engine`, but with a lock timeout of one second, so pruning rarely blocks other work."""
    return open_checked_engine(config, pool_size=2, timeouts=Timeouts(lock=1))


def create_delays(config: Config) -> ConsumerDelays:
    """Create what tells a pruner how far consumers are behind. Without a broker, it asks the outbox's database."""
    from pillarbox.core.retention.consumer_delays import ConsumerDelays

    with_broker = config.model_copy(update={"broker": config.broker or "database"})
    return ConsumerDelays(config.retention.keep, partial(resolve_broker, with_broker))


def create_pruner(config: Config, relay_id: str, database_broker: Location | None) -> BackgroundPruner | None:
    """Create a relay's pruner, unless the settings turn it off. It also prunes ``database_broker``, if given."""
    from pillarbox.brokers.database.sql import maintenance
    from pillarbox.core.retention.background import BackgroundPruner

    if not config.retention.by_relay:
        return None

    database = resolve_database(config)
    prefix = config.table_prefix
    create_engine = partial(create_own_engine, database, pool_size=1, timeouts=Timeouts(lock=1), table_prefix=prefix)
    prune_broker = partial(maintenance.prune, database_broker) if database_broker else None
    return BackgroundPruner(create_engine, config.retention, relay_id, create_delays(config), prune_broker)
