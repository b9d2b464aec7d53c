"""All code that uses pika's private attributes. Each use does something that the public API cannot do.

pyproject.toml limits the pika version, and tests/unit/brokers/test_private_attributes.py checks that the attributes
still exist.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import pika
from pika import frame, spec
from pika.adapters.asyncio_connection import AsyncioConnection
from pika.exceptions import AMQPError

from pillarbox.brokers.rabbitmq.encoding import LosslessProperties
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.brokers.rabbitmq")
_FRAME_START: Final = struct.Struct(">BHI")  # type, channel, size
_CONTENT_START: Final = struct.Struct(">HHQ")  # class, weight, body size
_DELIVER: Final = struct.pack(">I", spec.Basic.Deliver.INDEX)  # the class ID and method ID
_PAUSE_CHECK_SECONDS: Final = 0.01
_KEEPALIVE_READ_SECONDS: Final = 4.0
_READ_BYTES: Final = 32 * 1024


class CorkedConnection(pika.SelectConnection):  # type: ignore[misc]  # pika is untyped
    """A SelectConnection that can buffer frames and write them to the socket together, like ``TCP_CORK``.

    pika writes each frame separately, which takes three system calls per message. Writing a hundred messages in one
    call halves the time to publish them.
    """

    _corked_frames: list[bytes] | None = None

    @contextmanager
    def corked(self) -> Iterator[None]:
        """Buffer all frames that are written inside the block, and send them when it ends."""
        frames = self._corked_frames = list[bytes]()
        try:
            yield
        finally:
            self._corked_frames = None
            if frames:
                self._write_now(b"".join(frames))

    def write(self, frames: Sequence[bytes]) -> None:
        """Send encoded frames. They must not bypass pika, because its heartbeat logic counts the sent frames."""
        self._output_marshaled_frames(frames)

    def _adapter_emit_data(self, data: Any) -> None:
        if self._corked_frames is None:
            super()._adapter_emit_data(data)
        else:
            self._corked_frames.append(data)

    def _write_now(self, data: bytes) -> None:
        """Write directly to the socket if pika has nothing buffered. Pass any remainder to pika."""
        transport = self._transport
        sock = getattr(transport, "_sock", None)
        # A TLS socket is a subclass of socket.socket, so the exact type check leaves TLS writes to pika.
        if type(sock) is socket.socket and not transport.get_write_buffer_size():
            try:
                data = data[sock.send(data) :]
            except OSError:  # the write would block, or the connection is lost, which pika detects itself
                _log.debug("the direct socket write failed", exc_info=True)
        if data:
            super()._adapter_emit_data(data)


class _LosslessHeadersMixin:
    """Makes a pika connection decode the properties of each message as `encoding.LosslessProperties`."""

    _frame_buffer: bytes

    def _read_frame(self) -> Any:
        buffer = self._frame_buffer
        if len(buffer) >= _FRAME_START.size and buffer[0] == spec.FRAME_HEADER:
            _, channel, size = _FRAME_START.unpack_from(buffer)
            end = _FRAME_START.size + size
            if len(buffer) > end and buffer[end] == spec.FRAME_END:
                _, _, body_size = _CONTENT_START.unpack_from(buffer, _FRAME_START.size)
                properties = LosslessProperties().decode(buffer[_FRAME_START.size + _CONTENT_START.size : end])
                return end + 1, frame.Header(channel, body_size, properties)
        return frame.decode_frame(buffer)


class LosslessAsyncioConnection(_LosslessHeadersMixin, AsyncioConnection):  # type: ignore[misc]
    """An AsyncioConnection that preserves header values exactly, and reads a small message in one step.

    pika dispatches the three frames of a message separately, which takes a third of the time to receive it.
    """

    def _read_frame(self) -> Any:
        return _read_delivery(self._frame_buffer) or super()._read_frame()

    def _process_frame(self, frame_value: Any) -> None:
        if not isinstance(frame_value, _Delivery):
            super()._process_frame(frame_value)
        elif (channel := self._channels.get(frame_value.channel)) is not None:
            channel._on_deliver(frame_value, frame_value, frame_value.body)


class _Delivery(NamedTuple):
    """A complete message. pika can use it as both the method frame and the header frame."""

    channel: int
    method: Any
    properties: LosslessProperties
    body: bytes


def _read_delivery(buffer: bytes) -> tuple[int, _Delivery] | None:
    """Decode a Basic.Deliver, its header frame and its only body frame, and return them with their total size.

    Return None if the buffer starts with anything else, including an incomplete message.
    """
    if not buffer.startswith(_DELIVER, _FRAME_START.size):
        return None
    channel, offset, payloads = _FRAME_START.unpack_from(buffer)[1], 0, []
    for expected_type in (spec.FRAME_METHOD, spec.FRAME_HEADER, spec.FRAME_BODY):
        if len(buffer) < (start := offset + _FRAME_START.size):
            return None
        frame_type, frame_channel, size = _FRAME_START.unpack_from(buffer, offset)
        offset = start + size + 1
        is_complete = len(buffer) >= offset and buffer[offset - 1] == spec.FRAME_END
        if not is_complete or frame_type != expected_type or frame_channel != channel:
            return None
        payloads.append(buffer[start : offset - 1])
    method, header, body = payloads
    if _CONTENT_START.unpack_from(header)[2] != len(body):
        return None
    properties = LosslessProperties().decode(header[_CONTENT_START.size :])
    return offset, _Delivery(channel, spec.Basic.Deliver().decode(method, len(_DELIVER)), properties, body)


def underlying_connection(connection: pika.BlockingConnection) -> Any:
    """Return the connection that a BlockingConnection wraps. It has the negotiated parameters and server properties."""
    return connection._impl


def abort_connection(connection: Any, reason: str) -> None:
    """Close the socket without the closing handshake, which a frozen broker would never complete."""
    connection._terminate_stream(AMQPError(reason))


def close_without_cancelling(connection: Any) -> None:
    """Close a connection, and prevent pika from cancelling its consumers first.

    After a cancellation, the next consumer would immediately receive newer messages, ahead of the unacknowledged ones.
    Without a cancellation, the broker requeues the unacknowledged messages before it delivers anything else.
    """
    for channel in connection._channels.values():
        channel._cancelled.update(channel._consumers)
    connection.close()


def consume_nowait(channel: Any, queue: str, on_message: Callable[..., None]) -> None:
    """Start consuming a queue without waiting for Basic.ConsumeOk. The queue's name is the consumer tag."""
    channel._consumers[queue] = on_message
    channel._send_method(spec.Basic.Consume(queue=queue, consumer_tag=queue, nowait=True))


