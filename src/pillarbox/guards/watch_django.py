"""Count the events of an ``atomic`` block, and keep the server from separating them from the block's other writes.

The guard must also see the statements before the first ``add``, so every process imports this module. It therefore
must not import SQLAlchemy.
"""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from django.db import DatabaseError

from pillarbox.db.transaction_ends import (
    ROLLS_BACK_ON_TIMEOUT_SQL,
    RollbackScope,
    commits_or_rolls_back,
    ends_mysql_transaction,
    find_mysql_rollback_scope,
)
from pillarbox.errors import ImplicitCommitError
from pillarbox.frameworks.django.private_django import is_test_case_block
from pillarbox.support import faultpoints

if TYPE_CHECKING:
    from pillarbox.core.outbox.ordering import AddCall


def is_atomic(db: Any) -> bool:
    """Return True inside an ``atomic`` block.

    The block that a TestCase opens does not count, because it does not exist in production.
    """
    return bool(db.atomic_blocks) and not is_test_case_block(db.atomic_blocks[-1])


@dataclass(frozen=True, slots=True)
class TransactionTotals:
    """The number and total size of the events that a transaction has added so far.

    Each call of ``add_all`` registers a new instance as an ``on_commit`` callback. If a savepoint rolls back, Django
    drops its callbacks, so the totals roll back too.
    """

    test_savepoint: str | None  # In a Django TestCase, the savepoint that counts as the transaction.
    events: int
    size: int
    is_first: bool
    add_calls: list[AddCall] = field(default_factory=list)  # This call, until the commit. Empty on SQLite.
    task_ids: list[str] = field(default_factory=list)  # The Celery tasks that this call of `add_all` stored.

    @classmethod
    def after_adding(cls, db: Any, *, added_events: int, added_size: int) -> TransactionTotals:
        # A TestCase wraps the test in atomic blocks. The first savepoint inside them counts as the transaction.
        test_depth = sum(is_test_case_block(block) for block in db.atomic_blocks)
        savepoint = db.savepoint_ids[test_depth - 1] if test_depth else None

        callbacks = (callback for _, callback, _ in reversed(db.run_on_commit) if isinstance(callback, cls))
        previous = next(callbacks, None)

        events = 0
        size = 0
        if previous and previous.test_savepoint == savepoint:
            events = previous.events
            size = previous.size

        return cls(savepoint, events=events + added_events, size=size + added_size, is_first=not events)

    def __call__(self) -> None:
        if self.is_first:
            faultpoints.reach("outbox.after-commit")


def record_task_id(db: Any, task_id: str) -> None:
    """Note that the last call of ``add_all`` stored this task. A commit or a rollback removes the note."""
    for _, callback, _ in reversed(db.run_on_commit):
        if isinstance(callback, TransactionTotals):
            callback.task_ids.append(task_id)
            return


def find_uncommitted_task_ids(db: Any) -> set[str]:
    callbacks = [callback for _, callback, _ in db.run_on_commit if isinstance(callback, TransactionTotals)]
    return {task_id for totals in callbacks for task_id in totals.task_ids}


def record_process(connection: Any, **_: Any) -> None:
    """Note which process has opened a connection. Django calls this for each new one."""
    connection.pillarbox_pid = os.getpid()


def can_commit_alone(db: Any) -> bool:
    """Return whether a new ``atomic`` block on this database would safely commit. This does not connect."""
    if db.connection is None:
        return bool(db.settings_dict["AUTOCOMMIT"])

    is_inherited = getattr(db, "pillarbox_pid", os.getpid()) != os.getpid()  # The parent process uses the same socket.
    is_in_test_case = db.in_atomic_block
    return (db.autocommit or is_in_test_case) and not is_inherited


def refuse_early_end(db: Any, statement: str) -> None:
    """Refuse a statement that would end the transaction of an ``atomic`` block that has events (PB-023)."""
    ends_transaction = ends_mysql_transaction if db.vendor == "mysql" else commits_or_rolls_back
    if is_atomic(db) and ends_transaction(statement) and _has_events(db):
        first_words = " ".join(statement.split()[:2])
        raise ImplicitCommitError(
            f"{first_words} would commit the events of this atomic() block early.",
            fix="Run DDL outside the block, and let atomic() end the transaction.",
        )


def install_mysql_guard(connection: Any, **_: Any) -> None:
    """Watch a new MySQL connection for rollbacks by the server, which then starts a transaction unnoticed by Django."""
    if connection.vendor == "mysql" and _guard_statement not in connection.execute_wrappers:
        # Insert at the front, because execute_wrapper() removes the last item of this list when its block ends.
        connection.execute_wrappers.insert(0, _guard_statement)


def _guard_statement(execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    db = context["connection"]
    try:
        return execute(sql, parameters, many, context)
    except DatabaseError as error:
        if db.in_atomic_block and _has_rolled_back(db, error):
            db.on_commit(_rolled_back_marker)
            if _has_events(db):
                db.needs_rollback = True  # Later writes must not commit without the lost events.
        raise


def _has_rolled_back(db: Any, error: DatabaseError) -> bool:
    """Return whether MySQL has rolled back the whole transaction after this error."""
    scope = find_mysql_rollback_scope(error)
    if scope is not RollbackScope.DEPENDS_ON_SETTING:
        return scope is RollbackScope.TRANSACTION

    # The driver's own cursor keeps this query out of the application's query log and `assertNumQueries`.
    with db.wrap_database_errors, closing(db.connection.cursor()) as cursor:
        cursor.execute(ROLLS_BACK_ON_TIMEOUT_SQL)
        (rolls_back,) = cursor.fetchone()
    return bool(rolls_back)


def _has_events(db: Any) -> bool:
    return any(isinstance(callback, TransactionTotals) for _, callback, _ in db.run_on_commit)


def was_rolled_back(db: Any) -> bool:
    """Return whether `_guard_statement` saw MySQL roll back the transaction, which Django does not notice."""
    for _, callback, _ in reversed(db.run_on_commit):
        if callback is _rolled_back_marker:
            return True
        if isinstance(callback, TransactionTotals):  # That call of `add_all` has checked the earlier callbacks.
            break

    return False


def _rolled_back_marker() -> None:
    """Do nothing. This is registered as an ``on_commit`` callback to mark a transaction that the server rolled back."""
