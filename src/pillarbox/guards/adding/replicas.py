"""Tell a read replica from an alias that writes. Both can have ``TEST["MIRROR"]``, so only their statements differ.

An ``atomic`` block on a mirror counts as a transaction from its first write. The markers are ``on_commit`` callbacks,
which Django removes when the block ends.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.db import connections

from pillarbox.errors import EngineMismatchError
from pillarbox.guards.statement import looks_like_read
from pillarbox.guards.watch_django import is_atomic


def install_mirror_guard(connection: Any, **_: Any) -> None:
    """Watch the statements of a new connection, if it is a mirror."""
    if _is_mirror(connection) and _guard_statement not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _guard_statement)  # `execute_wrapper()` removes the last item.


def is_replica(db: Any) -> bool:
    """Return True for a mirror that has no outbox, and whose open block has not written."""
    from pillarbox.frameworks.django import conf

    return _is_mirror(db) and db.alias not in conf.current().databases and not _has_marker(db, _written)


def forbid_writes_on_replicas() -> None:
    """Note that an event or a task is passing over the open blocks on replicas, so that these must not write later."""
    for db in connections.all(initialized_only=True):
        if is_atomic(db) and is_replica(db) and not _has_marker(db, _passed_over):
            db.on_commit(_passed_over)


def _is_mirror(db: Any) -> bool:
    return bool(db.settings_dict.get("TEST", {}).get("MIRROR"))  # An alias that was added at run time may lack TEST.


def _guard_statement(execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    db = context["connection"]
    if is_atomic(db) and not _has_marker(db, _written) and not looks_like_read(str(sql)):
        if _has_marker(db, _passed_over):
            raise EngineMismatchError(
                f"This atomic() block writes to {db.alias!r}, but an earlier event or task in it has taken that"
                " database for a read replica. A rollback of the block would not discard that event or task.",
                fix=f'List {db.alias!r} in PILLARBOX["DATABASES"].',
            )
        db.on_commit(_written)

    return execute(sql, parameters, many, context)


def _has_marker(db: Any, marker: Callable[[], None]) -> bool:
    return any(callback is marker for _, callback, _ in db.run_on_commit)


def _written() -> None:
    """Mark a block that has written."""


def _passed_over() -> None:
    """Mark a block that an event or a task has not joined."""