def read_in_larger_chunks(connection: Any) -> None:
    """Read more than pika's 4 KiB at a time. Each read releases the GIL, and switching threads that often is slow."""
    connection._transport._MAX_RECV_BYTES = _READ_BYTES


async def pause_reading_while_full(connection: Any, is_full: Callable[[], bool]) -> None:
    """Stop reading from the socket while ``is_full()`` is true, so that further messages stay in the broker.

    A little data is still read every few seconds, because pika closes a connection that receives nothing.
    """
    transport = connection._transport
    transport._nbio.remove_reader(transport._sock.fileno())
    last_read_at = time.monotonic()
    while is_full() and connection.is_open:
        await asyncio.sleep(_PAUSE_CHECK_SECONDS)
        if time.monotonic() - last_read_at > _KEEPALIVE_READ_SECONDS and connection.is_open:
            transport._MAX_CONSUME_BYTES = 1  # limits the read to a single chunk
            transport._on_socket_readable()
            last_read_at = time.monotonic()
    transport._MAX_CONSUME_BYTES = type(transport)._MAX_CONSUME_BYTES
    if connection.is_open:
        transport._nbio.set_reader(transport._sock.fileno(), transport._on_socket_readable)
        transport._on_socket_readable()  # the TLS layer may already have buffered data
