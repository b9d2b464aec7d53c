"""What was added in a connection's current transaction: the count, the ids, and whether it can still commit."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection

from pillarbox.db import modes
from pillarbox.db.naming import PLAIN, Naming
from pillarbox.errors import ImplicitCommitError, PillarboxError, TransactionAbortedError, UsedAfterForkError
from pillarbox.outbox.sql.insert import ConnectionExecutor, find_stored_ids

_LEDGER: Final = "pillarbox.ledger"
_PROCESS: Final = "pillarbox.process"

TENANT: Final = "pillarbox.tenant"
"""In ``Connection.info``: the database that MySQL's USE has put in place of the URL's."""


class _Savepoint(NamedTuple):
    events: int
    size: int
    torn: bool


@dataclass(slots=True)
class Ledger:
    """One per transaction, kept in ``Connection.info``, which belongs to the DBAPI connection.

    ``watched_from_begin`` False: the first add on this engine came when the transaction was already under way.
    ``torn``: an add failed after its first statement, so an event may stand there without its delivery; or it took
    the transaction with it (PostgreSQL always, SQLite when the disk is full).
    ``ended_by``: the statement after which the server no longer had a transaction.
    ``was_still_open``: the server reported that wrongly, and the transaction was then rolled back.
    ``shaken``: a statement failed in a way that may have ended the transaction (PostgreSQL: any; MySQL: a deadlock).
    ``undone``: MySQL has rolled it back, and goes on in a new one.
    ``loose_savepoint``: on SQLite a SAVEPOINT was set before any BEGIN, and its release commits.
    ``namings`` says for each event in which outbox it is. ``wakes`` are called after the commit; on ``channels``
    PostgreSQL tells listeners with it.
    ``alone``, by tenant and table prefix: from which event on they have no ready rows, and in which mode.
    """

    watched_from_begin: bool = True
    events: list[str] = field(default_factory=list)
    namings: list[Naming] = field(default_factory=list)
    alone: dict[tuple[str, str], tuple[int, str]] = field(default_factory=dict)
    size: int = 0
    torn: bool = False
    ended_by: str | None = None
    was_still_open: bool = False
    shaken: bool = False
    undone: bool = False
    loose_savepoint: bool = False
    wakes: set[Callable[[], None]] = field(default_factory=set)
    channels: set[str] = field(default_factory=set)
    _savepoints: list[_Savepoint] = field(default_factory=list)

    @property
    def is_open(self) -> bool:
        """There are events, and nothing says yet that their transaction cannot commit."""
        return bool(self.events) and self.ended_by is None and not self.torn

    def record(
        self, event_ids: Sequence[str], size: int, naming: Naming = PLAIN, mode: str = modes.POLLING, tenant: str = ""
    ) -> None:
        if mode in modes.LOG_ONLY:
            self.alone.setdefault((tenant, naming.front), (len(self.events), mode))
        self.events.extend(event_ids)
        self.namings.extend([naming] * len(event_ids))
        self.size += size

    def mode_of(self, naming: Naming, tenant: str = "") -> str:
        """How this transaction has written to that outbox so far."""
        return self.alone.get((tenant, naming.front), (0, modes.POLLING))[1]

    def savepoint(self) -> None:
        self._savepoints.append(_Savepoint(len(self.events), self.size, self.torn))

    def release(self) -> None:
        if self._savepoints:
            self._savepoints.pop()

    def roll_back_to_savepoint(self) -> None:
        """One that was set before this ledger began encloses all that is in it."""
        kept, self.size, self.torn = self._savepoints.pop() if self._savepoints else _Savepoint(0, 0, False)
        del self.events[kept:], self.namings[kept:]
        self.alone = {place: first for place, first in self.alone.items() if first[0] < kept}

    def refusal(self) -> PillarboxError | None:
        """Why the transaction must not go on, or None."""
        if self.torn:
            return TransactionAbortedError("An add failed in this transaction, which can no longer commit as a whole.")
        if self.was_still_open:
            return ImplicitCommitError(
                "The server reported that no transaction was open, although one was. Pillarbox cannot detect implicit "
                f"commits on this connection, so it rolled the transaction back; {len(self.events)} of its events "
                "were committed.",
                fix="Connect directly to the database, or through a proxy that forwards the transaction status flag.",
            )
        if self.ended_by is not None:
            return ImplicitCommitError(self._what_stands())
        return None

    def end(self, by: str, connection: Connection) -> None:
        """The server reports that no transaction is open: find out which of the events were committed.

        The report can be wrong, for example behind a proxy, and a connection sees its own uncommitted rows. So only
        the events that still exist after a rollback count as committed. The commit is refused in either case.
        """
        self.ended_by = by
        visible = self.standing(connection)
        connection.dialect.do_rollback(connection.connection)
        self.events = self.standing(connection)
        self.was_still_open = len(self.events) < len(visible)
        self.namings.clear()

    def find_stored_ids(self, connection: Connection) -> list[str]:
        """Those of the events that are in the table of their outbox now, outbox by outbox."""
        found: list[str] = []
        for naming in dict.fromkeys(self.namings):
            own = [one for one, its in zip(self.events, self.namings, strict=True) if its is naming]
            found += find_stored_ids(
                ConnectionExecutor(connection, naming), own
            )  # raises in an aborted PostgreSQL transaction
        return found

    def _what_stands(self) -> str:
        if not self.events:
            return f"{self.ended_by} ended the transaction. None of its events stands committed."
        ids = ", ".join(self.events[:5]) + (", …" if len(self.events) > 5 else "")
        return (
            f"{self.ended_by} ended the transaction. What was written before stands committed, "
            f"{len(self.events)} event(s) among it ({ids}); what comes after is not part of it."
        )


def get_transaction_state(connection: Connection) -> Ledger:
    """The ledger of the transaction under way; a new one where watching began too late to see its begin."""
    found: Ledger | None = connection.info.get(_LEDGER)
    if found is None:
        found = connection.info[_LEDGER] = Ledger(watched_from_begin=False)
    return found


def find(connection: Connection) -> Ledger | None:
    """The ledger, if the connection is there and has one."""
    return None if connection.closed or connection.invalidated else connection.info.get(_LEDGER)


def open_ledger(connection: Connection) -> None:
    connection.info[_LEDGER] = Ledger()


def close_ledger(connection: Connection) -> None:
    if not (connection.closed or connection.invalidated):
        connection.info.pop(_LEDGER, None)


# Fork -------------------------------------------------------------------------------------------------------------


def own(info: dict[str, object]) -> None:
    """Note that this process opened the connection."""
    info[_PROCESS] = os.getpid()


def check_process(connection: Connection, inherited: list[object]) -> None:
    """UsedAfterForkError (PB-028) for a connection that another process opened or used before.

    The connection goes to ``inherited``, to be kept and never closed.
    """
    opened_by = connection.info.setdefault(_PROCESS, os.getpid())
    if opened_by != os.getpid():
        inherited.append(_let_go(connection))
        raise UsedAfterForkError(f"The connection was opened by process {opened_by}, this is process {os.getpid()}.")


def _let_go(connection: Connection) -> object:
    """Take the DBAPI connection out of SQLAlchemy's hands without a byte on its socket, which the parent uses, too.

    The rollback at the end of the caller's block would end the parent's transaction, and closing it the session.
    """
    fairy: Any = connection.connection
    kept: object = fairy.dbapi_connection
    fairy._connection_record.dbapi_connection = None  # as in SQLAlchemy's recipe for pools and fork()
    connection.invalidate()
    return kept
