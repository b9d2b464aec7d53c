"""The code that uses aiohttp's undocumented protocol class.

Guarantee: a response confirms only its own request, and an endpoint cannot exhaust the relay's memory.
"""

import asyncio
from operator import attrgetter
from typing import Any, Final

from pillarbox.process.dependencies import private_api

with private_api("aiohttp", "match each webhook response to its request"):
    from aiohttp.client_proto import ResponseHandler

    attrgetter("data_received", "should_close")(ResponseHandler)

MAX_RESPONSE_BYTES: Final = 65_536
"""The connection is closed once a response is longer. A body is never decompressed, only discarded."""


class ResponseLimiter(asyncio.Protocol):
    """Passes a connection's data to aiohttp, and closes the connection if the server sends too much.

    By itself, aiohttp reads any number of 1xx responses. It also stores all responses that arrive while a connection is
    idle, and returns them for later requests. Flow control is not passed on, because a request is already in memory.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.is_open = True
        self.is_idle = False
        self.received = bytearray()  # The current response.
        self._protocol: Any = transport.get_protocol()
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        allowed = 0 if self.is_idle else MAX_RESPONSE_BYTES - len(self.received)
        self.received += data[:allowed]
        # aiohttp discards valid headers if it gets them together with an invalid body, such as any body after a 204.
        head, blank_line, body = data[:allowed].partition(b"\r\n\r\n")
        for part in (head + blank_line, body):
            if part and not self.transport.is_closing():
                self._protocol.data_received(part)
        if len(data) > allowed or self.transport.is_closing():
            self.abort()

    def end_response(self) -> None:
        """Keep the connection only if it has neither unsent data nor a surplus response."""
        self.is_idle = True
        if self.transport.is_closing() or self.transport.get_write_buffer_size() or self._protocol.should_close:
            self.abort()

    def abort(self) -> None:
        """Close the socket now. aiohttp would keep it open until the server has read the whole request."""
        if self.is_open:
            self.is_open = False
            self.transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        self._protocol.connection_lost(error)
