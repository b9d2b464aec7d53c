"""pika's connection, with many frames written together and at once."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import pika

from pillarbox.logs import get_logger

log = get_logger("pillarbox.brokers.rabbitmq")


class CorkedConnection(pika.SelectConnection):  # type: ignore[misc]  # pika is untyped
    """A SelectConnection that can hold frames back and write them together.

    pika writes each frame by itself, with three system calls for a message, and waits for the socket before it does.
    Joined, a hundred messages need one: half the time of a publish. ``_adapter_emit_data`` is the hook that pika's
    adapters implement; were it renamed one day, nothing would be held back, and only the speed would be lost.
    """

    _held: list[bytes] | None = None

    @contextmanager
    def corked(self) -> Iterator[None]:
        """Hold back what is written inside the block, and write it at the end."""
        held = self._held = list[bytes]()
        try:
            yield
        finally:
            self._held = None
            if held:
                self._write(b"".join(held))

    def write(self, frames: Sequence[bytes]) -> None:
        """Frames of an open channel, ready to be sent. pika counts them: heartbeats depend on it."""
        self._output_marshaled_frames(frames)

    def _adapter_emit_data(self, data: Any) -> None:
        if self._held is None:
            super()._adapter_emit_data(data)
        else:
            self._held.append(data)

    def _write(self, data: bytes) -> None:
        """To the socket at once, where nothing waits before it; what it does not take is left to pika."""
        transport = self._transport
        sock = getattr(transport, "_sock", None)
        if type(sock) is socket.socket and not transport.get_write_buffer_size():  # no TLS
            try:
                data = data[sock.send(data) :]
            except OSError:  # it would block, or the connection is lost: pika finds out by itself
                log.debug("not written at once", exc_info=True)
        if data:
            super()._adapter_emit_data(data)
