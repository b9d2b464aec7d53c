"""A TCP proxy that breaks connections in the ways that networks do, and understands nothing of what passes through it.

It stands on 127.0.0.1 between a client and any server. What it can do to them:

=================  ===================================================================================================
``cut``            reset every connection now; new ones are accepted
``cut_after``      reset every connection at a byte, in the one direction or the other
``drop_responses``   requests arrive, answers do not: the client cannot know what the server has done
``half_open``      the server has closed, the client is not told
``freeze``         connections stay open, nothing passes; ``thaw`` lets all of it through
``delay``          everything arrives later
``blackhole``      who tries to connect gets no answer at all
``refuse``         every connection is reset, and new ones as soon as they come
``heal``           as new
=================  ===================================================================================================
"""

from __future__ import annotations

import asyncio
import fcntl
import socket
import struct
import termios
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit, urlunsplit

from pillarbox.errors import ListenError, ProxyClosedError

_PIECE = 65_536  # bytes read at once; a connection holds at most three of them for each direction
_BACKLOG = 100  # connections that wait to be accepted
_DEADLINE = 5.0  # seconds for a change to be in force


class Address(NamedTuple):
    """Where a server listens, for a proxy in front of it."""

    host: str
    port: int


class FaultProxy:
    """Passes bytes between its own port and a server until told otherwise. Any thread may call its methods.

    Each method returns when the change is in force. Faults add up until :meth:`heal`. Memory is bounded: who sends
    faster than the other side reads has to wait.

    >>> with FaultProxy("127.0.0.1", 5432) as proxy:
    ...     proxy.drop_responses()
    ...     proxy.heal()
    """

    def __init__(self, host: str, port: int, *, listen_on: int = 0) -> None:
        """Listen on 127.0.0.1, at ``listen_on`` or a free port, for connections to ``host:port``.

        The server need not be there yet. Raises :class:`ListenError` when the port is taken.
        """
        self.sent = 0
        """Bytes from clients that were handed to the server."""
        self.received = 0
        """Bytes from the server that were handed to clients."""
        self.lost = 0
        """Bytes from the server that no client will get: more than 0 says that it did answer."""
        self._target = (host, port)
        try:
            self._listener = socket.create_server(("127.0.0.1", listen_on), backlog=_BACKLOG)
        except OSError as error:
            raise ListenError(f"Cannot listen on 127.0.0.1:{listen_on}: {error.strerror}.") from error
        self._listener.setblocking(False)
        self.port: int = self._listener.getsockname()[1]
        self._links: set[ProxiedConnection] = set()
        self._answers_lost = self._refusing = False
        self._delay = 0.0
        self._left: dict[bool, int | None] = {True: None, False: None}  # bytes until the cut, by `answers`
        self._plugs: list[socket.socket] = []  # they fill the queue of connections that wait to be accepted
        self._ready = threading.Event()
        name = f"fault-proxy-{self.port}"
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), name=name, daemon=True)
        self._thread.start()
        self._ready.wait()

    @property
    def connections(self) -> int:
        """How many connections are open through the proxy."""
        return len(self._links)

    def through(self, url: str) -> str:
        """``url`` with the proxy in the place of the server: user, path and options stay as they are.

        It is for clients that go where they are told; one that asks a server for other addresses (Kafka) leaves again.

        >>> with FaultProxy("db", 5432) as proxy:
        ...     url = proxy.through("postgresql+psycopg://shop:secret@db:5432/shop?sslmode=disable")
        >>> url.replace(str(proxy.port), "PORT")
        'postgresql+psycopg://shop:secret@127.0.0.1:PORT/shop?sslmode=disable'
        """
        parts = urlsplit(url)
        user, at, _ = parts.netloc.rpartition("@")
        return urlunsplit(parts._replace(netloc=f"{user}{at}127.0.0.1:{self.port}"))

    def cut(self) -> None:
        """Reset every connection. New ones are accepted."""
        self._do(self._cut)

    def cut_after(self, count: int, *, answers: bool = False) -> None:
        """Let ``count`` more bytes through, then reset every connection, once. New ones are accepted.

        It counts what clients send, of all connections together, or with ``answers`` what the server sends. The bytes
        before the cut arrive; with 0 the next byte is the first one that does not.
        """
        self._do(lambda: self._left.update({answers: count}))

    def delay(self, seconds: float) -> None:
        """Let each piece of up to 64 KiB wait so long, in both directions: a round trip takes twice as long."""
        self._do(lambda: setattr(self, "_delay", seconds))

    def freeze(self) -> None:
        """Keep connections open, accept new ones, and let nothing through, not even that one side has closed."""
        self._do(lambda: self._flowing.clear())

    def thaw(self) -> None:
        """Let everything through again, what was held up included."""
        self._do(lambda: self._flowing.set())

    def drop_responses(self) -> None:
        """What the server says from now on is lost, its goodbye included; what clients send still reaches it."""
        self._do(lambda: setattr(self, "_answers_lost", True))

    def half_open(self) -> None:
        """Close the connections that are open now at the server, and tell their clients nothing; new ones work.

        As when a server's machine has lost its power, or a firewall has forgotten the connection.
        """
        self._do(self._forget_server)

    def blackhole(self) -> None:
        """Answer no one who tries to connect: their connect() waits. Connections that are open go on.

        On Linux the system itself drops them, since the queue of the listening socket is full; elsewhere they may be
        connected, and never hear a word. After :meth:`heal` they get through when their system tries again, which is
        1, 3 and 7 s after the first time.
        """
        self._do(self._plug)

    def refuse(self) -> None:
        """Reset every connection, and new ones as soon as they come."""
        self._do(self._refuse)

    def inject(self, data: bytes) -> None:
        """Send ``data`` to all clients as if the server had, while the link is idle (or it lands inside a frame)."""
        self._do(lambda: self._say(data))

    def heal(self) -> None:
        """As new. Connections of which something was lost are reset, since they have a hole."""
        self._do(self._heal)

    def close(self) -> None:
        """Reset all connections, end the thread and free the port. A second call does nothing."""
        if self._thread.is_alive():
            with suppress(RuntimeError):  # its loop has just ended
                self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join(_DEADLINE)

    def __enter__(self) -> FaultProxy:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _do(self, change: Callable[[], object]) -> None:
        done = threading.Event()
        try:
            self._loop.call_soon_threadsafe(change)
            self._loop.call_soon_threadsafe(done.set)
        except RuntimeError as error:  # its loop is closed
            raise ProxyClosedError(f"The proxy on port {self.port} is closed.") from error
        if not done.wait(_DEADLINE):
            raise ProxyClosedError(f"The proxy on port {self.port} did not answer within {_DEADLINE:g} s.")

    # From here on everything runs in the proxy's own thread.

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._closing, self._flowing = asyncio.Event(), asyncio.Event()
        self._flowing.set()
        self._loop.add_reader(self._listener, self._accept)
        self._ready.set()
        try:
            await self._closing.wait()
        finally:
            self._unplug()
            self._loop.remove_reader(self._listener)
            self._listener.close()
            tasks = [link.task for link in self._links if link.task]
            self._cut()
            await asyncio.gather(*tasks, return_exceptions=True)

    def _accept(self) -> None:
        with suppress(BlockingIOError, ConnectionAbortedError):  # who knocked has gone
            self._welcome(self._listener.accept()[0])

    def _welcome(self, connection: socket.socket) -> None:
        if self._refusing:
            reset_at_close(connection)
            connection.close()
            return
        connection.setblocking(False)
        link = ProxiedConnection(connection)
        self._links.add(link)
        link.task = self._loop.create_task(self._join(link))
        link.task.add_done_callback(lambda _: self._links.discard(link))

    async def _join(self, link: ProxiedConnection) -> None:
        try:
            client, server = await link.connect(*self._target)
            async with asyncio.TaskGroup() as both:
                both.create_task(self._pass_requests(link, client, server))
                both.create_task(self._pass_answers(link, client, server))
            await link.close()
        except* (OSError, asyncio.CancelledError):  # the server is not there, one side has reset, or it was cut
            link.reset()

    async def _pass_requests(self, link: ProxiedConnection, client: End, server: End) -> None:
        while data := await self._read(client):
            if link.forgotten:
                continue
            passing, last = self._up_to_the_cut(data, answers=False)
            try:
                await server.send(passing)
            except OSError:
                if not self._silent(link):
                    raise
                link.forgotten = True
            else:
                self.sent += len(passing)
            if last:
                await server.arrived()
                self._cut_once(answers=False)
        server.writer.write_eof()

    async def _pass_answers(self, link: ProxiedConnection, client: End, server: End) -> None:
        try:
            while data := await self._read(server):
                if self._silent(link):
                    link.holed = True
                    self.lost += len(data)
                    continue
                passing, last = self._up_to_the_cut(data, answers=True)
                await client.send(passing)
                self.received += len(passing)
                if last:
                    await client.arrived()
                    self._cut_once(answers=True)
        except OSError:
            if not self._silent(link):
                raise
        if self._silent(link):
            link.holed = True
        else:
            client.writer.write_eof()

    async def _read(self, end: End) -> bytes:
        """What comes next from this end, b"" for its orderly close; once it may pass."""
        try:
            data = await end.reader.read(_PIECE)
        except OSError:
            await self._flowing.wait()  # nobody is told of a reset, either
            raise
        if self._delay:
            await asyncio.sleep(self._delay)
        await self._flowing.wait()
        return data

    def _silent(self, link: ProxiedConnection) -> bool:
        return self._answers_lost or link.forgotten

    def _up_to_the_cut(self, data: bytes, *, answers: bool) -> tuple[bytes, bool]:
        """What of ``data`` passes, and whether connections are cut behind it."""
        left = self._left[answers]
        if left is None:
            return data, False
        self._left[answers] = max(left - len(data), 0)
        return data[:left], len(data) >= left

    def _cut_once(self, *, answers: bool) -> None:
        self._left[answers] = None
        self._cut()

    def _cut(self) -> None:
        for link in list(self._links):
            link.cut()

    def _forget_server(self) -> None:
        for link in self._links:
            link.forget_server()

    def _refuse(self) -> None:
        self._refusing = True
        self._cut()

    def _say(self, data: bytes) -> None:
        for link in self._links:
            if link.client is not None:
                link.client.writer.write(data)

    def _plug(self) -> None:
        """Stop accepting and fill the queue, so that the system drops whoever knocks (Linux; tcp(7), listen(2))."""
        if self._plugs:
            return
        self._loop.remove_reader(self._listener)
        self._listener.listen(0)
        for _ in range(4):  # one fits, or two
            plug = socket.socket()
            plug.settimeout(0.05)  # within the machine it is at once or never; so long the traffic stands still
            self._plugs.append(plug)
            try:
                plug.connect(("127.0.0.1", self.port))
            except OSError:
                break

    def _unplug(self) -> None:
        if not self._plugs:
            return
        own = {plug.getsockname() for plug in self._plugs}
        for plug in self._plugs:
            plug.close()
        self._plugs.clear()
        self._listener.listen(_BACKLOG)
        with suppress(BlockingIOError):
            while True:
                connection, address = self._listener.accept()
                if address in own:
                    connection.close()
                else:
                    self._welcome(connection)
        self._loop.add_reader(self._listener, self._accept)

    def _heal(self) -> None:
        for link in list(self._links):
            if link.holed:
                link.cut()
        self._answers_lost = self._refusing = False
        self._left = {True: None, False: None}
        self._delay = 0.0
        self._flowing.set()
        self._unplug()


