"""What a rule can ask: the `History` of a transaction, and the `WatchedConnection` that it runs on."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from itertools import repeat
from operator import methodcaller
from typing import TYPE_CHECKING, Any, Final, Literal

from pillarbox.db.transaction_ends import RollbackScope, find_mysql_rollback_scope
from pillarbox.errors import ImplicitCommitError, PillarboxError, TransactionAbortedError
from pillarbox.guards.statement import Effect, Statement

if TYPE_CHECKING:
    from sqlalchemy import Engine

After = Callable[[BaseException | None], None]
"""Runs after a statement, with its error or None."""

StatementCheck = Callable[["WatchedConnection", Statement], After | None]
"""Runs before a statement, and raises an error to refuse it. It can return a function that runs afterwards."""

TransactionCheck = Callable[["WatchedConnection"], None]

FETCH_ALL: Final = methodcaller("fetchall")


@dataclass(slots=True, kw_only=True)
class AddCall:
    """The events of one call of ``add``.

    Attributes:
        number: The number of its last statement.
        totals: The number of the transaction's events, and their size in bytes, including this call.
        has_failed: The call has failed half way, so an event may lack the rows that queue it for publishing.
        task_ids: The Celery tasks among the events.
    """

    number: int
    types_by_id: dict[str, str] = field(default_factory=dict)
    totals: tuple[int, int] = (0, 0)
    has_failed: bool = False
    task_ids: list[str] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class History:
    """What one transaction has done. Statements are numbered from 1, so "has it written since?" is one comparison.

    Attributes:
        follows_commit: The connection's previous transaction is not known to have rolled back.
        count: The number of statements so far.
        last_error: The number of the latest statement that has failed, or 0.
        calls: The calls of ``add`` that no savepoint has undone, starting with the oldest.
        find_stored_events: Asks the server which of their events exist.
        is_in_doubt: An error or a stored procedure may have rolled back events.
        rollback_scope: The most that MySQL has rolled back after an error. It then begins another transaction.
        has_unsafe_savepoint: On SQLite, a SAVEPOINT was set before BEGIN, so releasing it would commit.
        early_end: Creates the error to raise, because the server has reported that the transaction has ended.
        ending: What the application has called to end the transaction.
        checks: These run before each statement of this transaction, after the rules.
        commit_steps: These run before its commit, after the rules.
        notes: What a rule remembers about a handler that has used this transaction, by the rule's name.
        last_effects: The number of the latest statement with each effect.
    """

    follows_commit: bool = False
    count: int = 0
    last_error: int = 0
    calls: list[AddCall] = field(default_factory=list)
    find_stored_events: Callable[[WatchedConnection], list[str]] | None = None
    is_in_doubt: bool = False
    rollback_scope: RollbackScope = RollbackScope.STATEMENT
    has_unsafe_savepoint: bool = False
    early_end: Callable[[], ImplicitCommitError] | None = None
    ending: Literal["commit", "rollback"] | None = None
    checks: list[StatementCheck] = field(default_factory=list)
    commit_steps: list[TransactionCheck] = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)
    last_effects: dict[Effect, int] = field(default_factory=dict)
    _savepoints: list[tuple[str, int]] = field(default_factory=list)

    @property
    def totals(self) -> tuple[int, int]:
        """The number of the transaction's events, and their size in bytes."""
        return self.calls[-1].totals if self.calls else (0, 0)

    @property
    def has_pending_events(self) -> bool:
        """True if the transaction has events, and is not yet known to have failed."""
        return bool(self.calls) and not self.calls[-1].has_failed and self.early_end is None

    def has_seen(self, *effects: Effect, after: int = 0) -> bool:
        """Return whether a statement with a higher number than ``after`` has had one of these effects."""
        return max(map(self.last_effects.get, effects, repeat(0))) > after

    def follow_savepoint(self, command: str, name: str) -> None:
        savepoints = self._savepoints
        if command == "savepoint":
            savepoints.append((name, self.count))
            return

        # As on the server, the newest savepoint of that name counts. An unknown one precedes all the events.
        index = next((index for index in reversed(range(len(savepoints))) if savepoints[index][0] == name), None)
        start = 0 if index is None else savepoints[index][1]
        while command == "rollback" and self.calls and self.calls[-1].number >= start:
            self.calls.pop()

        if index is not None:
            del savepoints[index if command == "release" else index + 1 :]

    def record_error(self, error: BaseException, vendor: str) -> None:
        """Record a failed statement. The application may catch the error, and continue."""
        if isinstance(error, PillarboxError):
            return

        self.last_error = self.count
        scope = find_mysql_rollback_scope(error) if vendor == "mysql" else None
        if self.calls and scope is not RollbackScope.STATEMENT:
            self.is_in_doubt = True
        if scope and scope is not RollbackScope.STATEMENT and self.rollback_scope is not RollbackScope.TRANSACTION:
            self.rollback_scope = scope

    def end(self, ending: Literal["commit", "rollback"]) -> None:
        """Stop guarding, so that the framework's own statements can end the transaction."""
        self.ending = self.ending or ending
        self.calls, self.early_end, self.checks, self.commit_steps, self.notes = [], None, [], [], {}


