"""Keep events and the caller's data in one transaction.

The rows are inserted on the caller's own connection, so the database provides the atomicity. These rules refuse the
cases in which that connection has no real transaction, or in which the transaction would end or has ended unnoticed.
"""

from __future__ import annotations

from functools import partial

from pillarbox.db.transaction_ends import ROLLS_BACK_ON_TIMEOUT_SQL, RollbackScope
from pillarbox.errors import ImplicitCommitError, NoTransactionError, UnsafeSavepointError
from pillarbox.guards.history import After, WatchedConnection, is_in_failed_transaction
from pillarbox.guards.statement import Statement


def require_transaction(watched: WatchedConnection) -> None:
    if watched.is_autocommit():
        raise NoTransactionError("The connection is in AUTOCOMMIT mode, so the event would be committed by itself.")


def notice_unsafe_savepoint(watched: WatchedConnection, statement: Statement) -> None:
    """SQLite's driver sends no BEGIN before SAVEPOINT. The savepoint is then a transaction, which RELEASE commits."""
    if statement.command == "savepoint" and watched.is_open() is False:
        watched.history.has_unsafe_savepoint = True


def refuse_unsafe_savepoint(watched: WatchedConnection) -> None:
    if watched.history.has_unsafe_savepoint:
        raise UnsafeSavepointError(
            "This session's SAVEPOINT is not inside a transaction, so releasing it would commit the event."
        )


def refuse_early_end(watched: WatchedConnection, statement: Statement) -> After | None:
    """Refuse a statement that would end a transaction with events. On MySQL, also check the result of any other."""
    history = watched.history
    if not history.calls:  # A savepoint has undone them since an early end.
        return None

    if statement.ends_transaction:
        raise ImplicitCommitError(
            f"{statement.describe(2)} was not run, because it would end a transaction that has events.",
            fix="Run DDL in a separate transaction. End this one with commit() or rollback(), or let atomic() end it."
            " For a two-phase commit, use Session(twophase=True) or begin_twophase().",
        )

    if watched.vendor != "mysql":
        return None

    if statement.command == "call":  # The procedure can commit or roll back.
        history.is_in_doubt = True
    return partial(_check_after_statement, watched, statement)


def _check_after_statement(watched: WatchedConnection, statement: Statement, error: BaseException | None) -> None:
    if error is None and watched.history.has_pending_events:
        check_still_open(watched, statement.describe(2))


def check_still_open(watched: WatchedConnection, cause: str) -> None:
    """If the driver reports that no transaction is open, roll back, and say which events were committed.

    The report can be wrong, for example behind a proxy, and a connection sees its own uncommitted rows. So only the
    events that still exist after a rollback count as committed. The commit is refused in either case.
    """
    history = watched.history
    if history.has_pending_events and watched.is_open() is False:
        message = f"{cause} ended the transaction."
        history.early_end = partial(ImplicitCommitError, message)  # This stays if a query below fails.
        visible_count = len(_find_stored_events(watched))
        watched.driver.rollback()
        history.early_end = _describe_early_end(message, _find_stored_events(watched), visible_count)

    if history.early_end is not None:
        raise history.early_end()


def _describe_early_end(message: str, committed_ids: list[str], visible_count: int) -> partial[ImplicitCommitError]:
    count = len(committed_ids)
    if count < visible_count:
        return partial(
            ImplicitCommitError,
            "The server reported that no transaction was open, although one was. Pillarbox cannot detect implicit "
            f"commits on this connection, so it rolled the transaction back; {count} of its events were committed.",
            fix="Connect directly to the database, or through a proxy that forwards the transaction status flag.",
        )

    if not committed_ids:
        return partial(ImplicitCommitError, f"{message} None of its events were committed.")

    ids = ", ".join(committed_ids[:5]) + (", …" if count > 5 else "")
    return partial(
        ImplicitCommitError,
        f"{message} The earlier writes are committed, including {count} event(s) ({ids}). Later writes are not part of"
        " that transaction.",
    )


def was_rolled_back_by_server(watched: WatchedConnection) -> bool:
    """Return whether MySQL has rolled back after an error. The next statement silently begins a new transaction."""
    scope = watched.history.rollback_scope
    if scope is RollbackScope.DEPENDS_ON_SETTING:
        return bool(watched.query(ROLLS_BACK_ON_TIMEOUT_SQL)[0][0])
    return scope is RollbackScope.TRANSACTION


def refuse_after_rollback(watched: WatchedConnection) -> None:
    if was_rolled_back_by_server(watched):
        raise watched.aborted_error(
            "A deadlock or a lock timeout has rolled this transaction back, and its error was caught. Your earlier"
            " writes may be lost.",
            fix="Roll back, or leave the outermost atomic() block, and run the whole transaction again.",
        )


def check_events_exist(watched: WatchedConnection) -> None:
    """Check that the events still exist after a stored procedure, or after a database error that the caller caught."""
    refuse_after_failed_add(watched)
    history = watched.history
    if not (history.calls and history.is_in_doubt):
        return

    event_count, _size = history.totals
    if lost_count := event_count - len(_find_stored_events(watched)):
        raise watched.aborted_error(
            "A statement failed in this transaction and its error was caught, or a stored procedure ran ROLLBACK. "
            f"The server has rolled back {lost_count} event(s) and the data that was written with them.",
            fix="Let that error end the transaction, or wrap the statement in session.begin_nested() or an inner "
            "atomic(). Call such a procedure in a separate transaction.",
        )


def refuse_after_failed_add(watched: WatchedConnection) -> None:
    calls = watched.history.calls
    if calls and calls[-1].has_failed:
        raise watched.aborted_error("This transaction cannot be committed, because an earlier add() failed.")


def _find_stored_events(watched: WatchedConnection) -> list[str]:
    find = watched.history.find_stored_events
    assert find is not None
    try:
        return find(watched)
    except Exception as error:
        if is_in_failed_transaction(error):
            return []
        raise
