"""Each fault of ``FaultProxy``, and recovery from it, tested against a real server on the loopback interface."""

import asyncio
import errno
import gc
import socket
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import suppress

import pytest

from pillarbox.errors import ListenError
from pillarbox_lab.errors import ProxyClosedError
from pillarbox_lab.proxy import FaultProxy, ProxiedConnection, reset_on_close
from services.waiting import wait_until

TIMEOUT = 20.0  # seconds to wait for something that must happen
QUIET_PERIOD = 0.1  # seconds to wait for something that must not happen


class EchoServer:
    """Echoes every byte, and records the bytes it received and how each connection ended."""

    def __init__(self) -> None:
        self.received = b""
        self.endings: list[str] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                threading.Thread(target=self._echo, args=(connection,), daemon=True).start()

    def _echo(self, connection: socket.socket) -> None:
        with connection:
            try:
                while data := connection.recv(65_536):
                    self.received += data
                    connection.sendall(data)
                self.endings.append("closed")
            except OSError:
                self.endings.append("reset")

    def close(self) -> None:
        with suppress(OSError):  # closed already
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()


@pytest.fixture
def echo() -> Iterator[EchoServer]:
    server = EchoServer()
    yield server
    server.close()


@pytest.fixture
def proxy(echo: EchoServer) -> Iterator[FaultProxy]:
    with FaultProxy("127.0.0.1", echo.port) as proxy:
        yield proxy


@pytest.fixture
def connect(proxy: FaultProxy) -> Iterator[Callable[..., socket.socket]]:
    opened: list[socket.socket] = []

    def connect(timeout: float = TIMEOUT) -> socket.socket:
        opened.append(socket.create_connection(("127.0.0.1", proxy.port), timeout))
        return opened[-1]

    yield connect
    for client in opened:
        client.close()


@pytest.fixture
def client(connect: Callable[..., socket.socket]) -> socket.socket:
    """A connection that has been used already."""
    client = connect()
    assert round_trip(client, b"hello") == b"hello"
    return client


def round_trip(client: socket.socket, data: bytes) -> bytes:
    """Send the data and wait for the same number of bytes in response."""
    client.sendall(data)
    return receive(client, len(data))


def receive(client: socket.socket, count: int) -> bytes:
    response = b""
    while len(response) < count and (piece := client.recv(count - len(response))):
        response += piece
    return response


def is_silent(client: socket.socket) -> bool:
    """Return whether the client receives neither data nor an end of stream."""
    client.settimeout(QUIET_PERIOD)
    try:
        client.recv(1)
    except TimeoutError:
        return True
    finally:
        client.settimeout(TIMEOUT)
    return False


def test_a_large_response_passes_intact_and_both_directions_are_counted(
    proxy: FaultProxy, connect: Callable[..., socket.socket]
) -> None:
    client, data = connect(), bytes(range(256)) * 4_000
    sender = threading.Thread(target=client.sendall, args=(data,))
    sender.start()
    assert receive(client, len(data)) == data
    sender.join()
    wait_until(lambda: proxy.received >= len(data))  # the proxy counts bytes after it has passed them on
    assert (proxy.sent, proxy.received, proxy.lost) == (len(data), len(data), 0)


def test_a_half_closed_client_still_gets_its_response(client: socket.socket, echo: EchoServer) -> None:
    client.sendall(b"last words")
    client.shutdown(socket.SHUT_WR)
    assert receive(client, 100) == b"last words"
    wait_until(lambda: echo.endings == ["closed"])


def test_a_cut_resets_both_sides_and_accepts_new_connections(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer, connect: Callable[..., socket.socket]
) -> None:
    proxy.cut()
    with pytest.raises(ConnectionResetError):
        client.recv(1)
    wait_until(lambda: echo.endings == ["reset"])
    wait_until(lambda: proxy.connections == 0)
    assert round_trip(connect(), b"again") == b"again"


def test_a_reset_by_the_server_reaches_the_client_as_a_reset(
    connect: Callable[..., socket.socket], echo: EchoServer
) -> None:
    echo.close()
    with pytest.raises(ConnectionResetError):
        connect().recv(1)


def test_cut_after_delivers_exactly_that_many_request_bytes(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer, connect: Callable[..., socket.socket]
) -> None:
    proxy.cut_after(3)
    client.sendall(b"abcdef")
    with pytest.raises(ConnectionResetError):
        receive(client, 100)
    wait_until(lambda: echo.endings == ["reset"])
    assert echo.received == b"helloabc"
    assert round_trip(connect(), b"abcdef") == b"abcdef"  # the fault applies only once


