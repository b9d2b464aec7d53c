"""A TCP proxy that simulates network faults between a client and any server. It does not parse the traffic."""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlsplit, urlunsplit

from pillarbox.errors import ListenError
from pillarbox_lab.errors import ProxyClosedError

_CHUNK_SIZE = 65_536  # Bytes per read. A connection buffers at most three chunks in each direction.
_BACKLOG = 100  # The length of the listening socket's accept queue.
_COMMAND_TIMEOUT = 5.0  # Seconds for the proxy's thread to apply a change.
_CONNECT_TIMEOUT = 5.0  # Seconds to connect to the server.
_DELIVERY_TIMEOUT = 1.0  # Seconds for the peer to acknowledge sent data before `cut_after` resets the connection.
_LINGER_RESET = struct.pack("ii", 1, 0)  # With SO_LINGER on and a timeout of 0, close() sends RST.
_LINGER_OFF = struct.pack("ii", 0, 0)
# Linux's options for a socket's packet filter.
_SO_ATTACH_FILTER = 26
_SO_DETACH_FILTER = 27
_DROP_EVERYTHING = struct.pack("HBBI", 0x06, 0, 0, 0)  # The BPF instruction "return 0".


class FaultProxy:
    """A TCP proxy on 127.0.0.1 that forwards traffic to a server and injects network faults on request.

    Any thread can call its methods, and each returns once the change has taken effect. Faults accumulate until you call
    `heal`. Memory use is bounded, because a sender has to wait for a slow receiver.

    Args:
        host: The server's host name. The server does not have to be running yet.
        port: The server's port.
        listen_on: The port for the proxy. Defaults to any free port.

    Attributes:
        port: The port on which the proxy listens.
        sent: The number of bytes forwarded from clients to the server.
        received: The number of bytes forwarded from the server to clients.
        lost: The number of bytes that the server sent but the proxy dropped. Use it to check that the server responded.

    Raises:
        ListenError: The port ``listen_on`` is in use (PB-080).

    Example:
        >>> with FaultProxy("127.0.0.1", 5432) as proxy:
        ...     url = proxy.through("postgresql+psycopg://shop@127.0.0.1:5432/shop")
        ...     proxy.drop_responses()  # A COMMIT now reaches the server, but the client gets no response.
        ...     proxy.heal()
    """

    def __init__(self, host: str, port: int, *, listen_on: int = 0) -> None:
        self.sent = 0
        self.received = 0
        self.lost = 0
        self._target = (host, port)
        try:
            self._listener = socket.create_server(("127.0.0.1", listen_on), backlog=_BACKLOG)
        except OSError as error:
            raise ListenError(f"Cannot listen on 127.0.0.1:{listen_on}: {error.strerror}.") from error

        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self._connections: set[ProxiedConnection] = set()
        self._dropping_responses = self._refusing = False
        self._delay = 0.0
        # The bytes left until `cut_after` resets the connections, or None. Keys: True = responses, False = requests.
        self._bytes_until_cut: dict[bool, int | None] = {True: None, False: None}
        self._freeze_at: int | None = None  # The value of `sent` at which `freeze_after` takes effect.
        self._listening = True
        self._backlog_fillers: list[socket.socket] = []  # The sockets with which `blackhole` fills the accept queue.
        self._filtered: set[Endpoint] = set()  # The endpoints whose packets `drop_packets` discards.
        self._ready = threading.Event()
        name = f"fault-proxy-{self.port}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()
        self._ready.wait()

    @property
    def connections(self) -> int:
        """The number of open connections through the proxy."""
        return len(self._connections)

    def through(self, url: str) -> str:
        """Rewrite a server's URL so that it points to the proxy.

        A client that discovers other addresses from the server, as Kafka clients do, will still bypass the proxy.

        Args:
            url: The server's URL.

        Returns:
            The URL with the proxy's host and port. The user, path and options are unchanged.

        Example:
            >>> with FaultProxy("db", 5432) as proxy:
            ...     url = proxy.through("postgresql+psycopg://shop:secret@db:5432/shop?sslmode=disable")
            >>> url.replace(str(proxy.port), "PORT")
            'postgresql+psycopg://shop:secret@127.0.0.1:PORT/shop?sslmode=disable'
        """
        parts = urlsplit(url)
        user, at, _ = parts.netloc.rpartition("@")
        return urlunsplit(parts._replace(netloc=f"{user}{at}127.0.0.1:{self.port}"))

    def cut(self) -> None:
        """Reset every open connection. New connections are still accepted."""
        self._apply(self._cut)

    def cut_after(self, count: int, *, responses: bool = False) -> None:
        """Forward a number of bytes, then reset the connections that are open. New connections are still accepted.

        Args:
            count: The number of bytes to forward first, summed over all connections. With 0, the next byte is lost.
            responses: Count the bytes that the server sends. By default, the bytes that clients send are counted.
        """
        self._apply(lambda: self._bytes_until_cut.update({responses: count}))

    def delay(self, seconds: float) -> None:
        """Delay each chunk of up to 64 KiB, in both directions.

        Args:
            seconds: The delay in each direction. A round trip takes twice as long.
        """
        self._apply(lambda: setattr(self, "_delay", seconds))

    def freeze(self) -> None:
        """Hold back all data and disconnect notifications. Connections stay open, and new ones are still accepted."""
        self._apply(lambda: self._flowing.clear())

    def freeze_after(self, count: int) -> None:
        """Forward a number of bytes from the clients, then `freeze`.

        Args:
            count: The number of bytes to forward first, summed over all connections. The chunk of up to 64 KiB that
                reaches this number is still forwarded completely.
        """
        self._apply(lambda: setattr(self, "_freeze_at", self.sent + count))

    def thaw(self) -> None:
        """Resume forwarding after `freeze`, including the data that was held back."""
        self._apply(lambda: self._flowing.set())

    def drop_responses(self) -> None:
        """Drop everything that the server sends, including its disconnect. Requests still reach the server."""
        self._apply(lambda: setattr(self, "_dropping_responses", True))

    def half_open(self) -> None:
        """Close the server side of every open connection without notifying the client. New connections work.

        This simulates a server that has lost power, or a firewall that has dropped its connection state.
        """
        self._apply(self._half_open)

    def blackhole(self) -> None:
        """Ignore connection attempts, so that ``connect()`` blocks. Open connections keep working.

        On Linux, the kernel drops the attempts because the accept queue is full. On other systems, clients may connect
        but receive nothing. After `heal`, a waiting client connects at its next TCP retry, which is 1, 3 or 7 s
        after its first attempt.
        """
        self._apply(self._start_blackhole)

    def drop_packets(self) -> None:
        """Silently drop all packets in both directions, as a network partition does.

        Unlike with `freeze`, data and keepalive probes are not acknowledged, so TCP timeouts expire. After `heal`, the
        remaining connections continue with their next retransmission. Outside Linux, this is `freeze` and `blackhole`.
        """
        self._apply(self._drop_packets)

    def refuse(self) -> None:
        """Reset every open connection, and reset each new connection immediately."""
        self._apply(self._refuse)

    def stop_listening(self) -> None:
        """Reset every open connection, and make ``connect()`` fail with "connection refused"."""
        self._apply(self._stop_listening)

    def inject(self, data: bytes) -> None:
        """Send bytes to all clients as if the server had sent them.

        Args:
            data: The bytes to send. If a connection is not idle, they may arrive in the middle of a server message.
        """
        self._apply(lambda: self._inject(data))

    def heal(self) -> None:
        """Remove all faults. Connections that have lost data are reset."""
        self._apply(self._heal)

    def close(self) -> None:
        """Reset all connections, stop the proxy's thread and free its port. A second call does nothing."""
        if self._thread.is_alive():
            with suppress(RuntimeError):  # The event loop has just stopped.
                self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join(_COMMAND_TIMEOUT)

    def __enter__(self) -> FaultProxy:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _apply(self, change: Callable[[], object]) -> None:
        done = threading.Event()
        try:
            self._loop.call_soon_threadsafe(change)
            self._loop.call_soon_threadsafe(done.set)
        except RuntimeError as error:  # The event loop is closed.
            raise ProxyClosedError(f"The proxy on port {self.port} is closed.") from error
        if not done.wait(_COMMAND_TIMEOUT):
            raise ProxyClosedError(f"The proxy on port {self.port} did not respond within {_COMMAND_TIMEOUT:g} s.")

    # The methods below run in the proxy's own thread.

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # Windows' default has no add_reader().
            runner.run(self._serve())

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._closing = asyncio.Event()
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._loop.add_reader(self._listener, self._accept)
        self._ready.set()
        try:
            await self._closing.wait()
        finally:
            self._stop_blackhole()
            self._loop.remove_reader(self._listener)
            self._listener.close()
            tasks = [proxied.task for proxied in self._connections if proxied.task]
            self._cut()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _accept(self) -> None:
        with suppress(BlockingIOError, ConnectionAbortedError):  # The client has already disconnected.
            self._handle_client(self._listener.accept()[0])

    def _handle_client(self, connection: socket.socket) -> None:
        if self._refusing:
            reset_on_close(connection)
            connection.close()
            return

        connection.setblocking(False)
        proxied = ProxiedConnection(connection)
        self._connections.add(proxied)
        proxied.task = self._loop.create_task(self._forward(proxied))
        proxied.task.add_done_callback(lambda _: self._connections.discard(proxied))

    async def _forward(self, proxied: ProxiedConnection) -> None:
        try:
            client, server = await proxied.connect(*self._target)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._forward_requests(proxied, client, server))
                tasks.create_task(self._forward_responses(proxied, client, server))
            await proxied.close()
        except* (OSError, asyncio.CancelledError):
            # The server is unreachable, one side has reset the connection, or cut() was called.
            proxied.reset()

    async def _forward_requests(self, proxied: ProxiedConnection, client: Endpoint, server: Endpoint) -> None:
        while data := await self._read(client):
            if proxied.is_half_open:
                continue

            data_before_cut, cut_now = self._truncate_at_cut(data, responses=False)
            try:
                await server.send(data_before_cut)
            except OSError:
                if not self._drops_responses(proxied):
                    raise
                proxied.is_half_open = True
            else:
                self.sent += len(data_before_cut)

            if self._freeze_at is not None and self.sent >= self._freeze_at:
                self._freeze_at = None
                self._flowing.clear()

            if cut_now:
                await server.wait_until_delivered()
                self._clear_limit_and_cut(responses=False)

        server.writer.write_eof()

    async def _forward_responses(self, proxied: ProxiedConnection, client: Endpoint, server: Endpoint) -> None:
        try:
            while data := await self._read(server):
                if self._drops_responses(proxied):
                    proxied.lost_data = True
                    self.lost += len(data)
                    continue

                data_before_cut, cut_now = self._truncate_at_cut(data, responses=True)
                await client.send(data_before_cut)
                self.received += len(data_before_cut)
                if cut_now:
                    await client.wait_until_delivered()
                    self._clear_limit_and_cut(responses=True)
        except OSError:
            if not self._drops_responses(proxied):
                raise

        if self._drops_responses(proxied):
            proxied.lost_data = True
        else:
            client.writer.write_eof()

    async def _read(self, endpoint: Endpoint) -> bytes:
        """Read the next chunk, or b"" after a graceful close. Wait for any delay or freeze before returning it."""
        try:
            data = await endpoint.reader.read(_CHUNK_SIZE)
        except OSError:
            await self._flowing.wait()  # A freeze also holds back resets.
            raise

        if self._delay:
            await asyncio.sleep(self._delay)
        await self._flowing.wait()
        return data

    def _drops_responses(self, proxied: ProxiedConnection) -> bool:
        return self._dropping_responses or proxied.is_half_open

    def _truncate_at_cut(self, data: bytes, *, responses: bool) -> tuple[bytes, bool]:
        """Return the part of ``data`` to forward, and whether to cut the connections afterward."""
        remaining = self._bytes_until_cut[responses]
        if remaining is None:
            return data, False
        self._bytes_until_cut[responses] = max(remaining - len(data), 0)
        return data[:remaining], len(data) >= remaining

    def _clear_limit_and_cut(self, *, responses: bool) -> None:
        self._bytes_until_cut[responses] = None
        self._cut()

    def _cut(self) -> None:
        for proxied in list(self._connections):
            proxied.cut()

    def _half_open(self) -> None:
        for proxied in self._connections:
            proxied.close_server_side()

    def _refuse(self) -> None:
        self._refusing = True
        self._cut()

    def _stop_listening(self) -> None:
        self._stop_blackhole()
        self._loop.remove_reader(self._listener)
        self._listener.close()
        # A socket that is bound but does not listen refuses connections, and keeps the port reserved for `heal`.
        self._listener = socket.socket()
        self._listening = False
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._listener.bind(("127.0.0.1", self.port))
        self._listener.setblocking(False)
        self._cut()

    def _inject(self, data: bytes) -> None:
        for proxied in self._connections:
            if proxied.client is not None:
                proxied.client.writer.write(data)

    def _drop_packets(self) -> None:
        self._flowing.clear()
        self._start_blackhole()
        if sys.platform == "linux":
            program = ctypes.create_string_buffer(_DROP_EVERYTHING)
            self._filtered |= {side for each in self._connections for side in (each.client, each.server) if side}
            for endpoint in self._filtered:
                endpoint.set_option(socket.SO_KEEPALIVE, struct.pack("i", 0))  # Probes would reach the peer.
                endpoint.set_option(_SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))

    def _start_blackhole(self) -> None:
        """Stop accepting and fill the accept queue, so that Linux drops new attempts (see tcp(7) and listen(2))."""
        if self._backlog_fillers or not self._listening:
            return

        self._loop.remove_reader(self._listener)
        self._listener.listen(0)
        for _ in range(4):  # The queue has room for one or two connections.
            filler = socket.socket()
            # connect() blocks the event loop, so the timeout is short. A local connect succeeds at once or never.
            filler.settimeout(0.05)
            self._backlog_fillers.append(filler)
            try:
                filler.connect(("127.0.0.1", self.port))
            except OSError:
                break

    def _stop_blackhole(self) -> None:
        if not self._backlog_fillers:
            return

        filler_addresses = {filler.getsockname() for filler in self._backlog_fillers}
        for filler in self._backlog_fillers:
            filler.close()
        self._backlog_fillers.clear()
        self._listener.listen(_BACKLOG)
        with suppress(BlockingIOError):
            while True:
                connection, address = self._listener.accept()
                if address in filler_addresses:
                    connection.close()
                else:
                    self._handle_client(connection)

        self._loop.add_reader(self._listener, self._accept)

    def _heal(self) -> None:
        while self._filtered:
            endpoint = self._filtered.pop()
            endpoint.set_option(_SO_DETACH_FILTER, struct.pack("i", 0))
            # The filter may have dropped the peer's reset. Without a probe, the proxy would never notice that, and
            # would answer the other side's keepalive probes forever.
            if sys.platform == "linux":
                endpoint.set_option(socket.TCP_KEEPIDLE, struct.pack("i", 1), level=socket.IPPROTO_TCP)
            endpoint.set_option(socket.SO_KEEPALIVE, struct.pack("i", 1))

        for proxied in list(self._connections):
            if proxied.lost_data:
                proxied.cut()

        self._dropping_responses = self._refusing = False
        self._bytes_until_cut = {True: None, False: None}
        self._freeze_at = None
        self._delay = 0.0
        self._flowing.set()
        self._stop_blackhole()
        if not self._listening:
            self._listening = True
            self._listener.listen(_BACKLOG)
            self._loop.add_reader(self._listener, self._accept)


