"""Create the engine and the settings for deleting old events."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, cast

from sqlalchemy import Engine

from pillarbox.db.connections.engines import Timeouts
from pillarbox.errors import ObjectImportError
from pillarbox.wiring.databases import open_checked_engine

if TYPE_CHECKING:
    from pillarbox.config import Config
    from pillarbox.retention.pruner import ArchiveFunction, PruneSettings


def open_pruning_engine(config: Config) -> AbstractContextManager[Engine]:
    """Like `open_checked_engine`, but with a lock timeout of one second, so pruning rarely blocks other work."""
    return open_checked_engine(config, pool_size=2, timeouts=Timeouts(lock=1))


def load_archive_function(path: str | None) -> ArchiveFunction | None:
    """Import the function that `retention.archive` names. Return None if the setting is not a `module:function` path.

    Raises:
        ObjectImportError: The object cannot be imported or is not callable (PB-051).
    """
    from pillarbox.config.import_path import import_object

    if path is None or ":" not in path:
        return None
    function = import_object(path)
    if not callable(function):
        raise ObjectImportError(f"{path} is a {type(function).__name__}, not a function.")
    return cast("ArchiveFunction", function)


def prune_settings(config: Config, archive_function: ArchiveFunction | None = None) -> PruneSettings:
    """Build the pruner's settings. If ``retention.archive`` names a function, pass it as ``archive_function``."""
    from pillarbox.retention.policy import RetentionPeriods
    from pillarbox.retention.pruner import ARCHIVE_TO_TABLE, PruneSettings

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