def test_cut_after_delivers_exactly_that_many_response_bytes(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer
) -> None:
    proxy.cut_after(4, responses=True)
    client.sendall(b"abcdef")
    assert receive(client, 4) == b"abcd"
    with pytest.raises(ConnectionResetError):
        client.recv(1)
    assert echo.received == b"helloabcdef"


def test_cut_after_zero_bytes_delivers_nothing(client: socket.socket, proxy: FaultProxy, echo: EchoServer) -> None:
    proxy.cut_after(0)
    assert is_silent(client)
    client.sendall(b"x")
    with pytest.raises(ConnectionResetError):
        client.recv(1)
    assert echo.received == b"hello"


def test_with_dropped_responses_the_request_arrives_and_the_client_keeps_waiting(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer, connect: Callable[..., socket.socket]
) -> None:
    proxy.drop_responses()
    client.sendall(b"order")
    wait_until(lambda: proxy.lost == len(b"order"))
    assert echo.received == b"helloorder"
    assert is_silent(client)
    proxy.heal()
    with pytest.raises(ConnectionResetError):  # bytes are missing from its stream
        client.recv(1)
    assert round_trip(connect(), b"again") == b"again"


@pytest.mark.skipif(sys.platform != "linux", reason="needs a packet filter")
def test_dropped_packets_let_tcp_timeouts_expire_and_other_connections_continue_after_healing(
    client: socket.socket, proxy: FaultProxy, connect: Callable[..., socket.socket]
) -> None:
    impatient = connect()
    assert round_trip(impatient, b"hello") == b"hello"
    impatient.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 300)
    proxy.drop_packets()
    client.sendall(b"order")
    with pytest.raises(TimeoutError) as raised:
        round_trip(impatient, b"lost")
    assert raised.value.errno == errno.ETIMEDOUT
    proxy.heal()
    assert receive(client, 5) == b"order"


@pytest.mark.skipif(sys.platform != "linux", reason="needs a packet filter")
def test_after_healing_the_server_learns_that_its_client_ended_while_packets_were_dropped(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer
) -> None:
    """Otherwise a database would keep the client's transaction open, with its locks."""
    proxy.drop_packets()
    reset_on_close(client)
    client.close()  # Unlike a FIN, a reset is not sent again.
    proxy.heal()
    wait_until(lambda: echo.endings == ["reset"], TIMEOUT)


def test_healing_keeps_a_connection_that_lost_no_data(client: socket.socket, proxy: FaultProxy) -> None:
    proxy.drop_responses()
    proxy.heal()
    assert round_trip(client, b"still") == b"still"


def test_half_open_closes_the_server_side_without_notifying_the_client(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer, connect: Callable[..., socket.socket]
) -> None:
    proxy.half_open()
    wait_until(lambda: echo.endings == ["closed"])
    client.sendall(b"into the void")
    assert is_silent(client)
    assert echo.received == b"hello"
    assert round_trip(connect(), b"new") == b"new"
    proxy.heal()
    with pytest.raises(ConnectionResetError):
        client.recv(1)


def test_frozen_connections_stay_open_and_delay_all_data(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer, connect: Callable[..., socket.socket]
) -> None:
    proxy.freeze()
    client.sendall(b"held")
    newcomer = connect()
    newcomer.sendall(b"too")
    assert is_silent(client)
    assert is_silent(newcomer)
    assert echo.received == b"hello"
    proxy.thaw()
    assert receive(client, 4) == b"held"
    assert receive(newcomer, 3) == b"too"


def test_a_frozen_connection_does_not_forward_a_close(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer
) -> None:
    proxy.freeze()
    client.close()
    time.sleep(QUIET_PERIOD)
    assert echo.endings == []
    proxy.thaw()
    wait_until(lambda: echo.endings == ["closed"])


def test_a_frozen_connection_buffers_a_bounded_amount_and_then_blocks_the_sender(
    client: socket.socket, proxy: FaultProxy
) -> None:
    proxy.freeze()
    client.settimeout(0.3)
    with pytest.raises(TimeoutError):
        client.sendall(b"x" * 64_000_000)


def test_a_cut_ends_frozen_connections_immediately(client: socket.socket, proxy: FaultProxy, echo: EchoServer) -> None:
    proxy.freeze()
    client.sendall(b"held")
    proxy.cut()
    with pytest.raises(ConnectionResetError):
        client.recv(1)
    wait_until(lambda: echo.endings == ["reset"])


def test_a_delay_applies_in_both_directions(client: socket.socket, proxy: FaultProxy) -> None:
    proxy.delay(0.1)
    begin = time.monotonic()
    assert round_trip(client, b"slow") == b"slow"
    assert time.monotonic() - begin >= 0.2
    proxy.heal()
    assert round_trip(client, b"quick") == b"quick"


