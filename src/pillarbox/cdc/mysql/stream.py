"""The replication connection to MySQL or MariaDB. PyMySQL logs in, and then the log is read from its socket."""

from __future__ import annotations

import secrets
import ssl
import struct
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from pymysql import err
from sqlalchemy import Connection

from pillarbox.cdc.interface import Chunk, LoggedEvent
from pillarbox.cdc.mysql.binlog import PREFIX_BYTES, Decoder
from pillarbox.cdc.mysql.position import Position, encode_gtids, read_end_position, to_offset
from pillarbox.db.drivers import private_pymysql
from pillarbox.errors import LogPositionLostError

_SILENCE_TIMEOUT: Final = 20.0  # Seconds. The server sends a heartbeat every second.
_COM_BINLOG_DUMP, _COM_BINLOG_DUMP_GTID = 0x12, 0x1E
_LENGTH_MASK: Final = 0xFFFFFF  # A packet header has a 3-byte length, followed by a sequence number.
_ER_CANNOT_READ_BINLOG: Final = 1236
_SESSION_SETUP: Final = (
    "SET @master_binlog_checksum = @@global.binlog_checksum, @source_binlog_checksum = @@global.binlog_checksum,"
    " @master_heartbeat_period = 1000000000, @source_heartbeat_period = 1000000000, @mariadb_slave_capability = 4,"
    " net_write_timeout = 600 /*M!100101 , max_statement_time = 0 */"
)
_unpack_packet_header = struct.Struct("<I").unpack_from


class PacketSplitter:
    """Removes MySQL's packet framing from the bytes of a socket."""

    def __init__(self) -> None:
        self._remainder = b""
        self._missing_bytes = 0  # The bytes of a large packet that have not arrived yet.

    def feed(self, received: bytes) -> list[bytes]:
        """Return the packets received so far.

        A large packet may be returned in several parts. Its first part is always longer than PREFIX_BYTES.
        """
        data, offset, parts = self._remainder + received, 0, []
        size = len(data)
        if self._missing_bytes and size:
            offset = min(size, self._missing_bytes)
            self._missing_bytes -= offset
            parts.append(data[:offset])
        while (start := offset + 4) <= size:
            if (end := start + (_unpack_packet_header(data, offset)[0] & _LENGTH_MASK)) > size:
                if size - start <= PREFIX_BYTES:
                    break
                self._missing_bytes, end = end - size, size
            if end > start:  # An empty packet follows a log entry that fills its last packet exactly.
                parts.append(data[start:end])
            offset = end
        self._remainder = data[offset:]
        return parts


