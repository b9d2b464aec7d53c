"""From polling to the log and back, and a new start after a lost position. Applications and relays may run meanwhile.

Each step that changes what relays may read ends all their leases in its own transaction. A run that is killed leaves a
state in which nothing is lost, and the next run goes on from there; of two at once, the later one wins.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Final, TypeVar

from sqlalchemy import Connection, Engine

from pillarbox import faultpoints
from pillarbox.cdc import state
from pillarbox.cdc.buffer import Mark
from pillarbox.cdc.debezium.sql import forget_skipped
from pillarbox.cdc.sources import retained, source_of
from pillarbox.db import clock, modes
from pillarbox.db import incidents as notes
from pillarbox.db.dialects import dialect_of
from pillarbox.db.ranges import delete_stale_ranges, find_untracked_events
from pillarbox.db.raw_sql import fetch
from pillarbox.db.transactions import Transactions
from pillarbox.errors import (
    DatabaseBusyError,
    LogMisconfiguredError,
    LogPositionLostError,
    MigrationLockedError,
    SourceMismatchError,
)
from pillarbox.logs import get_logger
from pillarbox.relay.polling.connection import KeptConnection

log = get_logger("pillarbox.db")
T = TypeVar("T")

_PAGE: Final = 10_000
_RELAY_DEADLINE: Final = 10.0  # seconds until a recovering relay reports an open transaction
_PAUSE: Final = 1.0  # seconds for those who queued behind a lock that was waited for in vain


def use_log(engine: Engine, *, deadline: float = 60.0) -> list[str]:
    """Have the outbox sent from the database's log; says what it did. After a lost position, it closes the gap.

    ``engine`` is a :func:`.relay_engine` with a pool of two at least.
    Open transactions with events are waited for ``deadline`` seconds. Raises LogMisconfiguredError (PB-101) before anything is
    changed, MigrationLockedError (PB-009), ConfigError (PB-001).
    """
    with _switch(engine, deadline) as switch:
        return switch.to_log()


def use_polling(engine: Engine, *, deadline: float = 60.0) -> list[str]:
    """The way back: what waits in the log gets ready rows, and the slot is dropped. Raises MigrationLockedError (PB-009)."""
    tables = Transactions(engine)
    if tables.read(state.mode_of) == modes.POLLING and tables.read(state.load) is None:
        return ["Relays poll the outbox."]
    with _switch(engine, deadline) as switch:
        return switch.to_polling()


def use_connector(engine: Engine, name: str) -> None:
    """Leave the outbox to the Debezium connector of this name, which runs already; see :mod:`.capture`."""
    with _switch(engine, 0.0) as switch:
        switch.to_connector(name)


def recover(engine: Engine, fence: state.Fence) -> None:
    """Do what :func:`use_log` does after a lost position, on behalf of the relay that holds ``fence``.

    ``outbox_log.lost`` stays set until the last step, so no relay publishes before all unsent events are queued.

    Raises:
        Deposed: The relay no longer owns all partitions.
        LogPositionLostError: The database is a copy, so an operator has to decide (PB-102).
        MigrationLockedError: A transaction stays open for too long (PB-009).
    """
    with _switch(engine, _RELAY_DEADLINE, fence) as switch:
        switch.recover(fence.owner)


@contextmanager
def _switch(engine: Engine, deadline: float, fence: state.Fence | None = None) -> Iterator[_Switch]:
    try:
        with closing(KeptConnection(engine, Transactions(engine, tries=2))) as database:
            yield _Switch(engine, database, deadline, fence)
    finally:
        engine.dispose()  # with its session's settings


class _Switch:
    def __init__(self, engine: Engine, database: KeptConnection, deadline: float, fence: state.Fence | None) -> None:
        self._fence = fence
        self._source = source_of(engine)
        self._dialect = dialect_of(engine)
        self._database = database
        self._read = database.read
        self._deadline = deadline
        self._epoch = secrets.randbits(62)

    def to_log(self) -> list[str]:
        self._read(self._source.check)
        before, stored = self._write(self._claim)
        if before == modes.CDC:
            raise SourceMismatchError("Debezium sends this outbox.", fix="Run `pillarbox cdc remove` first.")
        if before not in modes.RELAY_READS_LOG:
            position = self._first_position(stored)
            self._step(lambda c: _begin(c, Mark(position, state.highest_id(c))))
            return ["Relays read the log from now on; running applications follow within a minute."]
        if not (lost := self._read(retained).lost):
            if before != modes.LOG:
                self._step(lambda connection: _set_mode(connection, modes.LOG))
            return ["Relays read the log."]
        self._step(_halt)
        position = self._new_position(stored)
        queued, highest = self._close_gap()
        self._step(lambda connection: _begin(connection, Mark(position, highest)))
        return [lost, f"Queued {queued:,} unsent events from the table; relays read the log again."]

    def recover(self, relay_id: str) -> None:
        self._read(self._source.check)
        stored = self._step(state.load)
        if stored is None or not stored.lost:
            return
        if self._read(self._source.slot_name) != stored.slot:
            raise LogPositionLostError(
                f"{stored.lost} The relay does not create a slot for a database that was copied or renamed.",
                fix="Run `pillarbox init --source log` if the events of this database should be published.",
            )

        def finish(connection: Connection) -> None:
            state.store_mark(connection, Mark(position, highest))
            connection.exec_driver_sql("UPDATE outbox_log SET lost = '' WHERE singleton = 1")
            kind = notes.LOG_RECOVERED
            notes.remove(connection, kind)  # only the latest is kept
            notes.write(connection, kind, by=relay_id, subject=str(queued), body=stored.lost, incident_id=kind)

        try:
            position = self._new_position(stored)
            queued, highest = self._close_gap()
            self._step(finish)
        except state.Deposed:
            if (
                self._read(state.mode_of) not in modes.RELAY_READS_LOG
            ):  # `init` may have dropped the slot before we created it
                self._read(lambda connection: self._source.remove(connection, stored.slot))
            raise
        log.warning("recovered the log position, and queued %d unsent events from the table", queued)

    def to_polling(self) -> list[str]:
        before, stored = self._write(self._claim)
        queued = 0
        if before != modes.POLLING:
            self._step(
                lambda c: c.exec_driver_sql(f"UPDATE outbox_meta SET mode = '{modes.LEAVING}' WHERE singleton = 1")
            )
            self._await_permissions()
            self._step(_halt)
            queued, highest = self._close_gap()
            queued += self._step(partial(self._begin_polling, after=highest))
        self._read(lambda connection: self._source.remove(connection, stored.slot))
        self._step(_forget)
        return [f"Queued {queued:,} unsent events from the table; relays poll from now on."]

    def to_connector(self, name: str) -> None:
        def begin(connection: Connection) -> None:
            connection.exec_driver_sql("UPDATE outbox_log SET slot = %s, first_id = 0, read_to = ''", (name,))
            forget_skipped(connection)  # of an earlier connector
            _set_mode(connection, modes.CDC)

        before, stored = self._write(self._claim)
        if before in modes.RELAY_READS_LOG:
            raise MigrationLockedError("Another `pillarbox init --source …` has taken over.")
        if before != modes.CDC:
            self._read(lambda connection: self._source.remove(connection, stored.slot))  # of a run that was killed
            self._step(begin)

    def _claim(self, connection: Connection) -> tuple[str, state.State]:
        """The slot's name is written before the slot is made: none is ever left that nobody knows of."""
        _lock_partitions(connection)
        mode = state.mode_of(connection)
        if not connection.exec_driver_sql(
            f"UPDATE outbox_log SET epoch = {self._epoch:d} WHERE singleton = 1"
        ).rowcount:
            first = 0 if mode in modes.RELAY_READS_LOG else state.highest_id(connection)
            connection.exec_driver_sql(
                "INSERT INTO outbox_log (singleton, epoch, slot, first_id, seen_id, read_to, read_at, lost)"
                f" VALUES (1, %s, %s, %s, 0, '', {clock.now(connection)}, '')",
                (self._epoch, self._source.slot_name(connection), first),
            )
        stored = state.load(connection)
        assert stored is not None
        return mode, stored

    def _step(self, work: Callable[[Connection], T]) -> T:
        def fenced(connection: Connection) -> T:
            if self._fence is not None:
                self._fence.lock(connection)
                return work(connection)
            _lock_partitions(connection)
            if not fetch(connection, f"SELECT 1 FROM outbox_log WHERE epoch = {self._epoch:d} FOR UPDATE"):
                raise MigrationLockedError("Another `pillarbox init --source …` has taken over.")
            return work(connection)

        return self._write(fenced)

    def _write(self, work: Callable[[Connection], T]) -> T:
        def durably(connection: Connection) -> T:
            state.commit_durably(connection)
            return work(connection)

        until = time.monotonic() + self._deadline
        while True:
            try:
                done = self._database.write(durably)
                break
            except DatabaseBusyError as error:
                if time.monotonic() > until:
                    raise MigrationLockedError(
                        f"A transaction of a writer or relay is still open after {self._deadline:g} s.",
                        fix="End it, and run the command again.",
                    ) from error
                time.sleep(_PAUSE)
        faultpoints.reach("source.after-step")
        return done

    def _first_position(self, stored: state.State) -> str:
        try:
            return self._new_position(stored)
        except (LogMisconfiguredError, MigrationLockedError):  # there is no slot, and the outbox polls as before
            self._step(_forget)
            raise

    def _new_position(self, stored: state.State) -> str:
        slot = self._read(self._source.slot_name)
        if slot != stored.slot:  # the database was renamed or copied
            self._read(lambda connection: self._source.remove(connection, stored.slot))
            self._step(lambda connection: connection.exec_driver_sql("UPDATE outbox_log SET slot = %s", (slot,)))
        return self._read(lambda connection: self._source.prepare(connection, slot, self._deadline))

    def _await_writers(self) -> None:
        self._read(lambda connection: self._source.await_writers(connection, self._deadline))

    def _await_permissions(self) -> None:
        """Until nobody writes by the mode before."""
        time.sleep(modes.CACHE_SECONDS * 1.1)
        self._await_writers()

    def _close_gap(self) -> tuple[int, int]:
        """Queue every untouched event, a page of ids at a time. Returns how many, and the highest id.

        The first wait is for commits that the log had before its new position, the second for lower ids.
        """
        after = self._step(_first_id)
        self._await_writers()
        highest = self._read(state.highest_id)
        self._await_writers()
        queued = 0
        while after < highest:
            count, after = self._step(partial(self._queue_page, after=after, highest=highest))
            queued += count
        self._step(lambda connection: delete_stale_ranges(connection, after, 2**63 - 1))
        return queued, highest

    def _begin_polling(self, connection: Connection, after: int) -> int:
        """With what writers have added alone who held the mode meanwhile: see :mod:`..insert.writer`."""
        _set_mode(connection, modes.POLLING)
        queued, highest = 0, state.highest_id(connection)
        while after < highest:
            count, after = self._queue_page(connection, after, highest)
            queued += count
        return queued

    def _queue_page(self, connection: Connection, after: int, highest: int) -> tuple[int, int]:
        partitions = fetch(connection, "SELECT partitions FROM outbox_meta WHERE singleton = 1")[0][0]
        first = fetch(connection, f"SELECT MIN(id) FROM outbox_event WHERE id > {after:d}")[0][0] or highest
        last = min(first + _PAGE, highest)
        delete_stale_ranges(connection, after, last)
        ids = find_untracked_events(connection, first, last, partitions)
        state.queue_rows(connection, ids, partitions)
        return len(ids), last


