"""Track the events in a connection's current transaction, and whether that transaction can still commit."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db import modes
from pillarbox.db.naming import PLAIN, Naming
from pillarbox.db.private_sqlalchemy import get_pool_entry
from pillarbox.errors import ImplicitCommitError, PillarboxError, TransactionAbortedError, UsedAfterForkError
from pillarbox.outbox.sql.insert import ConnectionExecutor, find_stored_ids

_STATE_KEY: Final = "pillarbox.transaction_state"
_PROCESS_KEY: Final = "pillarbox.process"

TENANT_KEY: Final = "pillarbox.tenant"
"""The key in ``Connection.info`` for the database that a MySQL USE statement selected instead of the URL's database."""


class _Savepoint(NamedTuple):
    event_count: int
    size: int
    partially_written: bool


@dataclass(slots=True)
class TransactionState:
    """The state of one transaction. It is stored in ``Connection.info``, which belongs to the DBAPI connection.

    Attributes:
        tracked_from_begin: False if the listeners were installed on the engine after this transaction had begun.
        event_ids: The IDs of the events added so far.
        namings: For each event, the table names of the outbox that it was added to.
        log_only: Maps (tenant, table prefix) to (index of the first log-only event, mode). A log-only event is
            published from the transaction log. Outboxes without such events in this transaction are not listed.
        size: The total size of the payloads and headers, in bytes.
        partially_written: An add failed after its first statement, so an event may exist without its delivery. This is
            also set if the failure aborted the transaction (always on PostgreSQL, and on SQLite when the disk is full).
        ended_by: A description of the statement after which the server reported that no transaction was open.
        was_still_open: The server wrongly reported that no transaction was open. Pillarbox then rolled it back.
        maybe_aborted: A statement failed in a way that may have aborted the transaction: any error on PostgreSQL, or a
            lock conflict on MySQL.
        rolled_back_by_server: MySQL rolled the transaction back and silently continues in a new one.
        unsafe_savepoint: On SQLite, a SAVEPOINT was set before BEGIN, so releasing it would commit.
        wake_callbacks: The functions to call after the commit.
        channels: The PostgreSQL channels to notify as part of the commit.
    """

    tracked_from_begin: bool = True
    event_ids: list[str] = field(default_factory=list)
    namings: list[Naming] = field(default_factory=list)
    log_only: dict[tuple[str, str], tuple[int, str]] = field(default_factory=dict)
    size: int = 0
    partially_written: bool = False
    ended_by: str | None = None
    was_still_open: bool = False
    maybe_aborted: bool = False
    rolled_back_by_server: bool = False
    unsafe_savepoint: bool = False
    wake_callbacks: set[Callable[[], None]] = field(default_factory=set)
    channels: set[str] = field(default_factory=set)
    _savepoints: list[_Savepoint] = field(default_factory=list)

    @property
    def has_pending_events(self) -> bool:
        """True if the transaction contains events and is not yet known to have failed."""
        return bool(self.event_ids) and self.ended_by is None and not self.partially_written

    def record_events(
        self, event_ids: Sequence[str], size: int, naming: Naming = PLAIN, mode: str = modes.POLLING, tenant: str = ""
    ) -> None:
        if mode in modes.LOG_ONLY:
            self.log_only.setdefault((tenant, naming.qualifier), (len(self.event_ids), mode))
        self.event_ids.extend(event_ids)
        self.namings.extend([naming] * len(event_ids))
        self.size += size

    def get_mode(self, naming: Naming, tenant: str = "") -> str:
        """Return the mode in which this transaction has written to an outbox so far."""
        return self.log_only.get((tenant, naming.qualifier), (0, modes.POLLING))[1]

    def push_savepoint(self) -> None:
        self._savepoints.append(_Savepoint(len(self.event_ids), self.size, self.partially_written))

    def release_savepoint(self) -> None:
        if self._savepoints:
            self._savepoints.pop()

    def roll_back_to_savepoint(self) -> None:
        """Forget the events since the last savepoint, or all events if it was set before tracking began."""
        savepoint = self._savepoints.pop() if self._savepoints else _Savepoint(0, 0, False)
        count, self.size, self.partially_written = savepoint
        del self.event_ids[count:], self.namings[count:]
        self.log_only = {outbox: (index, mode) for outbox, (index, mode) in self.log_only.items() if index < count}

    def find_error(self) -> PillarboxError | None:
        """Return the error that prevents the transaction from continuing, or None."""
        if self.partially_written:
            return TransactionAbortedError("This transaction cannot be committed, because an earlier add() failed.")
        if self.was_still_open:
            return ImplicitCommitError(
                "The server reported that no transaction was open, although one was. Pillarbox cannot detect implicit "
                f"commits on this connection, so it rolled the transaction back; {len(self.event_ids)} of its events "
                "were committed.",
                fix="Connect directly to the database, or through a proxy that forwards the transaction status flag.",
            )
        if self.ended_by is not None:
            return ImplicitCommitError(self._describe_early_end())
        return None

    def mark_ended(self, statement: str, connection: Connection) -> None:
        """Find out which events were committed, after the server has reported that no transaction is open.

        The report can be wrong, for example behind a proxy, and a connection sees its own uncommitted rows. So only
        the events that still exist after a rollback count as committed. The commit is refused in either case.
        """
        self.ended_by = statement
        visible_ids = self.find_stored_events(connection)
        connection.dialect.do_rollback(connection.connection)
        self.event_ids = self.find_stored_events(connection)
        self.was_still_open = len(self.event_ids) < len(visible_ids)
        self.namings.clear()

    def find_stored_events(self, connection: Connection) -> list[str]:
        """Return the IDs of this transaction's events that currently exist, grouped by outbox."""
        stored: list[str] = []
        for naming in dict.fromkeys(self.namings):
            ids = [event_id for event_id, target in zip(self.event_ids, self.namings, strict=True) if target is naming]
            # This query raises if PostgreSQL has aborted the transaction.
            stored += find_stored_ids(ConnectionExecutor(connection, naming), ids)
        return stored

    def _describe_early_end(self) -> str:
        if not self.event_ids:
            return f"{self.ended_by} ended the transaction. None of its events were committed."
        ids = ", ".join(self.event_ids[:5]) + (", …" if len(self.event_ids) > 5 else "")
        return (
            f"{self.ended_by} ended the transaction. The earlier writes are committed, including "
            f"{len(self.event_ids)} event(s) ({ids}). Later writes are not part of that transaction."
        )


