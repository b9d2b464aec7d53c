"""The replication connection to PostgreSQL. psycopg has no replication cursor, so this uses libpq's COPY BOTH.

PostgreSQL treats a replication client as a synchronous standby if ``synchronous_standby_names`` matches the client's
name (``*`` matches all names) and the client's last status message had a flush position. The reader must never become a
synchronous standby, so its status messages normally have no flush position. But the replication slot must still
advance, or the server would keep its write-ahead log (WAL) forever:

* If a query has shown that the setting does not match the reader's name, the reader sends a flush position. It
  immediately follows that with a status message without a flush position.
* While the setting matches, the reader reconnects periodically and calls ``pg_replication_slot_advance`` before it
  starts streaming. That function cannot be used while the slot is being streamed.
"""

from __future__ import annotations

import selectors
import struct
import time
from typing import Any, Final

import psycopg
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult
from sqlalchemy import Connection

from pillarbox.cdc.interface import Chunk, LoggedEvent
from pillarbox.cdc.postgres.pgoutput import Decoder
from pillarbox.db.drivers import private_psycopg
from pillarbox.db.inspection import can_be_synchronous
from pillarbox.db.raw_sql import fetch
from pillarbox.errors import LogPositionLostError
from pillarbox.text.logs import get_logger

log = get_logger("pillarbox.cdc")

APPLICATION_NAME: Final = "pillarbox-log"

_MAX_CHUNK_EVENTS: Final = 1_000
_MAX_CHUNK_BYTES: Final = 1 << 20

# All durations are in seconds.
_RESPONSE_TIMEOUT: Final = 20.0
_SILENCE_TIMEOUT: Final = 45.0  # Reconnect after this long without data, unless the server's WAL sender is busy.
_STATUS_INTERVAL: Final = 1.0
_MIN_RECONNECT_INTERVAL: Final = 30.0  # The minimum time between two reconnections that advance the slot.
_OPTIONS: Final = (
    "-c wal_sender_timeout=60s -c statement_timeout=0 -c idle_in_transaction_session_timeout=0"
    " -c client_min_messages=warning"
)
_DATA, _KEEPALIVE = b"wk"
_STATUS_MESSAGE: Final = struct.Struct(">cQQQq?")
_POSTGRES_EPOCH: Final = 946_684_800  # 2000-01-01 as a Unix time.
# The slot or publication does not exist, the slot was invalidated, or a WAL segment was removed.
_POSITION_LOST_CODES: Final = ("42704", "55000", "58P01")
_SERVER_PROCESS_STATUS: Final = (
    "SELECT wait_event_type IN ('Client', 'Activity'), current_setting('synchronous_standby_names'),"
    " EXISTS (SELECT 1 FROM pg_replication_slots WHERE slot_name = %s AND active_pid = pid)"
    f" FROM pg_stat_activity WHERE pid = %s AND application_name = '{APPLICATION_NAME}'"
)


def parse_lsn(text: str) -> int:
    """Convert a log sequence number (LSN) from text to a byte offset.

    >>> parse_lsn("1/A"), format_lsn(4_294_967_306)
    (4294967306, '1/A')
    """
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def format_lsn(number: int) -> str:
    """Convert a byte offset to the text form of an LSN."""
    return f"{number >> 32:X}/{number & 0xFFFFFFFF:X}"