def _first_id(connection: Connection) -> int:
    """No event up to here was written alone, unless ids have begun again: then the row that had it is another."""
    sql = "SELECT e.id FROM outbox_log l JOIN outbox_event e ON e.id = l.first_id WHERE e.log_key_hash IS NULL"
    first = int((fetch(connection, f"{sql} AND l.lost = ''") or [(0,)])[0][0])
    connection.exec_driver_sql(f"UPDATE outbox_log SET first_id = {first:d} WHERE singleton = 1")
    return first


def _lock_partitions(connection: Connection) -> None:
    """First, as everybody does."""
    fetch(connection, "SELECT partition_no FROM outbox_partition ORDER BY partition_no FOR UPDATE")


def _end_leases(connection: Connection) -> None:
    """And the watermarks: events get ready rows whatever their ids."""
    free = "owner = '', leased_until = '1970-01-01 00:00:00', in_flight_max_id = 0, low_watermark = 0"
    connection.exec_driver_sql(f"UPDATE outbox_partition SET {free}")


def _forget(connection: Connection) -> None:
    connection.exec_driver_sql("DELETE FROM outbox_log")


def _halt(connection: Connection) -> None:
    """Without a position no relay reads anything: a later event would overtake one that is not queued yet."""
    connection.exec_driver_sql("UPDATE outbox_log SET read_to = '' WHERE singleton = 1")
    _end_leases(connection)


def _begin(connection: Connection, mark: Mark) -> None:
    state.store_mark(connection, mark)
    connection.exec_driver_sql("UPDATE outbox_log SET lost = '' WHERE singleton = 1")
    _set_mode(connection, modes.LOG)


def _set_mode(connection: Connection, mode: str) -> None:
    if state.mode_of(connection) != mode:  # on MySQL the update waits for writers that have asked for the mode
        connection.exec_driver_sql("UPDATE outbox_meta SET mode = %s WHERE singleton = 1", (mode,))
    _end_leases(connection)