# JOINED One connection through a proxy: the client's, and the proxy's own to the server behind it.
_RESET = struct.pack("ii", 1, 0)  # SO_LINGER on, 0 s: close sends RST
_IN_ORDER = struct.pack("ii", 0, 0)
_CONNECT_DEADLINE = 5.0  # seconds
_ARRIVE_DEADLINE = 1.0  # seconds; over loopback it takes microseconds, unless the other side does not read


class End:
    """One of its two ends."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        writer.transport.set_write_buffer_limits(0)  # drain() waits until the system has all: memory stays bounded

    async def send(self, data: bytes) -> None:
        """Hand ``data`` to the system; raises OSError when the other side has gone."""
        self.writer.write(data)
        await self.writer.drain()

    async def arrived(self) -> None:
        """Wait until the other side's system has acknowledged all that was sent: a reset would throw the rest away."""
        connection = self.writer.get_extra_info("socket")
        deadline = asyncio.get_running_loop().time() + _ARRIVE_DEADLINE
        while connection.fileno() >= 0 and asyncio.get_running_loop().time() < deadline:
            waiting = fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, b"\0\0\0\0")
            if struct.unpack("i", waiting) == (0,):
                return
            await asyncio.sleep(0.001)

    def reset(self) -> None:
        reset_at_close(self.writer.get_extra_info("socket"))
        self.writer.transport.abort()


