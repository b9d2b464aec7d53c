"""Switch an outbox between polling, the transaction log and Debezium, and recover from a lost log position.

Applications and relays can keep running during a switch. A step that changes where relays read events also ends all
their leases, in the same transaction. If a switch is killed, no event is lost, and the next run continues from where it
stopped. If two switches run at the same time, the one that started later wins.

To *queue* an event is to insert its ready rows. A *writer* is an application transaction that adds events. A *fence*
lists a relay's leases, so that a transaction can check that the relay still holds them.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Final, TypeVar

from sqlalchemy import Connection, Engine

from pillarbox import faultpoints
from pillarbox.cdc import state
from pillarbox.cdc.interface import Checkpoint, SqlCondition
from pillarbox.cdc.sources import get_log_source, inspect_checkpoint
from pillarbox.cdc.state import Fence, LogState, StepDownError
from pillarbox.db import clock, modes
from pillarbox.db.connections.engines import Timeouts, relay_engine
from pillarbox.db.connections.persistent_connection import PersistentConnection
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.inspection import check_server
from pillarbox.db.naming import naming_of
from pillarbox.db.queries import incidents
from pillarbox.db.queries.event_rows import read_highest_id, read_partition_count
from pillarbox.db.queries.ranges import MAX_ROW_ID, delete_stale_ranges, find_untracked_events
from pillarbox.db.raw_sql import fetch
from pillarbox.errors import (
    DatabaseBusyError,
    LogMisconfiguredError,
    LogPositionLostError,
    MigrationLockedError,
    SourceMismatchError,
)
from pillarbox.process.background_work import create_thread
from pillarbox.text.logs import get_logger

log = get_logger("pillarbox.cdc")
T = TypeVar("T")

MIN_RECOVERY_INTERVAL: Final = 5.0
"""Seconds between two recoveries, so that a persistent fault does not make the relay scan the outbox continuously."""

_PAGE_SIZE: Final = 10_000
_RECOVERY_TIMEOUT: Final = 10.0  # Seconds that a recovery waits for open transactions before it fails and is retried.
_LOCK_RETRY_PAUSE: Final = 1.0  # Seconds to pause after a lock timeout, so that blocked sessions can run.
_TAKEN_OVER_MESSAGE: Final = "Another `pillarbox init --source …` has taken over."


def use_log(engine: Engine, *, timeout: float = 60.0) -> list[str]:
    """Make relays read the transaction log. If they already read it but their position is lost, run a recovery.

    Args:
        engine: An engine from `pillarbox.db.connections.engines.relay_engine`, with at least two connections.
        timeout: Seconds to wait for open transactions that have added events. Defaults to 60.

    Returns:
        Sentences that describe the result to the operator.

    Raises:
        LogMisconfiguredError: The server's log cannot be read. Nothing was changed (PB-101).
        MigrationLockedError: A transaction stayed open for too long, or another switch took over (PB-009).
        ConfigError: The database is SQLite (PB-001).
    """
    with _open_switch(engine, timeout) as switch:
        return switch.to_log()


def use_polling(engine: Engine, *, timeout: float = 60.0) -> list[str]:
    """Make relays poll. Unpublished events get ready rows, and the replication slot is dropped.

    The arguments and the result are those of `use_log`.

    Raises:
        MigrationLockedError: A transaction stayed open for too long, or another switch took over (PB-009).
    """
    transactions = Transactions(engine)
    if transactions.read(state.read_mode) == modes.POLLING and transactions.read(state.read_log_state) is None:
        return ["Relays poll the outbox."]
    with _open_switch(engine, timeout) as switch:
        return switch.to_polling()


def use_connector(engine: Engine, name: str) -> None:
    """Hand the outbox over to the Debezium connector with this name, which must already be running."""
    with _open_switch(engine, 0.0) as switch:
        switch.to_connector(name)


class BackgroundRecovery:
    """Recovers from a lost log position in a background thread. Only the relay's main thread calls the methods.

    A recovery waits for open transactions and scans the whole outbox, which can take minutes. It must not block the
    relay's health checks or its shutdown. Each step of a recovery checks the relay's leases, so the thread can no
    longer write once the relay has released them.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._thread: threading.Thread | None = None
        self._error: Exception | None = None
        self._next_start_at = 0.0

    def start(self, fence: Fence, wake: Callable[[], None]) -> None:
        """Start a recovery, unless the last one was too recent. ``wake`` is called when it ends."""
        if time.monotonic() >= self._next_start_at:
            self._thread = create_thread(target=self._run, args=(fence, wake), name="pillarbox-recover", daemon=True)
            self._thread.start()

    def is_running(self, timeout: float = 0.0) -> bool:
        """Wait up to ``timeout`` seconds for the recovery to end, and return True if it is still running.

        If the recovery has failed, raise its error. Each error is raised only once.
        """
        if self._thread is not None:
            self._thread.join(timeout)
            if self._thread.is_alive():
                return True
        error, self._error, self._thread = self._error, None, None
        if error is not None:
            raise error
        return False

    def _run(self, fence: Fence, wake: Callable[[], None]) -> None:
        try:
            # Recovery needs its own engine, because it changes session settings and needs a short lock timeout.
            engine = relay_engine(self._engine, timeouts=Timeouts(lock=1), table_prefix=naming_of(self._engine).prefix)
            with _open_switch(engine, _RECOVERY_TIMEOUT, fence) as switch:
                switch.recover(fence.owner)
        except MigrationLockedError as error:
            self._error = DatabaseBusyError(
                f"The relay cannot recover its log position yet. {error.message}",
                fix="End that transaction. The relay tries again automatically.",
            )
        except Exception as error:  # noqa: BLE001 - is_running() raises it in the relay's thread
            self._error = error
        finally:
            self._next_start_at = time.monotonic() + MIN_RECOVERY_INTERVAL
            wake()