class Endpoint:
    """The proxy's socket to either the client or the server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        # To bound memory use, make drain() wait until the kernel has accepted all written data.
        writer.transport.set_write_buffer_limits(0)

    async def send(self, data: bytes) -> None:
        """Write ``data`` to the socket. Raise OSError if the peer has disconnected."""
        self.writer.write(data)
        await self.writer.drain()

    async def wait_until_delivered(self) -> None:
        """Wait until the peer has acknowledged all sent data, because a reset would discard the rest."""
        connection = self.writer.get_extra_info("socket")
        deadline = asyncio.get_running_loop().time() + _DELIVERY_TIMEOUT
        while connection.fileno() >= 0 and asyncio.get_running_loop().time() < deadline:
            if sys.platform == "linux":  # Other systems do not support this query, so they wait until the deadline.
                import fcntl
                import termios

                unacknowledged = fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, b"\0\0\0\0")
                if struct.unpack("i", unacknowledged) == (0,):
                    return
            await asyncio.sleep(0.001)

    def set_option(self, option: int, value: bytes, *, level: int = socket.SOL_SOCKET) -> None:
        """Set a socket option, unless the socket is closed."""
        if (connection := self.writer.get_extra_info("socket")).fileno() >= 0:
            connection.setsockopt(level, option, value)

    def reset(self) -> None:
        reset_on_close(self.writer.get_extra_info("socket"))
        self.writer.transport.abort()


class ProxiedConnection:
    """A client's connection to the proxy, together with the proxy's connection to the server."""

    def __init__(self, accepted: socket.socket) -> None:
        self.task: asyncio.Task[None] | None = None
        self.client: Endpoint | None = None
        self.server: Endpoint | None = None
        self.is_half_open = False  # The server side is closed, and the client has not been notified.
        self.lost_data = False  # Some traffic was dropped, so `heal` has to reset this connection.
        self._accepted: socket.socket | None = accepted  # None once asyncio owns the socket.

    async def connect(self, host: str, port: int) -> tuple[Endpoint, Endpoint]:
        """Connect to the server and return both endpoints (client, server). Raise OSError if connecting fails."""
        accepted = self._accepted
        self._accepted = None
        if accepted is not None:
            # If cut() cancels this task during open_connection(), asyncio closes the socket. The client must get RST.
            reset_on_close(accepted)

        self.client = Endpoint(*await asyncio.open_connection(sock=accepted))
        reset_on_close(self.client.writer.get_extra_info("socket"), enabled=False)
        self.server = Endpoint(*await asyncio.wait_for(asyncio.open_connection(host, port), _CONNECT_TIMEOUT))
        return self.client, self.server

    def close_server_side(self) -> None:
        """Close the server side without notifying the client."""
        if self.server is not None:
            self.is_half_open = self.lost_data = True
            self.server.writer.close()

    async def close(self) -> None:
        """Close both sides gracefully, after the sent data has arrived."""
        endpoints = [endpoint for endpoint in (self.client, self.server) if endpoint is not None]
        for endpoint in endpoints:
            endpoint.writer.close()
        for endpoint in endpoints:
            await endpoint.writer.wait_closed()

    def reset(self) -> None:
        """Close both sides immediately with a TCP reset."""
        if self._accepted is not None:
            reset_on_close(self._accepted)
            self._accepted.close()
        for endpoint in (self.client, self.server):
            if endpoint is not None:
                endpoint.reset()

    def cut(self) -> None:
        """Reset both sides and cancel the forwarding task."""
        self.reset()
        if self.task is not None:
            self.task.cancel()


def reset_on_close(connection: socket.socket, *, enabled: bool = True) -> None:
    """Choose whether closing the socket sends a TCP reset."""
    if connection.fileno() >= 0:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET if enabled else _LINGER_OFF)
