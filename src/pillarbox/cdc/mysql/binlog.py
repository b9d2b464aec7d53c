"""The binary log's events, of which one table's inserts are kept. Pure: bytes in, events or LogPositionLostError out."""

from __future__ import annotations

import re
import struct
import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from pillarbox.cdc.mysql.rows import BROKEN, Layout
from pillarbox.cdc.source import Logged
from pillarbox.errors import LogPositionLostError

if TYPE_CHECKING:
    from pillarbox.cdc.mysql.compressed import CompressedTransaction

HEAD: Final = 1 << 16
"""Bytes at the start of a binary log event that are enough to tell whether it concerns the outbox."""

_QUERY, _ROTATE, _FORMAT, _XID, _TABLE_MAP, _ROWS_V1, _INCIDENT, _ROWS, _COMPRESSED = 2, 4, 15, 16, 19, 23, 26, 30, 40
_COMPRESSED_ROWS: Final = (166, 169)  # MariaDB's log_bin_compress
_INSERTS: Final = frozenset({_ROWS, _ROWS_V1, *_COMPRESSED_ROWS})
_BODY: Final = 19
_INTACT: Final = 0x2144DF1C  # the CRC-32 of any bytes with their own CRC-32 behind them
_header = struct.Struct("<IB4xII").unpack_from  # time, kind, size, where the next one begins
_query = struct.Struct("<8xB2xH").unpack_from  # lengths of the database's name and of the variables before it
_STATEMENT: Final = re.compile(
    rb"\s*(?:/\*.{0,2000}?\*/\s*)?(INSERT|REPLACE|TRUNCATE|DROP|ALTER)\s+(?:(?:IGNORE|INTO|TABLE|ONLINE|IF EXISTS)\s+)*"
    rb"(?:`?([^`\s.(]+)`?\.)?`?(\w+)",
    re.I | re.S,
)