@contextmanager
def _open_switch(engine: Engine, timeout: float, fence: Fence | None = None) -> Iterator[_Switch]:
    try:
        with closing(PersistentConnection(engine, Transactions(engine, tries=2))) as database:
            yield _Switch(engine, database, timeout, fence)
    finally:
        engine.dispose()  # The connection's session settings may have been changed.


class _Switch:
    """One switch or recovery, carried out as a series of transactions called steps.

    Each step first checks that it may still proceed. A recovery in a relay checks the relay's leases. A switch writes a
    random ID, its *epoch*, to ``outbox_cdc.epoch`` when it starts, and checks that no later switch has replaced it.
    """

    def __init__(self, engine: Engine, database: PersistentConnection, timeout: float, fence: Fence | None) -> None:
        self._source = get_log_source(engine)
        Transactions(engine).read(check_server)
        self._database = database
        # For work that needs neither a step's check nor a transaction: queries, waits, and creating or dropping a slot.
        self._run_directly = database.read
        self._timeout = timeout
        self._fence = fence
        self._epoch = secrets.randbits(62)
        # The same check as a step's, for the statements that create or drop a slot. Otherwise a superseded switch could
        # drop its successor's slot, or create one that retains WAL forever.
        self._is_current = (
            SqlCondition(f"EXISTS (SELECT 1 FROM outbox_cdc WHERE epoch = {self._epoch:d})")
            if fence is None
            else SqlCondition(fence.condition, (fence.owner,))
        )

    def to_log(self) -> list[str]:
        self._run_directly(self._source.check)
        old_mode, log_state = self._write(self._take_over)
        if old_mode == modes.DEBEZIUM:
            raise SourceMismatchError("Debezium publishes this outbox.", fix="Run `pillarbox debezium remove` first.")
        if old_mode not in modes.RELAY_READS_LOG:
            try:
                position = self._prepare_log_position(log_state)
            except (LogMisconfiguredError, MigrationLockedError):  # No slot was created, so polling just continues.
                self._run_step(_delete_log_state_unless_slot_exists)
                raise
            self._run_step(lambda connection: _start_log(connection, Checkpoint(position, read_highest_id(connection))))
            return ["Relays read the log from now on; running applications follow within a minute."]
        if not (lost_reason := self._run_directly(inspect_checkpoint).lost):
            if old_mode != modes.LOG:
                self._run_step(partial(_set_mode_and_end_leases, mode=modes.LOG))
            return ["Relays read the log."]
        self._run_step(_halt_relays)
        position = self._prepare_log_position(log_state)
        queued, highest_id = self._enqueue_unpublished()
        self._run_step(partial(_start_log, checkpoint=Checkpoint(position, highest_id)))
        return [lost_reason, f"Queued {queued:,} unpublished events from the table; relays read the log again."]

    def to_polling(self) -> list[str]:
        old_mode, log_state = self._write(self._take_over)
        queued = 0
        if old_mode != modes.POLLING:
            self._run_step(partial(_set_mode, mode=modes.LEAVING))
            time.sleep(modes.CACHE_SECONDS * 1.1)  # Writers may use the mode that they have cached for this long.
            self._wait_for_writers()
            self._run_step(_halt_relays)
            queued, highest_id = self._enqueue_unpublished()
            queued += self._run_step(partial(_start_polling, after=highest_id))
        self._remove_slot(log_state.slot)
        self._run_step(_delete_log_state)
        return [f"Queued {queued:,} unpublished events from the table; relays poll from now on."]

    def to_connector(self, name: str) -> None:
        def start_connector_mode(connection: Connection) -> None:
            slot = name if log_state.slot else ""  # On PostgreSQL, the connector's slot has the connector's name.
            sql = "UPDATE outbox_cdc SET connector = %s, slot = %s, first_id = 0, log_position = ''"
            connection.exec_driver_sql(sql, (name, slot))
            incidents.remove(connection, incidents.DEBEZIUM_SKIPPED)  # It was about an earlier connector.
            _set_mode_and_end_leases(connection, modes.DEBEZIUM)

        old_mode, log_state = self._write(self._take_over)
        if old_mode in modes.RELAY_READS_LOG:
            raise MigrationLockedError(_TAKEN_OVER_MESSAGE)
        if old_mode != modes.DEBEZIUM:
            self._remove_slot(log_state.slot)  # A killed `to_log` may have left a slot behind.
            self._run_step(start_connector_mode)

    def recover(self, relay_id: str) -> None:
        """Move the log position to the end of the log and queue all unpublished events, on behalf of a relay.

        ``outbox_cdc.lost`` (why the position was lost) is cleared only in the last step. No relay publishes until then.

        Raises:
            StepDownError: The relay no longer owns all partitions.
            LogPositionLostError: The database is a copy, so an operator must decide whether to use it (PB-102).
            MigrationLockedError: A transaction stayed open for too long (PB-009).
        """
        self._run_directly(self._source.check)
        log_state = self._run_step(state.read_log_state)
        if log_state is None or not log_state.lost:
            return
        if self._run_directly(self._source.slot_name) != log_state.slot:
            raise LogPositionLostError(
                f"{log_state.lost} The relay does not create a slot for a database that was copied or renamed.",
                fix="Run `pillarbox init --source log` if the events of this database should be published.",
            )

        def finish(connection: Connection) -> None:
            _reset_position(connection, Checkpoint(position, highest_id))
            kind = incidents.LOG_RECOVERED
            incidents.remove(connection, kind)  # Only the latest recovery is recorded.
            incidents.write(connection, kind, by=relay_id, events=queued, detail=log_state.lost, incident_id=kind)

        try:
            position = self._prepare_log_position(log_state)
            queued, highest_id = self._enqueue_unpublished()
            self._run_step(finish)
        except StepDownError:
            # A concurrent switch to polling may have dropped the publication before this recovery created it again.
            if self._run_directly(state.read_mode) not in modes.RELAY_READS_LOG:
                self._run_directly(lambda connection: self._source.remove(connection, log_state.slot))
            raise
        log.warning("recovered the log position, and queued %d unpublished events from the table", queued)

    def _take_over(self, connection: Connection) -> tuple[str, LogState]:
        """Write this switch's epoch, and return the current mode and state.

        The slot's name is stored before the slot is created, so a killed switch cannot leave an unknown slot behind.
        """
        _lock_partitions(connection)
        mode = state.read_mode(connection)
        update = f"UPDATE outbox_cdc SET epoch = {self._epoch:d} WHERE singleton = 1"
        if not connection.exec_driver_sql(update).rowcount:
            first_id = 0 if mode in modes.RELAY_READS_LOG else read_highest_id(connection)
            connection.exec_driver_sql(
                "INSERT INTO outbox_cdc (singleton, epoch, slot, first_id, seen_id, log_position, read_at, lost)"
                f" VALUES (1, %s, %s, %s, 0, '', {clock.now(connection)}, '')",
                (self._epoch, self._source.slot_name(connection), first_id),
            )
        log_state = state.read_log_state(connection)
        assert log_state is not None
        return mode, log_state

    def _run_step(self, work: Callable[[Connection], T]) -> T:
        def check_and_work(connection: Connection) -> T:
            if self._fence is not None:
                self._fence.lock(connection)
            else:
                _lock_partitions(connection)
                if not fetch(connection, f"SELECT 1 FROM outbox_cdc WHERE epoch = {self._epoch:d} FOR UPDATE"):
                    raise MigrationLockedError(_TAKEN_OVER_MESSAGE)
            return work(connection)

        return self._write(check_and_work)

    def _write(self, work: Callable[[Connection], T]) -> T:
        """Run a durable transaction, and retry it after lock conflicts until the timeout expires."""

        def work_durably(connection: Connection) -> T:
            self._source.require_durable_commit(connection)
            return work(connection)

        deadline = time.monotonic() + self._timeout
        while True:
            try:
                result = self._database.write(work_durably)
                break
            except DatabaseBusyError as error:
                if time.monotonic() > deadline:
                    raise MigrationLockedError(
                        f"A transaction of a writer or relay is still open after {self._timeout:g} s.",
                        fix="End that transaction, and run the command again.",
                    ) from error
                time.sleep(_LOCK_RETRY_PAUSE)
        faultpoints.reach("source.after-step")
        return result

    def _prepare_log_position(self, log_state: LogState) -> str:
        """Make the log readable from its current end, and return that position. On PostgreSQL, this creates a slot."""
        slot = self._run_directly(self._source.slot_name)
        if slot != log_state.slot:  # The database was renamed or copied.
            self._remove_slot(log_state.slot)
            self._run_step(lambda connection: connection.exec_driver_sql("UPDATE outbox_cdc SET slot = %s", (slot,)))
        position = self._run_directly(
            lambda connection: self._source.prepare(connection, slot, self._timeout, self._is_current)
        )
        if position is None:
            raise MigrationLockedError(_TAKEN_OVER_MESSAGE) if self._fence is None else StepDownError
        return position

    def _remove_slot(self, slot: str) -> None:
        self._run_directly(lambda connection: self._source.remove(connection, slot, self._timeout, self._is_current))

    def _wait_for_writers(self) -> None:
        self._run_directly(lambda connection: self._source.wait_for_writers(connection, self._timeout))

    def _enqueue_unpublished(self) -> tuple[int, int]:
        """Queue each unpublished event that has no ready row. Return the number of events and the highest row ID."""
        after_id = self._run_step(_read_or_reset_first_id)
        self._wait_for_writers()  # A commit before the new log position may not be visible in the table yet.
        highest_id = self._run_directly(read_highest_id)
        self._wait_for_writers()  # An open transaction may still commit a row ID below highest_id.
        queued = 0
        while after_id < highest_id:
            count, after_id = self._run_step(partial(_enqueue_page, after=after_id, highest_id=highest_id))
            queued += count
        self._run_step(partial(delete_stale_ranges, after=after_id, to=MAX_ROW_ID))
        return queued, highest_id