def get_transaction_state(connection: Connection) -> TransactionState:
    """Return the state of the current transaction, creating it if the transaction began before tracking did."""
    state: TransactionState | None = connection.info.get(_STATE_KEY)
    if state is None:
        state = connection.info[_STATE_KEY] = TransactionState(tracked_from_begin=False)
    return state


def find_transaction_state(connection: Connection) -> TransactionState | None:
    """Return the state of the current transaction, or None if there is none or the connection is unusable."""
    return None if connection.closed or connection.invalidated else connection.info.get(_STATE_KEY)


def start_tracking(connection: Connection) -> None:
    connection.info[_STATE_KEY] = TransactionState()


def stop_tracking(connection: Connection) -> None:
    if not (connection.closed or connection.invalidated):
        connection.info.pop(_STATE_KEY, None)


# Detecting use after a fork -------------------------------------------------------------------------------------------


def record_process(info: dict[str, object]) -> None:
    """Record in ``Connection.info`` that this process opened the connection."""
    info[_PROCESS_KEY] = os.getpid()


def check_process(connection: Connection, inherited: list[object]) -> None:
    """Raise UsedAfterForkError (PB-028) if another process opened or used this connection.

    Before raising, append the DBAPI connection to ``inherited``. The caller must keep that list, so that the garbage
    collector never closes the connection.
    """
    opened_by = connection.info.setdefault(_PROCESS_KEY, os.getpid())
    if opened_by != os.getpid():
        inherited.append(_detach_silently(connection))
        raise UsedAfterForkError(f"The connection was opened by process {opened_by}, this is process {os.getpid()}.")


def _detach_silently(connection: Connection) -> object:
    """Take the DBAPI connection away from SQLAlchemy without writing to its socket, which the parent process shares.

    Otherwise the rollback at the end of the caller's block would end the parent's transaction, and closing the
    connection would end the parent's session.
    """
    dbapi_connection = connection.connection.dbapi_connection
    pool_entry: Any = get_pool_entry(connection)
    pool_entry.dbapi_connection = None  # As in SQLAlchemy's recipe for pools and fork().
    connection.invalidate()
    return dbapi_connection