class PostgresStream:
    """The `pillarbox.cdc.interface.LogStream` for PostgreSQL.

    Args:
        parameters: The libpq connection parameters.
        slot: The name of the slot and of the publication.
        position: The LSN to read from.
        decoder: A new decoder.
    """

    def __init__(self, parameters: dict[str, Any], slot: str, position: str, decoder: Decoder) -> None:
        overrides = {
            "application_name": APPLICATION_NAME,
            "options": f"{parameters.get('options', '')} {_OPTIONS}".strip(),
        }
        overrides |= {"replication": "database", "client_encoding": "utf8"}
        self._connection = private_psycopg.connect(_RESPONSE_TIMEOUT, autocommit=True, **parameters | overrides)
        self._skip_warning: str | None = None
        self._connection.add_notice_handler(self._record_warning)
        self._libpq = self._connection.pgconn
        self._pid = self._libpq.backend_pid
        self._slot = slot
        self._decoder = decoder
        self._start_lsn = self._offset = self._checkpoint_lsn = parse_lsn(position)
        self._safe_to_flush_lsn = self._reported_flush_lsn = 0
        self._is_streaming = False
        self._silent_since: float | None = None
        self._status_sent_at = 0.0
        self._opened_at = time.monotonic()
        self._reconnect_at = float("inf")
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._libpq.socket, selectors.EVENT_READ)
        try:
            ((standby_names,),) = self._connection.execute("SHOW synchronous_standby_names").fetchall()
            if can_be_synchronous(standby_names, APPLICATION_NAME):
                # Advancing the slot can be slow, so only send the query here. read() waits for the result.
                self._libpq.send_query(f"SELECT pg_replication_slot_advance('{slot}', '{position}')".encode())
                self._libpq.flush()
            else:
                self._safe_to_flush_lsn = self._start_lsn
                self._start_streaming()
        except BaseException:
            self.close()
            raise

    def read(self, timeout: float) -> Chunk:
        events: list[LoggedEvent] = []
        if self._is_streaming and self._decode(events):
            self._silent_since = None
        elif self._selector.select(timeout):
            self._silent_since = None
            self._libpq.consume_input()
            if self._is_streaming:
                self._decode(events)
            elif not self._libpq.is_busy():
                self._expect(ExecStatus.TUPLES_OK)
                self._next_result()  # This returns None, which ends the query.
                self._start_streaming()
        elif self._silent_since is None:
            self._silent_since = time.monotonic()
        self._offset = max(self._offset, self._decoder.committed_lsn)
        if self._offset > self._start_lsn and self._reconnect_at == float("inf"):
            # Each reconnection decodes the WAL of all open transactions again. Spend at most 10% of the time on that.
            self._reconnect_at = self._opened_at + max(
                _MIN_RECONNECT_INTERVAL, 10 * (time.monotonic() - self._opened_at)
            )
        return Chunk(events, format_lsn(self._offset), self._offset)

    def confirm(self, position: str) -> None:
        """Send a status message if one is due.

        ``position`` is reported as flushed only after `check` has found that the reader cannot become a
        synchronous standby.
        """
        self._checkpoint_lsn, flushed, now = parse_lsn(position), self._safe_to_flush_lsn, time.monotonic()
        if not self._is_streaming or (
            flushed == self._reported_flush_lsn and now - self._status_sent_at < _STATUS_INTERVAL
        ):
            return
        timestamp = int((time.time() - _POSTGRES_EPOCH) * 1e6)
        if flushed != self._reported_flush_lsn:
            self._libpq.put_copy_data(_STATUS_MESSAGE.pack(b"r", 0, flushed, 0, timestamp, False))
        # The final True requests a reply, which contains the position up to which the server has read the WAL.
        self._libpq.put_copy_data(_STATUS_MESSAGE.pack(b"r", self._offset, 0, 0, timestamp, True))
        self._libpq.flush()
        self._reported_flush_lsn, self._status_sent_at = flushed, now

    def check(self, connection: Connection) -> bool:
        """Return False to reconnect: the stream's server process is gone or silent, or the slot has to be advanced."""
        # Read these values before the query, because its result says nothing about changes that happen after it ran.
        checkpointed, was_streaming = self._checkpoint_lsn, self._is_streaming
        rows = fetch(connection, _SERVER_PROCESS_STATUS, (self._slot, self._pid))
        if not rows:
            return False
        ((is_idle, standby_names, has_slot),) = rows
        if was_streaming and not has_slot:
            return False
        now, silent_since = time.monotonic(), self._silent_since
        # The server process may send nothing while it decodes a large transaction. Reconnecting would repeat that work.
        if not is_idle:
            self._silent_since = None
        elif silent_since is not None and now - silent_since > _SILENCE_TIMEOUT:
            log.warning("the replication connection has sent nothing for %.0f s; reconnecting", now - silent_since)
            return False
        if can_be_synchronous(standby_names, APPLICATION_NAME):
            return checkpointed == self._start_lsn or now < self._reconnect_at
        self._safe_to_flush_lsn = checkpointed
        return True

    def close(self) -> None:
        self._selector.close()
        self._connection.close()

    def _decode(self, events: list[LoggedEvent]) -> int:
        """Decode the complete messages that have arrived, append their events, and return their size in bytes."""
        get_message, decode, total_bytes = self._libpq.get_copy_data, self._decoder.decode, 0
        while total_bytes < _MAX_CHUNK_BYTES and len(events) < _MAX_CHUNK_EVENTS:
            size, data = get_message(1)  # The argument 1 makes the call nonblocking.
            if not size and total_bytes:  # libpq reads only a few KiB at a time, so the socket may have more data.
                self._libpq.consume_input()
                size, data = get_message(1)
            if self._skip_warning:
                raise LogPositionLostError(f"The slot {self._slot} cannot be read: {self._skip_warning}.")
            if size < 0:
                self._expect(ExecStatus.COPY_BOTH)
            if size <= 0:
                break
            total_bytes += size
            if data[0] == _DATA:
                if (event := decode(data[25:].tobytes())) is not None:
                    events.append(event)
            elif data[0] == _KEEPALIVE and not self._decoder.xid:  # xid is 0 between transactions.
                # No unread event was committed before this LSN. Advance to it, so an idle outbox does not retain WAL.
                self._offset = max(self._offset, int.from_bytes(data[1:9]))
        return total_bytes

    def _record_warning(self, notice: psycopg.errors.Diagnostic) -> None:
        """Record that the server skips changes because their publication did not exist when they were made.

        Before PostgreSQL 18, this was an error. libpq calls this method before it returns any later message.
        """
        # Waiting for a standby causes a warning with the same SQLSTATE, and the text depends on the server's language.
        if notice.sqlstate in _POSITION_LOST_CODES and notice.source_file == "pgoutput.c":
            self._skip_warning = f"{notice.message_primary}. {notice.message_detail or ''}".rstrip(". ")

    def _start_streaming(self) -> None:
        options = f"proto_version '1', publication_names '{self._slot}', binary 'true'"
        command = f"START_REPLICATION SLOT {self._slot} LOGICAL {format_lsn(self._start_lsn)} ({options})"
        self._libpq.send_query(command.encode())
        self._expect(ExecStatus.COPY_BOTH)
        self._is_streaming = True

    def _next_result(self) -> PGresult | None:
        self._libpq.flush()
        while self._libpq.is_busy():
            if not self._selector.select(_RESPONSE_TIMEOUT):
                raise TimeoutError(f"no answer from the server within {_RESPONSE_TIMEOUT:g} s")
            self._libpq.consume_input()
        return self._libpq.get_result()

    def _expect(self, status: ExecStatus) -> None:
        """Read the next result, and raise the server's error unless the result has this status."""
        result = self._next_result()
        if result is not None and result.status == status:
            return
        if result is None or result.status != ExecStatus.FATAL_ERROR:
            raise ConnectionError("the server has ended the stream")
        error = psycopg.errors.error_from_result(result)
        if error.sqlstate in _POSITION_LOST_CODES:
            raise LogPositionLostError(
                f"The slot {self._slot} cannot be read: {error.diag.message_primary}."
            ) from error
        raise error
