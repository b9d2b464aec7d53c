"""All code that uses pika's private names. Each use protects a guarantee that the public API cannot keep.

If a name is missing, importing this module or connecting raises IncompatibleDependencyError (PB-200).
"""

from __future__ import annotations

import asyncio
import struct
import time
from base64 import b64encode
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final

from pika import BasicProperties, frame, spec
from pika.adapters.asyncio_connection import AsyncioConnection
from pika.exceptions import AMQPError, FrameTooLargeError

from pillarbox.brokers.rabbitmq.encoding import DECODE_ERROR, RAW_PROPERTIES
from pillarbox.support.process.dependencies import private_api

_HEADER_FRAME: Final = struct.Struct(">xHI4xQ")  # the channel, the frame's size and the body's size
_PAUSE_CHECK_SECONDS: Final = 0.01
_MAX_KEEPALIVE_SECONDS: Final = 15

with private_api("pika", "disconnect from a frozen broker"):
    terminate_stream = AsyncioConnection._terminate_stream

with private_api("pika", "keep a message whose properties cannot be decoded"):
    attrgetter("_on_data_available", "_process_frame")(AsyncioConnection)
    attrgetter("decode_error")(frame.Header(1, 0, BasicProperties()))


def abort_connection(connection: Any, reason: str) -> None:
    """Close the socket without the closing handshake. Guarantee: a frozen broker cannot block a reconnect or a stop."""
    terminate_stream(connection, AMQPError(reason))


class ConsumerConnection(AsyncioConnection):
    """A connection that also delivers the messages whose properties pika cannot decode.

    Guarantee: such a message is not lost, and does not block its queue.

    pika discards a message with deeply nested headers. After other errors it closes the connection, so RabbitMQ would
    redeliver the message forever. This class delivers the body instead, with the error and the properties as headers.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self.unread = bytearray()
        super().__init__(*args, **kwargs)

    def _on_data_available(self, data_in: bytes) -> None:
        self.unread += data_in
        self.bytes_received += len(data_in)  # pika's heartbeat check reads this counter.
        while not self.is_closed:
            size, decoded = decode_next_frame(self.unread, self.params.max_inbound_message_body_size)
            if decoded is None:
                return
            del self.unread[:size]
            self._process_frame(decoded)


def decode_next_frame(buffer: bytearray, max_header_size: int) -> tuple[int, Any]:
    """Call pika's decoder, and replace properties that it cannot decode. Return (0, None) for an incomplete frame."""
    try:
        size, decoded = frame.decode_frame(buffer, 0, spec.FRAME_MAX_SIZE, max_header_size)
        if isinstance(decoded, frame.Header) and decoded.decode_error is not None:
            raise decoded.decode_error
    except Exception as error:
        if buffer[0] != spec.FRAME_HEADER or isinstance(error, FrameTooLargeError):
            raise

        channel, size, body_size = _HEADER_FRAME.unpack_from(buffer)
        end = spec.FRAME_HEADER_SIZE + size
        if buffer[end] != spec.FRAME_END:  # The connection is damaged, not the message.
            raise

        headers = {DECODE_ERROR: repr(error), RAW_PROPERTIES: b64encode(buffer[_HEADER_FRAME.size : end]).decode()}
        return end + spec.FRAME_END_SIZE, frame.Header(channel, body_size, BasicProperties(headers=headers))

    return size, decoded


@private_api("pika", "keep the order when a consumer stops")
def consumers_of(channel: Any) -> dict[str, object]:
    """Return pika's record of a channel's consumers. If it is empty, closing the channel does not cancel them first.

    Guarantee: the order survives a handover. After a cancellation, the next consumer would immediately receive newer
    messages. Without a cancellation, the broker requeues the unacknowledged messages before it delivers anything else.
    """
    consumers: dict[str, object] = channel._consumers
    return consumers


class SocketReader:
    """Pauses reading from a connection's socket.

    Guarantee: a consumer buffers about ``prefetch_bytes`` at most. RabbitMQ's prefetch does not limit bytes.
    """

    @private_api("pika", "limit a consumer's memory")
    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self.transport = connection._transport
        self.fileno = self.transport._sock.fileno()
        self.read = self.transport._on_socket_readable

    async def pause_while(self, is_full: Callable[[], bool]) -> None:
        """Stop reading from the socket while ``is_full()`` is true, so that further messages stay in the broker.

        A little data is still read, because pika closes a connection that is silent for its heartbeat plus 5 seconds.
        """
        connection = self.connection
        loop = asyncio.get_running_loop()
        if not connection.is_open:
            return

        keepalive_seconds = min(connection.params.heartbeat + 3, _MAX_KEEPALIVE_SECONDS)
        loop.remove_reader(self.fileno)
        self.transport._on_socket_readable = lambda: None  # With TLS, each read schedules this for the next read.

        last_read_at = time.monotonic()
        while is_full() and connection.is_open:
            if time.monotonic() - last_read_at > keepalive_seconds:
                self.read()
                last_read_at = time.monotonic()
            await asyncio.sleep(_PAUSE_CHECK_SECONDS)

        self.transport._on_socket_readable = self.read
        if not connection.is_closed:
            loop.add_reader(self.fileno, self.read)
            self.read()  # The TLS layer may already have buffered data.