def _enqueue_page(connection: Connection, after: int, highest_id: int) -> tuple[int, int]:
    """Queue the unpublished events in the next page of row IDs. Return how many there were, and the page's last ID."""
    partitions = read_partition_count(connection)
    first = fetch(connection, f"SELECT MIN(id) FROM outbox_event WHERE id > {after:d}")[0][0] or highest_id
    last = min(first + _PAGE_SIZE, highest_id)
    delete_stale_ranges(connection, after, last)
    ids = find_untracked_events(connection, first, last, partitions)
    state.enqueue_ids(connection, ids, partitions)
    return len(ids), last


def _read_or_reset_first_id(connection: Connection) -> int:
    """Return ``outbox_cdc.first_id``. Events up to that row ID were written with ready rows and need not be queued.

    The stored value is reset to 0 if row IDs may have been reused. That is assumed if the log position is lost, if the
    event with this row ID no longer exists, or if that event was written without ready rows.
    """
    sql = "SELECT e.id FROM outbox_cdc l JOIN outbox_event e ON e.id = l.first_id"
    rows = fetch(connection, f"{sql} WHERE e.log_key_hash IS NULL AND l.lost = ''")
    first_id = int(rows[0][0]) if rows else 0
    connection.exec_driver_sql(f"UPDATE outbox_cdc SET first_id = {first_id:d} WHERE singleton = 1")
    return first_id