class MysqlStream:
    """The `pillarbox.cdc.interface.LogStream` for MySQL and MariaDB.

    The constructor returns after it has read the header of the first binary log file.

    Args:
        driver: A PyMySQL connection. The stream closes it in `close`.
        end: The position at which the server's binary log currently ends.
        start: The position to read from.
        decoder: A new decoder.
        read_column_indexes: Queries the positions of the columns. It is called after an ALTER TABLE.
    """

    def __init__(
        self,
        driver: Any,
        end: Position,
        start: Position,
        decoder: Decoder,
        read_column_indexes: Callable[[], Sequence[int]],
    ) -> None:
        self._driver = driver
        self._server = end.server
        self._position = start
        self._decoder = decoder
        self._read_column_indexes = read_column_indexes
        self._packets = PacketSplitter()
        self._events: list[LoggedEvent] = []
        # The sample is the end of the log at a recent check, including its global transaction IDs (GTIDs). When the
        # stream reaches the sample, these GTIDs are copied to self._position. They let the stream resume on another
        # server after a failover.
        self._gtid_sample: Position | None = end
        self._received_at = time.monotonic()
        try:
            self._request_dump(start)
            while not decoder.file_created_at:
                self._receive(1.0, 64)
            if start.server == end.server and start.file_created_at not in (0, decoder.file_created_at):
                raise LogPositionLostError(
                    f"{start.file} is not the file that was read before. The log was reset, or the server was restored."
                )
        except BaseException:
            self.close()
            raise

    def read(self, timeout: float) -> Chunk:
        self._receive(timeout, 1 << 17)
        decoder, gtids, sample = self._decoder, self._position.gtids, self._gtid_sample
        if decoder.file_created_at:
            boundary = to_offset(decoder.file, decoder.boundary)
            if sample is not None and boundary >= to_offset(sample.file, sample.offset):
                gtids, self._gtid_sample = sample.gtids, None
            self._position = Position(self._server, decoder.file, decoder.file_created_at, decoder.boundary, gtids)
        events, self._events = self._events, []
        return Chunk(events, str(self._position), to_offset(decoder.file, decoder.offset))

    @property
    def file_created_at(self) -> int:
        """The Unix time at which the current file was created."""
        return self._decoder.file_created_at

    def confirm(self, position: str) -> None:
        """Do nothing, because the server deletes log files by age, whether or not they were read."""

    def check(self, connection: Connection) -> bool:
        """Return whether `connection` still reaches the server that the stream reads. A failover changes that.

        Also remember the server's current GTIDs, which is cheaper than tracking the GTID of each transaction.
        """
        end = read_end_position(connection)
        if end.server == self._server and self._gtid_sample is None:
            self._gtid_sample = end
        return end.server == self._server

    def close(self) -> None:
        if self._driver.open:
            self._driver.close()  # This sends five bytes and awaits no response, so a frozen server cannot block it.

    def _request_dump(self, start: Position) -> None:
        server_id = 2**31 + secrets.randbits(31)  # If two replicas have the same ID, the server disconnects one.
        command, body = _COM_BINLOG_DUMP, struct.pack("<IHI", start.offset, 0, server_id) + start.file.encode()
        with self._driver.cursor() as cursor:
            cursor.execute(_SESSION_SETUP)
            # File offsets are valid on only one server. After a failover, resume by GTID instead. Those requests carry
            # the offset 4, at which the first entry of every log file starts.
            if start.server != self._server and "mariadb" in self._driver.get_server_info().lower():
                cursor.execute("SET @slave_connect_state = %s, @slave_gtid_strict_mode = 1", (start.gtids,))
                body = struct.pack("<IHI", 4, 0, server_id)
            elif start.server != self._server:
                gtids = encode_gtids(start.gtids)
                command, body = _COM_BINLOG_DUMP_GTID, struct.pack("<HIIQI", 4, server_id, 0, 4, len(gtids)) + gtids
        private_pymysql.send_command(self._driver, command, body)

    def _receive(self, timeout: float, max_bytes: int) -> None:
        decoder = self._decoder
        for packet in self._packets.feed(self._read_socket(timeout, max_bytes)):
            if decoder.missing_bytes:
                self._events += decoder.resume(packet)
            elif packet[0]:  # The first byte is 0 for a log entry. Other values mean an error or the end of the stream.
                raise _to_error(packet)
            else:
                self._events += decoder.decode(packet[1:])
            if decoder.altered:
                if self._read_column_indexes() != decoder.column_indexes:
                    raise LogPositionLostError("ALTER TABLE has moved the columns of outbox_event.")
                decoder.altered = False

    def _read_socket(self, timeout: float, max_bytes: int) -> bytes:
        """Return the bytes that have arrived. This loops because a TLS socket returns only one record at a time."""
        socket, data = private_pymysql.get_socket(self._driver), bytearray()
        try:
            while len(data) < max_bytes:
                if socket.gettimeout() != timeout:
                    socket.settimeout(timeout)
                if not (received := socket.recv(min(max_bytes - len(data), 1 << 16))):
                    raise ConnectionError("the server has closed the connection")
                data += received
                self._received_at, timeout = time.monotonic(), 0.0
        except (TimeoutError, BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            if time.monotonic() - self._received_at > _SILENCE_TIMEOUT:
                raise TimeoutError(f"the server has sent no log data for {_SILENCE_TIMEOUT:g} s") from None
        except OSError:
            if not data:  # Received data may contain an error packet, so return it first. The next call fails again.
                raise
        return bytes(data)


def _to_error(packet: bytes) -> Exception:
    if packet[0] != 0xFF:
        return ConnectionError("the server has ended the stream")
    code, text = int.from_bytes(packet[1:3], "little"), packet[9:].decode(errors="replace")
    # The server also uses this code for network errors and duplicate replica IDs, which leave the position valid.
    if code == _ER_CANNOT_READ_BINLOG and not any(word in text for word in ("net_", "Unknown error", "server_id")):
        return LogPositionLostError(f"The server cannot send its log from the stored position: {text.rstrip('.')}.")
    return err.OperationalError(code, text)
