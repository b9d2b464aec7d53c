"""Create the engine and the settings for deleting old events."""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, cast

from sqlalchemy import Engine

from pillarbox.db.connections.engines import Timeouts, create_own_engine
from pillarbox.errors import ObjectImportError
from pillarbox.wiring.databases import open_checked_engine, resolve_database

if TYPE_CHECKING:
    from pillarbox.brokers.database.connection import Location
    from pillarbox.core.retention.background import BackgroundPruner
    from pillarbox.core.retention.pruner import ArchiveFunction, PruneSettings
    from pillarbox.support.config import Config


def open_pruning_engine(config: Config) -> AbstractContextManager[Engine]:
    """Like `open_checked_engine`, but with a lock timeout of one second, so pruning rarely blocks other work."""
    return open_checked_engine(config, pool_size=2, timeouts=Timeouts(lock=1))


def load_archive_function(path: str | None) -> ArchiveFunction | None:
    """Import the function that `retention.archive` names. Return None if the setting is not a `module:function` path.

    Raises:
        ObjectImportError: The object cannot be imported or is not callable (PB-051).
    """
    from pillarbox.support.config.import_path import import_object

    if path is None or ":" not in path:
        return None

    function = import_object(path)
    if not callable(function):
        raise ObjectImportError(f"{path} is a {type(function).__name__}, not a function.")
    return cast("ArchiveFunction", function)


def prune_settings(config: Config, archive_function: ArchiveFunction | None = None) -> PruneSettings:
    """Build the pruner's settings. If ``retention.archive`` names a function, pass it as ``archive_function``."""
    from pillarbox.core.retention.policy import RetentionPeriods
    from pillarbox.core.retention.pruner import ARCHIVE_TO_TABLE, PruneSettings

    retention = config.retention
    archive = ARCHIVE_TO_TABLE if retention.archive == ARCHIVE_TO_TABLE else archive_function
    keep = RetentionPeriods(sent=retention.keep, dead=retention.keep_dead)
    return PruneSettings(
        keep,
        rate=retention.rate,
        batch=retention.batch,
        interval=retention.interval,
        archive=archive,
        minimal_row_image=retention.minimal_row_image,
    )


def create_pruner(config: Config, relay_id: str, database_broker: Location | None) -> BackgroundPruner | None:
    """Create a relay's pruner, unless the settings turn it off. It also prunes ``database_broker``, if given."""
    from pillarbox.brokers.database import maintenance
    from pillarbox.core.retention.background import BackgroundPruner

    if not config.retention.by_relay:
        return None

    settings = prune_settings(config, load_archive_function(config.retention.archive))
    database = resolve_database(config)
    prefix = config.table_prefix
    create_engine = partial(create_own_engine, database, pool_size=1, timeouts=Timeouts(lock=1), table_prefix=prefix)
    prune_broker = partial(maintenance.prune, database_broker) if database_broker else None
    return BackgroundPruner(create_engine, settings, relay_id, prune_broker)