def _start_polling(connection: Connection, after: int) -> int:
    """Set the polling mode, and queue the events with row IDs above ``after`` that have no ready rows.

    The writers of those events still used the previous mode. They read that mode with a lock (see
    `pillarbox.outbox.sql.writer`), so changing it waits until they have finished. Return the number of queued events.
    """
    _set_mode_and_end_leases(connection, modes.POLLING)
    queued, highest_id = 0, read_highest_id(connection)
    while after < highest_id:
        count, after = _enqueue_page(connection, after, highest_id)
        queued += count
    return queued


def _start_log(connection: Connection, checkpoint: Checkpoint) -> None:
    _reset_position(connection, checkpoint)
    _set_mode_and_end_leases(connection, modes.LOG)


def _reset_position(connection: Connection, checkpoint: Checkpoint) -> None:
    state.write_checkpoint(connection, checkpoint)
    connection.exec_driver_sql("UPDATE outbox_cdc SET lost = '' WHERE singleton = 1")


def _halt_relays(connection: Connection) -> None:
    """Stop the relays by clearing the log position, so that no event overtakes an earlier one that is not queued."""
    connection.exec_driver_sql("UPDATE outbox_cdc SET log_position = '' WHERE singleton = 1")
    _end_leases(connection)


def _set_mode_and_end_leases(connection: Connection, mode: str) -> None:
    # On MySQL, the update waits for writers that have read the mode, so skip it if the mode is unchanged.
    if state.read_mode(connection) != mode:
        _set_mode(connection, mode)
    _end_leases(connection)


