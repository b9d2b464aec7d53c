"""The replication connection. psycopg has no cursor for it, but libpq's COPY BOTH is all that it takes."""

from __future__ import annotations

import selectors
import struct
import time
from typing import Any, Final

import psycopg
from psycopg.pq import ExecStatus
from sqlalchemy import Connection

from ....errors import LogLost
from ...connections import psycopg_connection
from ...connections.raw import fetch
from ..source import PIECE, PIECE_BYTES, Logged, Piece
from .pgoutput import Decoder

APPLICATION: Final = "pillarbox-log"

_ANSWER: Final = 20.0
_SILENCE: Final = 45.0  # seconds; a server that decodes a large transaction answers after half its own time-out
_OPTIONS: Final = "-c wal_sender_timeout=60s -c statement_timeout=0 -c idle_in_transaction_session_timeout=0"
_DATA, _KEEPALIVE = b"wk"
_STATUS: Final = struct.Struct(">cQQQq?")
_SECONDS_TO_2000: Final = 946_684_800
_GONE: Final = ("42704", "55000", "58P01")  # no such slot or publication, slot invalidated, segment removed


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
        self._offset = lsn(position)
        self._heard_at = time.monotonic()
        self._told = ("", 0.0)
        self._socket = selectors.DefaultSelector()
        self._socket.register(self._wire.socket, selectors.EVENT_READ)
        options = f"proto_version '1', publication_names '{slot}', binary 'true'"
        try:
            self._wire.send_query(f"START_REPLICATION SLOT {slot} LOGICAL {position} ({options})".encode())
            self._expect_copy()
        except BaseException:
            self.close()
            raise

    def take(self, seconds: float) -> Piece:
        """See Stream.take."""
        events: list[Logged] = []
        size = self._decode(events)
        if not size and self._socket.select(seconds):
            self._wire.consume_input()
            self._heard_at = time.monotonic()
            self._decode(events)
        elif not size and time.monotonic() - self._heard_at > _SILENCE:
            raise TimeoutError(f"the log has been silent for {_SILENCE:g} s")
        self._offset = max(self._offset, self._decoder.committed)
        return Piece(events, as_text(self._offset), self._offset)

    def confirm(self, position: str) -> None:
        """See Stream.confirm. Each time it asks for an answer, which says how far the server has read."""
        now = time.monotonic()
        if position != self._told[0] or now - self._told[1] >= 1.0:
            self._told, stored = (position, now), lsn(position)
            moment = int((time.time() - _SECONDS_TO_2000) * 1e6)
            self._wire.put_copy_data(_STATUS.pack(b"r", self._offset, stored, stored, moment, True))
            self._wire.flush()

    def look(self, connection: Connection) -> bool:
        """See Stream.look."""
        sql = "SELECT 1 FROM pg_replication_slots WHERE slot_name = %s AND active_pid = %s"
        return bool(fetch(connection, sql, (self._slot, self._pid)))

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
                self._heard_at = time.monotonic()
                size, data = get(1)
            if size < 0:
                self._expect_copy()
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

    def _expect_copy(self) -> None:
        """Raise what the server says, unless that is the beginning of the stream."""
        self._wire.flush()
        while self._wire.is_busy():
            if not self._socket.select(_ANSWER):
                raise TimeoutError(f"no answer from the server within {_ANSWER:g} s")
            self._wire.consume_input()
        result = self._wire.get_result()
        if result is not None and result.status == ExecStatus.COPY_BOTH:
            return
        if result is None or result.status != ExecStatus.FATAL_ERROR:
            raise ConnectionError("the server has ended the stream")
        error = psycopg.errors.error_from_result(result)
        if error.sqlstate in _GONE:
            raise LogLost(f"The slot {self._slot} cannot be read: {error.diag.message_primary}.") from error
        raise error