@pytest.mark.skipif(sys.platform != "linux", reason="depends on how Linux treats a full accept queue")
def test_a_blackhole_blocks_new_connections_and_keeps_open_ones(
    client: socket.socket, proxy: FaultProxy, connect: Callable[..., socket.socket]
) -> None:
    proxy.blackhole()
    with pytest.raises(TimeoutError):
        connect(QUIET_PERIOD)
    assert round_trip(client, b"still") == b"still"
    proxy.heal()
    assert round_trip(connect(), b"again") == b"again"
    wait_until(lambda: proxy.connections == 2)


def test_refuse_resets_open_and_new_connections(
    client: socket.socket, proxy: FaultProxy, connect: Callable[..., socket.socket]
) -> None:
    proxy.refuse()
    for broken in (lambda: client, connect):
        with pytest.raises(ConnectionResetError):
            broken().recv(1)
    proxy.heal()
    assert round_trip(connect(), b"again") == b"again"


def test_stop_listening_refuses_connections_until_heal(
    proxy: FaultProxy, connect: Callable[..., socket.socket]
) -> None:
    proxy.stop_listening()
    with pytest.raises(ConnectionRefusedError):
        connect()
    proxy.heal()
    assert round_trip(connect(), b"again") == b"again"


def test_inject_sends_data_to_the_client_as_if_from_the_server(
    client: socket.socket, proxy: FaultProxy, echo: EchoServer
) -> None:
    proxy.inject(b"unasked")
    assert receive(client, 7) == b"unasked"
    assert echo.received == b"hello"


def test_the_proxy_listens_on_a_given_port_and_names_a_port_that_is_in_use(echo: EchoServer) -> None:
    with pytest.raises(ListenError, match=str(echo.port)):
        FaultProxy("127.0.0.1", 1, listen_on=echo.port)
    with FaultProxy("127.0.0.1", echo.port) as first:
        port = first.port
    with FaultProxy("127.0.0.1", echo.port, listen_on=port) as second:
        assert second.port == port


def test_a_closed_proxy_raises_instead_of_ignoring_faults(proxy: FaultProxy) -> None:
    proxy.close()
    proxy.close()
    with pytest.raises(ProxyClosedError):
        proxy.cut()


def test_faults_can_be_injected_while_many_threads_use_the_proxy(proxy: FaultProxy) -> None:
    def use() -> None:
        for _ in range(20):
            with suppress(OSError), socket.create_connection(("127.0.0.1", proxy.port), TIMEOUT) as client:
                client.settimeout(TIMEOUT)
                round_trip(client, b"x" * 1_000)

    threads = [threading.Thread(target=use) for _ in range(4)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        proxy.cut()
        proxy.drop_responses()
        proxy.half_open()
        proxy.heal()
    wait_until(lambda: proxy.connections == 0)


@pytest.mark.parametrize("fault", ["freeze", "drop_responses", "half_open", "blackhole", "refuse", "cut"])
def test_closing_in_the_middle_of_a_fault_leaves_no_thread_no_socket_and_no_warning(
    fault: str, echo: EchoServer
) -> None:
    threads = set(threading.enumerate())
    gc.collect()  # sockets that earlier tests left open must not be reported here
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        proxy = FaultProxy("127.0.0.1", echo.port)
        with socket.create_connection(("127.0.0.1", proxy.port), TIMEOUT) as client:
            client.settimeout(TIMEOUT)
            round_trip(client, b"hello")
            getattr(proxy, fault)()
            with suppress(OSError):
                client.sendall(b"more")
            proxy.close()
            with suppress(OSError):
                client.recv(1)
        gc.collect()
    wait_until(lambda: set(threading.enumerate()) <= threads)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", proxy.port), TIMEOUT)


@pytest.mark.parametrize("steps", range(8))
def test_a_connection_cut_at_any_step_of_connecting_leaks_nothing(echo: EchoServer, steps: int) -> None:
    loop_errors: list[dict[str, object]] = []

    async def open_and_cut() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: loop_errors.append(context))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            client = socket.create_connection(listener.getsockname())
            accepted = listener.accept()[0]
            accepted.setblocking(False)
            link = ProxiedConnection(accepted)
            link.task = loop.create_task(opening(link))
            for _ in range(steps):
                await asyncio.sleep(0)
            link.cut()
            await asyncio.gather(link.task, return_exceptions=True)  # with steps=0, the task has not started
            client.settimeout(TIMEOUT)
            with client, pytest.raises(ConnectionResetError):
                await asyncio.to_thread(client.recv, 1)

    async def opening(link: ProxiedConnection) -> None:
        with suppress(asyncio.CancelledError):
            await link.connect("127.0.0.1", echo.port)
        link.reset()

    gc.collect()  # sockets that earlier tests left open must not be reported here
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        asyncio.run(open_and_cut())
        gc.collect()
    assert loop_errors == []
