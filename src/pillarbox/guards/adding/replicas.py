"""Tell Django's read replicas from aliases that write. Both can have ``TEST["MIRROR"]``, so their statements decide.

An ``atomic`` block on a mirror counts as a transaction from its first write.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Any

from django.db import connections

from pillarbox.errors import EngineMismatchError
from pillarbox.guards.history import WatchedConnection
from pillarbox.guards.statement import WRITES, Statement
from pillarbox.guards.watch_django import is_atomic, watch


def is_replica(db: Any, outbox_aliases: Container[str]) -> bool:
    """Return True for a mirror that has no outbox, and whose open block has not written."""
    is_mirror = db.settings_dict.get("TEST", {}).get("MIRROR")  # An alias that was added at run time may lack TEST.
    return bool(is_mirror) and db.alias not in outbox_aliases and not watch(db).history.has_seen(*WRITES)


def forbid_writes_on_replicas(outbox_aliases: Container[str]) -> None:
    """Note that an event or a task is passing over the open blocks on replicas, so that these must not write later."""
    for db in connections.all(initialized_only=True):
        if is_atomic(db) and is_replica(db, outbox_aliases) and _refuse_write not in watch(db).history.checks:
            watch(db).history.checks.append(_refuse_write)


def _refuse_write(watched: WatchedConnection, statement: Statement) -> None:
    if statement.effect in WRITES:
        alias = watched.connection.alias
        raise EngineMismatchError(
            f"This atomic() block writes to {alias!r}, but an earlier event or task in it has taken that"
            " database for a read replica. A rollback of the block would not discard that event or task.",
            fix=f'List {alias!r} in PILLARBOX["DATABASES"].',
        )
