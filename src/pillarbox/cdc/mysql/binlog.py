"""Decode the binary log, keeping only the inserts into ``outbox_event``. This module does no I/O.

MySQL calls each entry of its log a *binary log event*. One such entry can contain several outbox events. In this
module, ``event_type`` is the type of a log entry.
"""

from __future__ import annotations

import re
import struct
import sys
import zlib
from collections.abc import Iterator, Sequence
from typing import Final

from pillarbox.cdc.interface import LoggedEvent
from pillarbox.cdc.mysql.rows import DECODE_ERRORS, TableLayout
from pillarbox.errors import LogPositionLostError

PREFIX_BYTES: Final = 1 << 16
"""The number of leading bytes that are enough to determine whether a binary log event concerns the outbox."""

# Binary log event types.
_QUERY, _ROTATE, _FORMAT_DESCRIPTION, _XID, _TABLE_MAP = 2, 4, 15, 16, 19  # _ROTATE starts a file. _XID is a commit.
_ROWS_V1, _INCIDENT, _ROWS, _COMPRESSED = 23, 26, 30, 40
_COMPRESSED_ROWS: Final = (166, 169)  # MariaDB's log_bin_compress
_INSERTS: Final = frozenset({_ROWS, _ROWS_V1, *_COMPRESSED_ROWS})
_HEADER_BYTES: Final = 19
_CRC_RESIDUE: Final = 0x2144DF1C  # The CRC-32 of any bytes followed by their own CRC-32.
_unpack_header = struct.Struct("<IB4xII").unpack_from  # Timestamp, type, size, offset of the next event.
_unpack_query_header = struct.Struct("<8xB2xH").unpack_from  # Lengths of the database name and the status variables.
_STATEMENT: Final = re.compile(
    rb"\s*(?:/\*.{0,2000}?\*/\s*)?(INSERT|REPLACE|TRUNCATE|DROP|ALTER)\s+"
    rb"(?:(?:IGNORE|INTO|TABLE|ONLINE|IF EXISTS)\s+)*",
    re.I | re.S,
)
_IDENTIFIER: Final = rb"""((?:`[^`]*+`)++|(?:"[^"]*+")++|[\w$\x80-\xff]++)"""  # Double quotes need ANSI_QUOTES.
_TABLE_NAME: Final = re.compile(rb"(?:%b\s*+\.\s*+)?%b(\s*+,\s*+)?" % (_IDENTIFIER, _IDENTIFIER))


