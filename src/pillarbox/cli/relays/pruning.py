"""Retention beside a relay (`retention.by_relay`): a pruner on a thread and connections of its own.

Every relay has one, and the pruners' own lock lets one of them work at a time. Its trouble is not the relay's: it is
logged, and tried again after `retention.interval`.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from pillarbox.cli.loading import load_archive
from pillarbox.config import Config
from pillarbox.errors import PillarboxError
from pillarbox.logs import get_logger
from pillarbox.relay_factory import open_pruning_engine, prune_rules

if TYPE_CHECKING:
    from pillarbox.retention.pruner import PruneRules

log = get_logger("pillarbox.prune")

_LAST_STEP = 10.0  # seconds for the step under way when the relay ends; a step is some milliseconds


class PrunedCount:
    """How many events this process has removed."""

    def __init__(self) -> None:
        self.events = 0


@contextmanager
def pruning(config: Config, pruned: PrunedCount) -> Iterator[None]:
    """Prune for the length of the block, if so configured. ObjectImportError (PB-051): the archive is no function."""
    if not config.retention.by_relay:
        yield
        return
    rules = prune_rules(config, load_archive(config.retention.archive))
    stopping = threading.Event()
    thread = threading.Thread(target=_run, args=(config, rules, stopping, pruned), name="pillarbox-pruner", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join(_LAST_STEP)


def _run(config: Config, rules: PruneRules, stopping: threading.Event, pruned: PrunedCount) -> None:
    while not stopping.is_set():
        try:
            _prune(config, rules, stopping, pruned)
        except PillarboxError as error:
            log.error("pruning failed, trying again in %g s: %s", rules.interval, error)
            stopping.wait(rules.interval)


def _prune(config: Config, rules: PruneRules, stopping: threading.Event, pruned: PrunedCount) -> None:
    from pillarbox.retention.pruner import Pruner

    with open_pruning_engine(config) as engine:
        pruner = Pruner(engine, rules)
        try:
            pause = 0.0
            while not stopping.wait(pause):
                step = pruner.step()
                pruned.events += step.removed
                pause = step.pause
        finally:
            pruner.close()