class ProxiedConnection:
    """Both ends. ``forgotten``: the server's end is closed and the client not told. ``holed``: something was lost."""

    def __init__(self, accepted: socket.socket) -> None:
        self.task: asyncio.Task[None] | None = None
        self.client: End | None = None
        self.server: End | None = None
        self.forgotten = self.holed = False
        self._accepted: socket.socket | None = accepted  # None: asyncio has taken it over

    async def connect(self, host: str, port: int) -> tuple[End, End]:
        """Reach the server; gives the client's end and the server's. Raises OSError when it is not there."""
        accepted, self._accepted = self._accepted, None
        if accepted is not None:
            reset_at_close(accepted)  # should it be cut before it is open; asyncio closes it then
        self.client = End(*await asyncio.open_connection(sock=accepted))
        close_in_order(self.client.writer.get_extra_info("socket"))
        self.server = End(*await asyncio.wait_for(asyncio.open_connection(host, port), _CONNECT_DEADLINE))
        return self.client, self.server

    def forget_server(self) -> None:
        """Close the server's end, and let the client believe that all is well."""
        if self.server is not None:
            self.forgotten = self.holed = True
            self.server.writer.close()

    async def close(self) -> None:
        """In good order: what was sent arrives first."""
        ends = [end for end in (self.client, self.server) if end is not None]
        for end in ends:
            end.writer.close()
        for end in ends:
            await end.writer.wait_closed()

    def reset(self) -> None:
        """Both sides get a reset (RST) instead of an orderly end, at once."""
        if self._accepted is not None:
            reset_at_close(self._accepted)
            self._accepted.close()
        for end in (self.client, self.server):
            if end is not None:
                end.reset()

    def cut(self) -> None:
        """Reset both sides and end the work on this connection."""
        self.reset()
        if self.task is not None:
            self.task.cancel()


def reset_at_close(connection: socket.socket) -> None:
    """Let the connection end by a reset once it is closed."""
    if connection.fileno() >= 0:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)


def close_in_order(connection: socket.socket) -> None:
    """Undo :func:`reset_at_close`."""
    if connection.fileno() >= 0:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _IN_ORDER)