def _parse_tables(statement: re.Match[bytes], default_database: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the database and name of each table in the list that follows a statement's keywords."""
    position = statement.end()
    while table := _TABLE_NAME.match(statement.string, position, statement.endpos):
        yield _unquote(table[1]) if table[1] else default_database, _unquote(table[2])
        if not table[3]:
            break
        position = table.end()


def _unquote(identifier: bytes) -> bytes:
    quote = identifier[:1]
    return identifier[1:-1].replace(2 * quote, quote) if quote in b'`"' else identifier


class Decoder:
    """Decodes the binary log events of one stream.

    Args:
        database: The name of the outbox's database.
        table: The name of the event table.
        column_indexes: The position in the table of each column in `pillarbox.cdc.interface.COLUMNS`.

    Attributes:
        file: The name of the current binary log file.
        file_created_at: The Unix time at which that file was created, or 0 until its first entry has been read.
        offset: How far the file has been read.
        boundary: The last offset between two transactions. A new stream can start there.
        altered: True after an ALTER TABLE. The caller must verify ``column_indexes`` and then reset this flag.
        missing_bytes: How many bytes of a large binary log event still have to be passed to `resume`.
    """

    def __init__(self, database: str, table: str, column_indexes: Sequence[int]) -> None:
        self.file = ""
        self.file_created_at = self.offset = self.boundary = self.missing_bytes = 0
        self.altered = False
        self.column_indexes = column_indexes
        self._database_and_table = (database.encode(), table.encode())
        self._encoded_names = b"".join(bytes([len(name)]) + name + b"\0" for name in self._database_and_table)
        self._checksum_bytes = 0
        self._table_id = self._column_metadata = b""
        self._layout: TableLayout | None = None
        self._parts: list[bytes] = []
        self._must_keep_parts = False
        self._compressed: _CompressedTransaction | None = None

    def decode(self, data: bytes, *, all_parts_read: bool = False) -> Sequence[LoggedEvent]:
        """Return the outbox events in one log entry. ``data`` may be only the start of a large entry.

        In that case, `resume` collects the rest, and then calls this method with ``all_parts_read=True``.

        Raises:
            LogPositionLostError: The entry cannot be read, or may contain outbox events that cannot be read (PB-102).
        """
        try:
            timestamp, event_type, size, end = _unpack_header(data)
            if event_type == _COMPRESSED and not all_parts_read:
                self._compressed = self._start_compressed_search(data)
            if size != len(data) and not all_parts_read:
                self._start_large_event(event_type, size, data)
                return ()
            # Never move the offset backward: `end` wraps around after 4 GiB, and is 0 in entries that the server
            # generates only for the stream.
            if end > self.offset:
                self.offset = end
                if event_type in (_XID, _COMPRESSED):
                    self.boundary = end
            if event_type in _INSERTS:
                is_event_table = data[_HEADER_BYTES : _HEADER_BYTES + 6] == self._table_id
                return self._decode_rows(event_type, data) if is_event_table else ()
            if event_type == _TABLE_MAP:
                self._decode_table_map(data)
            elif event_type == _QUERY:
                self._check_statement(data)
            elif event_type in (_ROTATE, _FORMAT_DESCRIPTION, _COMPRESSED, _INCIDENT):
                self._decode_control_event(event_type, timestamp, data)
        except DECODE_ERRORS as error:
            raise LogPositionLostError(
                f"The binary log event before {self._location} cannot be decoded ({type(error).__name__})."
            ) from error
        return ()

    def resume(self, data: bytes) -> Sequence[LoggedEvent]:
        """Continue decoding a large binary log event with its next part. Parts for other tables are discarded."""
        self.missing_bytes -= len(data)
        if self._must_keep_parts:
            self._parts.append(data)
        elif self._compressed is not None:
            self._compressed.feed(data)
        if self.missing_bytes < 0:
            raise LogPositionLostError(f"The binary log event after {self._location} exceeds its declared size.")
        if self.missing_bytes:
            return ()
        data, self._parts = b"".join(self._parts), []
        return self.decode(data, all_parts_read=True)

    def _start_large_event(self, event_type: int, size: int, data: bytes) -> None:
        if not PREFIX_BYTES <= len(data) < size:
            raise ValueError("length")
        self.missing_bytes, self._parts = size - len(data), [data]
        if event_type == _TABLE_MAP:
            self._must_keep_parts = data.startswith(self._encoded_names, _HEADER_BYTES + 8)
        else:
            self._must_keep_parts = event_type in _INSERTS and data[_HEADER_BYTES : _HEADER_BYTES + 6] == self._table_id

    def _start_compressed_search(self, data: bytes) -> _CompressedTransaction:
        """Start searching a compressed transaction for the table's name. No match means that the table is unchanged."""
        try:
            return _CompressedTransaction(data[_HEADER_BYTES:], self._encoded_names)
        except ImportError as error:
            raise LogPositionLostError(
                f"A transaction after {self._location} is compressed, and {error.name} is not installed."
                " Install pillarbox[mysql]."
            ) from error

    @property
    def _location(self) -> str:
        return f"{self.file}:{self.offset}"

    def _extract_verified_bytes(self, data: bytes, start: int) -> bytes:
        """Verify the entry's checksum, and return its bytes from ``start`` up to the checksum."""
        if self._checksum_bytes and zlib.crc32(data) != _CRC_RESIDUE:
            raise ValueError("checksum")
        return data[start : len(data) - self._checksum_bytes]

    def _decode_table_map(self, data: bytes) -> None:
        """Track the table's ID. A table map precedes the rows of each statement, and the server reuses table IDs."""
        table_id = data[_HEADER_BYTES : _HEADER_BYTES + 6]
        if data.startswith(self._encoded_names, _HEADER_BYTES + 8):
            columns = self._extract_verified_bytes(data, _HEADER_BYTES + 8 + len(self._encoded_names))
            self._table_id = table_id
            if columns != self._column_metadata:
                self._layout, self._column_metadata = TableLayout(columns, self.column_indexes), columns
        elif table_id == self._table_id:
            self._table_id = b""

    def _decode_rows(self, event_type: int, data: bytes) -> list[LoggedEvent]:
        if event_type in _COMPRESSED_ROWS or self._layout is None:
            raise LogPositionLostError(f"Events before {self._location} are compressed. Turn log_bin_compress off.")
        extra_bytes = data[_HEADER_BYTES + 8] + (data[_HEADER_BYTES + 9] << 8) if event_type == _ROWS else 0
        return self._layout.decode_rows(self._extract_verified_bytes(data, _HEADER_BYTES + 8 + extra_bytes))

    def _check_statement(self, data: bytes) -> None:
        """Raise if a statement logged as SQL text has changed the outbox's rows. For ALTER, set ``altered``."""
        name_length, variables_length = _unpack_query_header(data, _HEADER_BYTES)
        start = _HEADER_BYTES + 13 + variables_length
        if len(data) - start - name_length < len(
            self._database_and_table[1]
        ):  # Too short to name the table, such as BEGIN.
            return
        match = _STATEMENT.match(data, start + name_length + 1, len(data) - self._checksum_bytes)
        if match is None or self._database_and_table not in _parse_tables(match, data[start : start + name_length]):
            return
        if match[1].upper() in (b"TRUNCATE", b"DROP"):
            raise LogPositionLostError("outbox_event was truncated or dropped, so its row IDs may be reused.")
        if match[1].upper() != b"ALTER":
            raise LogPositionLostError(
                f"Events before {self._location} were logged as a statement, because a writer's binlog_format is not"
                " ROW."
            )
        self.altered = True

    def _decode_control_event(self, event_type: int, timestamp: int, data: bytes) -> None:
        if event_type == _ROTATE:
            # Whether this event has a checksum depends on the server's version and on the previous file.
            name = data[_HEADER_BYTES + 8 : -4 if zlib.crc32(data) == _CRC_RESIDUE else None]
            self.file, self.file_created_at = name.decode(), 0
            self.offset = self.boundary = int.from_bytes(data[_HEADER_BYTES : _HEADER_BYTES + 8], "little")
        elif event_type == _FORMAT_DESCRIPTION:
            # 0 would mean "not read yet", but a Galera node's first file has that timestamp.
            self.file_created_at, self._checksum_bytes = max(timestamp, 1), 4 * (data[-5] == 1)
        elif event_type == _COMPRESSED:
            transaction, self._compressed = self._compressed, None
            if transaction is None or not transaction.can_be_skipped:
                raise LogPositionLostError(
                    f"A transaction before {self._location} is compressed and may contain events."
                    " Turn binlog_transaction_compression off in the sessions that write to the outbox."
                )
        else:
            raise LogPositionLostError(f"The server reports that its log is missing changes before {self._location}.")


_DECOMPRESS_BYTES: Final = 1 << 18
_MAX_WINDOW_BITS: Final = 25  # A zstd window of 2**25 bytes (32 MiB) is enough up to compression level 20.
_END_OF_FIELDS, _UNCOMPRESSED_SIZE = 0, 3


class _CompressedTransaction:
    """Searches a compressed transaction (``binlog_transaction_compression``) without holding it in memory.

    The transaction can be skipped if ``needle`` does not occur in its decompressed bytes. ``body`` is the start of the
    binary log event, after the common header. Pass the rest to `feed`.
    """

    def __init__(self, body: bytes, needle: bytes) -> None:
        # Import this only when needed, so that servers without compression do not require the backport.
        if sys.version_info >= (3, 14):
            from compression import zstd
        else:
            from backports import zstd

        self._zstd_error = zstd.ZstdError
        self._needle = needle
        self._decompressor = zstd.ZstdDecompressor(
            options={zstd.DecompressionParameter.window_log_max: _MAX_WINDOW_BITS}
        )
        self._overlap = b""  # The end of the previous chunk, in case the needle spans two chunks.
        self._may_contain_needle = False
        self._unsearched_bytes = -1  # It stays negative if the header does not state the uncompressed size.
        offset = 0
        while body[offset] != _END_OF_FIELDS:  # Each field has a type, a length and a length-encoded integer.
            value = body[offset + 2 : offset + 2 + body[offset + 1]]
            if body[offset] == _UNCOMPRESSED_SIZE:
                self._unsearched_bytes = int.from_bytes(value[1:] or value, "little")
            offset += 2 + len(value)
        self.feed(body[offset + 1 :])

    @property
    def can_be_skipped(self) -> bool:
        """True if the whole transaction was searched without a match."""
        return not self._may_contain_needle and self._unsearched_bytes == 0

    def feed(self, data: bytes) -> None:
        """Search the next part of the compressed transaction."""
        while not (self._may_contain_needle or self._decompressor.eof) and (data or not self._decompressor.needs_input):
            try:
                chunk = self._decompressor.decompress(data, _DECOMPRESS_BYTES)
            except self._zstd_error:  # Unreadable data may contain outbox events, so `Decoder` must not skip it.
                self._may_contain_needle = True
                return
            self._unsearched_bytes -= len(chunk)
            text, data = self._overlap + chunk, b""
            self._may_contain_needle, self._overlap = self._needle in text, text[-len(self._needle) :]
