"""Apply ``core/outbox/ordering.py`` to a Django connection: notice writes after ``add``, and act before the commit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

from django.db import Error

from pillarbox.core.outbox import ordering
from pillarbox.core.outbox.ordering import AddCall
from pillarbox.frameworks.django.executor import CursorExecutor
from pillarbox.guards.watch_django import TransactionTotals, refuse_early_end


def watch_order(db: Any) -> None:
    """Watch this connection's statements and commits from now on. A second call has no effect."""
    if _notice_statement not in db.execute_wrappers:
        # Insert at the front, because execute_wrapper() removes the last item of this list when its block ends.
        db.execute_wrappers.insert(0, _notice_statement)

    # Django has no hook before a commit. This replaces the method of one connection, which belongs to one thread.
    if getattr(db.commit, "func", None) is not _keep_order_and_commit:
        db.commit = partial(_keep_order_and_commit, db, db.commit)


def _find_totals(db: Any) -> Iterator[TransactionTotals]:
    """Yield an item for each call of ``add`` that has not been rolled back, starting with the newest."""
    return (callback for _, callback, _ in reversed(db.run_on_commit) if isinstance(callback, TransactionTotals))


def _find_calls(db: Any) -> Iterator[AddCall]:
    return (call for totals in _find_totals(db) for call in totals.add_calls)


def _notice_statement(execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    db = context["connection"]
    if db.run_on_commit:
        statement = str(sql)
        refuse_early_end(db, statement)
        ordering.notice_write(_find_calls(db), statement)
        if ordering.changes_database(statement):
            with db.cursor() as cursor:
                ordering.record_database(CursorExecutor(cursor), _find_calls(db))

    return execute(sql, parameters, many, context)


def _keep_order_and_commit(db: Any, commit: Callable[[], None]) -> None:
    if not db.in_atomic_block:  # Django refuses a commit inside a block.
        try:
            _keep_order(db)
        except BaseException:
            _roll_back(db)  # After most errors, atomic() would only turn autocommit back on, which commits on MySQL.
            raise

    commit()


def _keep_order(db: Any) -> None:
    newest_first: list[AddCall] = []
    for totals in _find_totals(db):
        newest_first += totals.add_calls
        totals.add_calls.clear()  # If autocommit is off, Django keeps the callbacks after the commit.

    if newest_first and newest_first[-1].precedes_write:
        # The driver's own cursor is faster, and keeps these statements out of `assertNumQueries`.
        with db.wrap_database_errors, closing(db.connection.cursor()) as cursor:
            ordering.keep_order(CursorExecutor(cursor), newest_first[::-1])


def _roll_back(db: Any) -> None:
    try:
        db.rollback()
    except Error:
        db.close()  # The connection is broken, so the server rolls back.
