"""The dump connection: PyMySQL connects and logs in, and the rest is read from its socket."""

from __future__ import annotations

import secrets
import ssl
import struct
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from pymysql import err
from sqlalchemy import Connection

from pillarbox.cdc.mysql.binlog import HEAD, Decoder
from pillarbox.cdc.mysql.position import Position, as_number, current, encoded
from pillarbox.cdc.source import Logged, Piece
from pillarbox.errors import LogPositionLostError

_SILENCE: Final = 20.0  # seconds; the server says something every second
_DUMP, _DUMP_GTID = 0x12, 0x1E
_FULL: Final = 0xFFFFFF  # a packet of this size goes on in the next one
_CANNOT_READ: Final = 1236
_SESSION: Final = (
    "SET @master_binlog_checksum = @@global.binlog_checksum, @source_binlog_checksum = @@global.binlog_checksum,"
    " @master_heartbeat_period = 1000000000, @source_heartbeat_period = 1000000000, @mariadb_slave_capability = 4,"
    " net_write_timeout = 600 /*M!100101 , max_statement_time = 0 */"
)
_length = struct.Struct("<I").unpack_from  # three bytes of it; the fourth counts packets


class Packets:
    """Removes MySQL's packet framing from the bytes of a socket."""

    def __init__(self) -> None:
        self._rest = b""
        self._missing = 0  # bytes of a large packet that have not arrived yet

    def feed(self, more: bytes) -> list[bytes]:
        """Return complete packets. A large packet is returned in parts, and the first has more than HEAD bytes."""
        data, at, parts = self._rest + more, 0, []
        size = len(data)
        if self._missing and size:
            at = min(size, self._missing)
            self._missing -= at
            parts.append(data[:at])
        while (start := at + 4) <= size:
            if (end := start + (_length(data, at)[0] & _FULL)) > size:
                if size - start <= HEAD:
                    break
                self._missing, end = end - size, size
            if end > start:  # an empty packet follows an event that fills its last packet exactly
                parts.append(data[start:end])
            at = end
        self._rest = data[at:]
        return parts


class MysqlStream:
    """See :class:`..source.Stream`. ``driver`` is a PyMySQL connection, which this stream owns from now on.

    ``end`` is the current end of that server's log.
    ``places`` asks where our columns are. It has read the beginning of its first file when it is made.
    """

    def __init__(
        self, driver: Any, end: Position, start: Position, decoder: Decoder, places: Callable[[], Sequence[int]]
    ) -> None:
        self._driver = driver
        self._server = end.server
        self._position = start
        self._decoder = decoder
        self._places = places
        self._packets = Packets()
        self._events: list[Logged] = []
        self._coming: Position | None = end  # its GTIDs are ours once its offset is
        self._heard_at = time.monotonic()
        try:
            self._ask(start)
            while not decoder.born:
                self._receive(1.0, 64)
            if start.server == end.server and start.born not in (0, decoder.born):
                raise LogPositionLostError(
                    f"{start.file} is not the file that was read: the log was reset, or the server restored."
                )
        except BaseException:
            self.close()
            raise

    def take(self, seconds: float) -> Piece:
        """See Stream.take."""
        self._receive(seconds, 1 << 17)
        at, gtids, coming = self._decoder, self._position.gtids, self._coming
        if at.born:
            if coming is not None and as_number(at.file, at.boundary) >= as_number(coming.file, coming.offset):
                gtids, self._coming = coming.gtids, None
            self._position = Position(self._server, at.file, at.born, at.boundary, gtids)
        events, self._events = self._events, []
        return Piece(events, str(self._position), as_number(at.file, at.offset))

    @property
    def born(self) -> int:
        """Of the file that it reads."""
        return self._decoder.born

    def confirm(self, position: str) -> None:
        """The server keeps its files for a time, whoever has read them."""

    def look(self, connection: Connection) -> bool:
        """See Stream.look. GTIDs are noted here, now and then, instead of with each transaction."""
        end = current(connection)
        if end.server == self._server and self._coming is None:
            self._coming = end
        return end.server == self._server

    def close(self) -> None:
        """See Stream.close."""
        self._driver._force_close()

    def _ask(self, start: Position) -> None:
        replica = 2**31 + secrets.randbits(31)  # of two with the same id, the server drops one
        command, body = _DUMP, struct.pack("<IHI", start.offset, 0, replica) + start.file.encode()
        with self._driver.cursor() as cursor:
            cursor.execute(_SESSION)
            if start.server != self._server and "mariadb" in self._driver.get_server_info().lower():
                cursor.execute("SET @slave_connect_state = %s, @slave_gtid_strict_mode = 1", (start.gtids,))
                body = struct.pack("<IHI", 4, 0, replica)
            elif start.server != self._server:
                gtids = encoded(start.gtids)
                command, body = _DUMP_GTID, struct.pack("<HIIQI", 4, replica, 0, 4, len(gtids)) + gtids
        self._driver._execute_command(command, body)

    def _receive(self, seconds: float, most: int) -> None:
        decoder = self._decoder
        for packet in self._packets.feed(self._arrived(seconds, most)):
            if decoder.missing:
                self._events += decoder.resume(packet)
            elif packet[0]:
                raise _refusal(packet)
            else:
                self._events += decoder.decode(packet[1:])
            if decoder.altered:
                if self._places() != decoder.places:
                    raise LogPositionLostError("ALTER TABLE has moved the columns of outbox_event.")
                decoder.altered = False

    def _arrived(self, seconds: float, most: int) -> bytes:
        """TLS gives one record at a time."""
        socket, data = self._driver._sock, bytearray()
        try:
            while len(data) < most:
                if socket.gettimeout() != seconds:
                    socket.settimeout(seconds)
                if not (more := socket.recv(min(most - len(data), 1 << 16))):
                    raise ConnectionError("the server has hung up")
                data += more
                self._heard_at, seconds = time.monotonic(), 0.0
        except (TimeoutError, BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            if time.monotonic() - self._heard_at > _SILENCE:
                raise TimeoutError(f"the log has been silent for {_SILENCE:g} s") from None
        except OSError:
            if not data:  # else its last words are read first, and the next call fails again
                raise
        return bytes(data)


def _refusal(packet: bytes) -> Exception:
    if packet[0] != 0xFF:
        return ConnectionError("the server has ended the stream")
    code, text = int.from_bytes(packet[1:3], "little"), packet[9:].decode(errors="replace")
    if code == _CANNOT_READ and not any(word in text for word in ("net_", "Unknown error", "server_id")):
        return LogPositionLostError(f"The server cannot give its log from the stored position: {text.rstrip('.')}.")
    return err.OperationalError(code, text)
