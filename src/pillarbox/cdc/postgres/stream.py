"""The replication connection. psycopg has no cursor for it, but libpq's COPY BOTH is all that it takes.

PostgreSQL treats every replication client as a synchronous standby if ``synchronous_standby_names`` matches its name
(``*`` matches all names) and its last status message had a flush position. The reader must never be one, so its status
messages have no flush position. A slot only advances with a flush position, however. There are two ways to provide it:

* After a query has shown that the setting does not match, the reader sends one and withdraws it immediately.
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

from pillarbox.cdc.postgres.pgoutput import Decoder
from pillarbox.cdc.source import PIECE, PIECE_BYTES, Logged, Piece
from pillarbox.db import psycopg_connection
from pillarbox.db.inspection import can_be_synchronous
from pillarbox.db.raw_sql import fetch
from pillarbox.errors import LogPositionLostError
from pillarbox.logs import get_logger

log = get_logger("pillarbox.db")

APPLICATION: Final = "pillarbox-log"

_ANSWER: Final = 20.0
_SILENCE: Final = 45.0  # seconds without data, not counting the time in which the server process is working
_STATUS_EVERY: Final = 1.0  # seconds
_RECONNECT_AFTER: Final = 30.0  # seconds, at least, between two reconnections that advance the slot
_OPTIONS: Final = "-c wal_sender_timeout=60s -c statement_timeout=0 -c idle_in_transaction_session_timeout=0"
_DATA, _KEEPALIVE = b"wk"
_STATUS: Final = struct.Struct(">cQQQq?")
_SECONDS_TO_2000: Final = 946_684_800
_GONE: Final = ("42704", "55000", "58P01")  # no such slot or publication, slot invalidated, segment removed
_SERVER_PROCESS: Final = (
    "SELECT wait_event_type IN ('Client', 'Activity'), current_setting('synchronous_standby_names'),"
    " EXISTS (SELECT 1 FROM pg_replication_slots WHERE slot_name = %s AND active_pid = pid)"
    f" FROM pg_stat_activity WHERE pid = %s AND application_name = '{APPLICATION}'"
)


def lsn(text: str) -> int:
    """A position as a number of bytes.

    >>> lsn("1/A"), as_text(4_294_967_306)
    (4294967306, '1/A')
    """
    high, low = text.split("/")
    return int(high, 16) << 32 | int(low, 16)


def as_text(number: int) -> str:
    """The other way round."""
    return f"{number >> 32:X}/{number & 0xFFFFFFFF:X}"


class PostgresStream:
    """See :class:`..source.Stream`. ``login``: libpq's parameters. The publication is named as the slot is."""

    def __init__(self, login: dict[str, Any], slot: str, position: str, decoder: Decoder) -> None:
        own = {"application_name": APPLICATION, "options": f"{login.get('options', '')} {_OPTIONS}".strip()}
        own |= {"replication": "database", "client_encoding": "utf8"}
        self._connection = psycopg_connection.connect(_ANSWER, autocommit=True, **login | own)
        self._wire = self._connection.pgconn
        self._pid = self._wire.backend_pid
        self._slot = slot
        self._decoder = decoder
        self._start = self._offset = self._stored = lsn(position)
        self._to_acknowledge = self._acknowledged = 0
        self._is_streaming = False
        self._silent_since: float | None = None
        self._status_at = 0.0
        self._opened_at = time.monotonic()
        self._reconnect_at = float("inf")
        self._socket = selectors.DefaultSelector()
        self._socket.register(self._wire.socket, selectors.EVENT_READ)
        try:
            ((names,),) = self._connection.execute("SHOW synchronous_standby_names").fetchall()
            if can_be_synchronous(names, APPLICATION):
                # This reads WAL and may take long, so take() waits for the result in the background.
                self._wire.send_query(f"SELECT pg_replication_slot_advance('{slot}', '{position}')".encode())
                self._wire.flush()
            else:
                self._to_acknowledge = self._start
                self._start_streaming()
        except BaseException:
            self.close()
            raise

    def take(self, seconds: float) -> Piece:
        """See Stream.take."""
        events: list[Logged] = []
        if self._is_streaming and self._decode(events):
            self._silent_since = None
        elif self._socket.select(seconds):
            self._silent_since = None
            self._wire.consume_input()
            if self._is_streaming:
                self._decode(events)
            elif not self._wire.is_busy():
                self._expect(ExecStatus.TUPLES_OK)
                self._next_result()  # None: the end of the query
                self._start_streaming()
        elif self._silent_since is None:
            self._silent_since = time.monotonic()
        self._offset = max(self._offset, self._decoder.committed)
        if self._offset > self._start and self._reconnect_at == float("inf"):
            # Each connection decodes the WAL of all open transactions again. Spend at most a tenth of the time on it.
            self._reconnect_at = self._opened_at + max(_RECONNECT_AFTER, 10 * (time.monotonic() - self._opened_at))
        return Piece(events, as_text(self._offset), self._offset)

    def confirm(self, position: str) -> None:
        """See Stream.confirm. The server gets the position after :meth:`look` has found that to be safe."""
        self._stored, flushed, now = lsn(position), self._to_acknowledge, time.monotonic()
        if not self._is_streaming or (flushed == self._acknowledged and now - self._status_at < _STATUS_EVERY):
            return
        moment = int((time.time() - _SECONDS_TO_2000) * 1e6)
        if flushed != self._acknowledged:
            self._wire.put_copy_data(_STATUS.pack(b"r", 0, flushed, 0, moment, False))
        # The server answers with the position up to which it has read.
        self._wire.put_copy_data(_STATUS.pack(b"r", self._offset, 0, 0, moment, True))
        self._wire.flush()
        self._acknowledged, self._status_at = flushed, now

    def look(self, connection: Connection) -> bool:
        """See Stream.look."""
        stored, was_streaming = self._stored, self._is_streaming  # the query must be newer than both
        rows = fetch(connection, _SERVER_PROCESS, (self._slot, self._pid))
        if not rows:
            return False
        ((is_idle, names, has_slot),) = rows
        if was_streaming and not has_slot:
            return False
        now, silent_since = time.monotonic(), self._silent_since
        if not is_idle:  # it may send nothing while it decodes a large transaction, and a restart would repeat that
            self._silent_since = None
        elif silent_since is not None and now - silent_since > _SILENCE:
            log.warning("the replication connection has sent nothing for %.0f s; reconnecting", now - silent_since)
            return False
        if can_be_synchronous(names, APPLICATION):
            return stored == self._start or now < self._reconnect_at
        self._to_acknowledge = stored
        return True

    def close(self) -> None:
        """See Stream.close."""
        self._socket.close()
        self._connection.close()

    def _decode(self, events: list[Logged]) -> int:
        """Whole messages that have arrived; returns their bytes. libpq reads only some KiB at a time."""
        get, decode, total = self._wire.get_copy_data, self._decoder.decode, 0
        while total < PIECE_BYTES and len(events) < PIECE:
            size, data = get(1)
            if not size and total:
                self._wire.consume_input()
                size, data = get(1)
            if size < 0:
                self._expect(ExecStatus.COPY_BOTH)
            if size <= 0:
                break
            total += size
            if data[0] == _DATA:
                if (event := decode(data[25:].tobytes())) is not None:
                    events.append(event)
            elif data[0] == _KEEPALIVE and not self._decoder.xid:
                # Nothing of ours was committed up to there: without this an idle outbox would pin the others' WAL.
                self._offset = max(self._offset, int.from_bytes(data[1:9]))
        return total

    def _start_streaming(self) -> None:
        options = f"proto_version '1', publication_names '{self._slot}', binary 'true'"
        command = f"START_REPLICATION SLOT {self._slot} LOGICAL {as_text(self._start)} ({options})"
        self._wire.send_query(command.encode())
        self._expect(ExecStatus.COPY_BOTH)
        self._is_streaming = True

    def _next_result(self) -> PGresult | None:
        self._wire.flush()
        while self._wire.is_busy():
            if not self._socket.select(_ANSWER):
                raise TimeoutError(f"no answer from the server within {_ANSWER:g} s")
            self._wire.consume_input()
        return self._wire.get_result()

    def _expect(self, status: ExecStatus) -> None:
        """Read the next result, and raise the server's error unless the result has this status."""
        result = self._next_result()
        if result is not None and result.status == status:
            return
        if result is None or result.status != ExecStatus.FATAL_ERROR:
            raise ConnectionError("the server has ended the stream")
        error = psycopg.errors.error_from_result(result)
        if error.sqlstate in _GONE:
            raise LogPositionLostError(
                f"The slot {self._slot} cannot be read: {error.diag.message_primary}."
            ) from error
        raise error