class Decoder:
    """For one stream. ``places``: see :class:`.rows.Layout`.

    In ``file``, begun at the time ``born``, it has read up to ``offset``; a transaction may begin at ``boundary``.
    ``altered``: ALTER TABLE was seen, and ``places`` may be wrong until somebody has looked.
    ``missing``: bytes of a large event that still have to be passed to :meth:`resume`.
    """

    def __init__(self, database: str, table: str, places: Sequence[int]) -> None:
        self.file = ""
        self.born = self.offset = self.boundary = self.missing = 0
        self.altered = False
        self.places = places
        self._names = (database.encode(), table.encode())
        self._key = b"".join(bytes([len(name)]) + name + b"\0" for name in self._names)
        self._tail = 0  # bytes of the checksum
        self._table = self._map = b""
        self._layout: Layout | None = None
        self._parts: list[bytes] = []
        self._keeps_parts = False
        self._compressed: CompressedTransaction | None = None

    def decode(self, data: bytes, *, is_resumed: bool = False) -> Sequence[Logged]:
        """Return the outbox events in one binary log event. Of a large one, ``data`` may be the first HEAD bytes.

        Raises:
            LogPositionLostError: The event cannot be read, or may hide outbox events (PB-102).
        """
        try:
            time, kind, size, end = _header(data)
            if kind == _COMPRESSED and not is_resumed:
                self._compressed = self._search(data)
            if size != len(data) and not is_resumed:
                self._begin_large(kind, size, data)
                return ()
            if end > self.offset:  # 0 in what the server makes up, and it wraps in a file beyond 4 GiB
                self.offset = end
                if kind in (_XID, _COMPRESSED):
                    self.boundary = end
            if kind in _INSERTS:
                return self._rows(kind, data) if data[_BODY : _BODY + 6] == self._table else ()
            if kind == _TABLE_MAP:
                self._table_map(data)
            elif kind == _QUERY:
                self._statement(data)
            elif kind in (_ROTATE, _FORMAT, _COMPRESSED, _INCIDENT):
                self._rare(kind, time, data)
        except BROKEN as error:
            raise LogPositionLostError(
                f"The event before {self._place} cannot be read ({type(error).__name__})."
            ) from error
        return ()

    def resume(self, data: bytes) -> Sequence[Logged]:
        """Take the next part of a large event. Only events of the outbox table are kept in memory."""
        self.missing -= len(data)
        if self._keeps_parts:
            self._parts.append(data)
        elif self._compressed is not None:
            self._compressed.feed(data)
        if self.missing < 0:
            raise LogPositionLostError(f"The event after {self._place} is longer than its header says.")
        if self.missing:
            return ()
        data, self._parts = b"".join(self._parts), []
        return self.decode(data, is_resumed=True)

    def _begin_large(self, kind: int, size: int, data: bytes) -> None:
        if not HEAD <= len(data) < size:
            raise ValueError("length")
        self.missing, self._parts = size - len(data), [data]
        if kind == _TABLE_MAP:
            self._keeps_parts = data.startswith(self._key, _BODY + 8)
        else:
            self._keeps_parts = kind in _INSERTS and data[_BODY : _BODY + 6] == self._table

    def _search(self, data: bytes) -> CompressedTransaction:
        """A compressed transaction has only row events, so it names each table that it changes in a table map."""
        try:
            from pillarbox.cdc.mysql.compressed import CompressedTransaction
        except ImportError as error:
            raise LogPositionLostError(
                f"A transaction after {self._place} is compressed, and {error.name} is not installed:"
                " install pillarbox[mysql]."
            ) from error
        return CompressedTransaction(data[_BODY:], self._key)

    @property
    def _place(self) -> str:
        return f"{self.file}:{self.offset}"

    def _checked(self, data: bytes, start: int) -> bytes:
        if self._tail and zlib.crc32(data) != _INTACT:
            raise ValueError("checksum")
        return data[start : len(data) - self._tail]

    def _table_map(self, data: bytes) -> None:
        """One comes before the rows of each statement. A table's number may be another's after a while."""
        number = data[_BODY : _BODY + 6]
        if data.startswith(self._key, _BODY + 8):
            self._table, columns = number, self._checked(data, _BODY + 8 + len(self._key))
            if columns != self._map:
                self._layout, self._map = Layout(columns, self.places), columns
        elif number == self._table:
            self._table = b""

    def _rows(self, kind: int, data: bytes) -> list[Logged]:
        if kind in _COMPRESSED_ROWS or self._layout is None:
            raise LogPositionLostError(f"Events before {self._place} are compressed: turn log_bin_compress off.")
        extra = data[_BODY + 8] + (data[_BODY + 9] << 8) if kind == _ROWS else 0
        return self._layout.rows(self._checked(data, _BODY + 8 + extra))

    def _statement(self, data: bytes) -> None:
        length, variables = _query(data, _BODY)
        at = _BODY + 13 + variables
        if len(data) - at - length < len(self._names[1]):  # BEGIN: too short to name our table
            return
        found = _STATEMENT.match(data, at + length + 1, len(data) - self._tail)
        if found is None or (found[2] or data[at : at + length], found[3]) != self._names:
            return
        if found[1].upper() in (b"TRUNCATE", b"DROP"):
            raise LogPositionLostError("outbox_event was truncated or dropped: its ids may have begun again.")
        if found[1].upper() != b"ALTER":
            raise LogPositionLostError(
                f"Events before {self._place} are logged as a statement: a writer's binlog_format is not ROW."
            )
        self.altered = True

    def _rare(self, kind: int, time: int, data: bytes) -> None:
        if kind == _ROTATE:
            # Whether the server puts a checksum here depends on its version, and on the file before.
            name = data[_BODY + 8 : -4 if zlib.crc32(data) == _INTACT else None]
            self.file, self.born = name.decode(), 0
            self.offset = self.boundary = int.from_bytes(data[_BODY : _BODY + 8], "little")
        elif kind == _FORMAT:
            self.born, self._tail = time, 4 * (data[-5] == 1)
        elif kind == _COMPRESSED:
            transaction, self._compressed = self._compressed, None
            if transaction is None or not transaction.can_be_skipped:
                raise LogPositionLostError(
                    f"A transaction before {self._place} is compressed and may contain events:"
                    " turn binlog_transaction_compression off in the sessions that write to the outbox."
                )
        else:
            raise LogPositionLostError(f"The server says that changes before {self._place} are missing in its log.")