class WatchedConnection(ABC):
    """A connection of SQLAlchemy or Django, as the rules see it.

    Attributes:
        vendor: "postgresql", "mysql" (also for MariaDB), "sqlite", or the name of another database.
        paramstyle: The placeholders of `driver`, as DB-API names them.
        history: That of the current transaction, as of the latest call of the framework's ``watch``.
        checks: These run before each statement of this connection, after the rules.
        aborted_error: The framework's class for PB-029.
    """

    aborted_error = TransactionAbortedError
    history: History

    def __init__(self, vendor: str, paramstyle: str) -> None:
        self.vendor = "mysql" if vendor == "mariadb" else vendor
        self.paramstyle = paramstyle
        self.checks: list[StatementCheck] = []

    @property
    @abstractmethod
    def connection(self) -> Any:
        """The framework's own object."""

    @property
    @abstractmethod
    def driver(self) -> Any:
        """The DB-API connection."""

    @abstractmethod
    def find_engine(self) -> Engine | None:
        """Return an engine that names the database, or None if the rules for second connections do not apply."""

    @abstractmethod
    def is_autocommit(self) -> bool:
        """Return whether each statement commits by itself."""

    @abstractmethod
    def is_open(self) -> bool | None:
        """Return whether the server has an open transaction, or None if the driver does not report that."""

    @abstractmethod
    def wrapping_errors(self, sql: str) -> AbstractContextManager[object]:
        """Return a context manager that raises the driver's errors as the framework's."""

    def watch_results(self) -> None:  # noqa: B027 - Django's connections need no preparation
        """From now on, also report this connection's commits, and the end of each of its statements."""

    def query(self, sql: str, *, has_rows: bool = True) -> Sequence[Sequence[Any]]:
        """Run a statement on the driver's cursor, so that no rule, query log or ``assertNumQueries`` sees it."""
        return list(self.run(FETCH_ALL if has_rows else lambda _cursor: (), sql))

    def run(self, read_result: Callable[[Any], Any], sql: str, *parameters: Sequence[object]) -> Any:
        """Like `query`, with the arguments of the cursor's ``execute``. Return ``read_result(cursor)``."""
        driver = self.driver
        try:
            cursor = driver.cursor()
            try:
                cursor.execute(sql, *parameters)
                return read_result(cursor)
            finally:
                cursor.close()
        except BaseException:
            with self.wrapping_errors(sql):
                raise

    def execute(self, read_result: Callable[[Any], Any], sql: str, parameters: tuple[object, ...]) -> Any:
        """Like `run`, but the framework must treat an error like that of the application's own statement."""
        return self.run(read_result, sql, parameters)

    @contextmanager
    def checking(self, check: StatementCheck) -> Iterator[None]:
        """Run ``check`` before each statement, until the block ends."""
        self.checks = [*self.checks, check]
        try:
            yield
        finally:
            self.checks = [other for other in self.checks if other is not check]


def find_error_code(error: BaseException) -> str:
    """Return PostgreSQL's SQLSTATE or MySQL's error number, from an error of a driver, SQLAlchemy or Django."""
    cause = getattr(error, "orig", None) or error
    if cause.args and isinstance(cause.args[0], int):
        return str(cause.args[0])

    codes = (getattr(each, name, None) for each in (cause, cause.__cause__) for name in ("sqlstate", "pgcode"))
    return str(next(filter(None, codes), ""))


def is_in_failed_transaction(error: BaseException) -> bool:
    """Return whether PostgreSQL has rejected a query after an earlier error. It turns COMMIT into ROLLBACK then."""
    return find_error_code(error) == "25P02"
