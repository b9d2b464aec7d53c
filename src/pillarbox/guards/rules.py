"""The table of all guards, and the functions through which SQLAlchemy's and Django's connections run them.

To add a rule for both frameworks, write its function in this file or import it, and add a `Rule` with that hook:

    def refuse_truncate(watched: WatchedConnection, statement: Statement) -> None:
        if statement.command == "truncate" and watched.history.calls:
            raise TransactionError("TRUNCATE must not follow add().")

    Rule("PB-0xx", "No TRUNCATE follows an event.", before_statement=refuse_truncate),

``tests/integration/guards/test_rules.py`` runs each rule on a session, a connection, a Django view, and the handlers of
both frameworks. No rule sees the statements on a driver's own connection or cursor.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any, Final, Literal, NamedTuple

from pillarbox.guards.adding import still_open
from pillarbox.guards.handling import other_connections
from pillarbox.guards.handling.scope import find_scope
from pillarbox.guards.history import After, StatementCheck, TransactionCheck, WatchedConnection
from pillarbox.guards.statement import Statement


class Rule(NamedTuple):
    """One guard. A hook raises an error to refuse the step that it precedes.

    Attributes:
        only: Where the hooks run, by default everywhere: once a transaction has "events", in or after a "handler",
            or on "sqlite". Most transactions then run no hook at all.
        started_by: The module that applies a rule without hooks, to the transactions that need it.
        gaps: Where the rule does not apply, and why that is intended.
    """

    code: str
    promise: str
    before_statement: StatementCheck | None = None
    before_add: TransactionCheck | None = None
    before_commit: TransactionCheck | None = None
    only: Literal["events", "handler", "sqlite"] | None = None
    started_by: str = ""
    gaps: str = ""


RULES: Final = (
    # A transaction that has events
    Rule(
        "PB-020",
        "An event needs a transaction.",
        before_add=still_open.require_transaction,
        gaps="Django also needs an atomic() block, and refuses a receiver whose save() has committed (after_save.py).",
    ),
    Rule(
        "PB-021",
        "An event and its data are in one database.",
        started_by="adding/one_database.py",
        gaps="Django has no session that spans databases, so it requires using=. A mirror's writes are judged by their"
        " text (replicas.py).",
    ),
    Rule(
        "PB-023",
        "No statement ends a transaction that has events.",
        before_statement=still_open.refuse_early_end,
        before_add=partial(still_open.check_still_open, cause="A statement since the last add"),
        before_commit=partial(still_open.check_still_open, cause="A statement before this commit"),
        only="events",
        gaps="Only PyMySQL and aiomysql reveal a commit in a stored procedure, and only afterwards.",
    ),
    Rule(
        "PB-024",
        "On SQLite, releasing a savepoint does not commit an event.",
        before_statement=still_open.notice_unsafe_savepoint,
        before_add=still_open.refuse_unsafe_savepoint,
        only="sqlite",
    ),
    Rule("PB-025", "A transaction's events have a limited size.", started_by="core/outbox/drafts.py"),
    Rule(
        "PB-028",
        "A forked process adds no event on its parent's connection.",
        started_by="adding/forking.py",
        gaps="Django has no pool that could replace the connection. Its documentation says to close it before a fork.",
    ),
    Rule(
        "PB-029",
        "A transaction that has lost a write gets no event.",
        before_add=still_open.refuse_after_rollback,
    ),
    Rule(
        "PB-029",
        "A transaction that has lost an event does not commit.",
        before_add=still_open.refuse_after_failed_add,
        before_commit=still_open.check_events_exist,
        only="events",
        gaps="Django rolls a broken block back without an error, as after a caught error of the ORM or a deadlock.",
    ),
    Rule(
        "PB-032",
        "Events that nobody commits or rolls back are reported.",
        started_by="adding/discarded_events.py",
        gaps="An atomic() block always commits or rolls back, so Django needs no such rule.",
    ),
    Rule("PB-037", "An overtaken event is moved, or its transaction fails.", started_by="core/outbox/ordering.py"),
    # The transaction of a handler, or of a function with @once
    Rule("PB-022", "A handler's session stops working when its call ends.", started_by="handling/scope.py"),
    Rule(
        "PB-040",
        "The state of a connection reaches no other event.",
        started_by="handling/connection_state.py",
        gaps="A setting that a stored function changes is not seen.",
    ),
    Rule(
        "PB-043",
        "A handler does not end its transaction.",
        started_by="handling/transaction_guard.py",
        gaps="Only a session's commit() is deferred (deferred_commit.py), because atomic() blocks nest. In Django's"
        " @once, the inbox record reveals a COMMIT afterwards (PB-054).",
    ),
    Rule(
        "PB-061",
        "A handler leaves no uncommitted writes in a second session.",
        started_by="handling/second_sessions.py",
        gaps="Django has no sessions.",
    ),
    Rule(
        "PB-064",
        "A handler does not write to its database on a second connection.",
        before_statement=other_connections.check_statement,
        before_commit=other_connections.check_commit,
        only="handler",
        gaps="MySQL and SQLite count a change to a temporary table as a write.",
    ),
)


@cache
def _select_hooks(name: str, has_events: bool, has_met_handler: bool, vendor: str) -> tuple[Any, ...]:
    """Each caller computes the arguments itself, because a helper would cost every statement another call."""
    applies = {None: True, "events": has_events, "handler": has_met_handler, "sqlite": vendor == "sqlite"}
    return tuple(hook for rule in RULES if applies[rule.only] and (hook := getattr(rule, name)))


def before_statement(watched: WatchedConnection, statement: Statement, pending: list[After]) -> None:
    """Check and record a statement. Pass ``pending`` to `after_statement`, also if this function raises."""
    history = watched.history
    has_events, has_met_handler = bool(history.calls or history.early_end), bool(history.notes or find_scope())
    hooks = _select_hooks("before_statement", has_events, has_met_handler, watched.vendor)
    for check in (*hooks, *history.checks, *watched.checks):
        if after := check(watched, statement):
            pending.append(after)

    history.count += 1
    history.last_effects[statement.effect] = history.count
    if statement.savepoint:
        history.follow_savepoint(*statement.savepoint)


def after_statement(pending: list[After], error: BaseException | None) -> None:
    """Run the functions that the checks have returned. If one raises, call this again with its error."""
    while pending:
        pending.pop()(error)


def before_add(watched: WatchedConnection) -> None:
    history = watched.history
    has_events, has_met_handler = bool(history.calls or history.early_end), bool(history.notes or find_scope())
    hooks = _select_hooks("before_add", has_events, has_met_handler, watched.vendor)
    for check in hooks:
        check(watched)


def before_commit(watched: WatchedConnection) -> None:
    """Raise an error if the transaction must not commit. The caller must then roll back."""
    history = watched.history
    has_events, has_met_handler = bool(history.calls or history.early_end), bool(history.notes or find_scope())
    hooks = _select_hooks("before_commit", has_events, has_met_handler, watched.vendor)
    try:
        for check in (*hooks, *history.commit_steps):
            check(watched)
    finally:
        history.end("commit")