def _set_mode(connection: Connection, mode: str) -> None:
    connection.exec_driver_sql("UPDATE outbox_meta SET mode = %s WHERE singleton = 1", (mode,))


def _end_leases(connection: Connection) -> None:
    """End all leases.

    Also reset ``low_watermark``, the row ID where polling starts, because even old events may now get ready rows.
    ``in_flight_max_id = 0`` records that no event is being published.
    """
    values = "owner = '', leased_until = '1970-01-01 00:00:00', in_flight_max_id = 0, low_watermark = 0"
    connection.exec_driver_sql(f"UPDATE outbox_partition SET {values}")


def _lock_partitions(connection: Connection) -> None:
    """Lock all partitions. To avoid deadlocks, every transaction locks partitions before any other row."""
    fetch(connection, "SELECT partition_no FROM outbox_partition ORDER BY partition_no FOR UPDATE")


def _delete_log_state(connection: Connection) -> None:
    connection.exec_driver_sql("DELETE FROM outbox_cdc")


def _delete_log_state_unless_slot_exists(connection: Connection) -> None:
    """Keep the state if an earlier switch has left a slot behind, so that the next switch drops that slot."""
    log_state = state.read_log_state(connection)
    query = "SELECT 1 FROM pg_replication_slots WHERE slot_name = %s AND database = current_database()"
    if not (log_state and log_state.slot and fetch(connection, query, (log_state.slot,))):
        _delete_log_state(connection)
