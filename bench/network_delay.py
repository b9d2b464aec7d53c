"""TCP proxies that simulate the network between an application and its database or broker."""

from __future__ import annotations

import multiprocessing
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from ctypes import c_int64
from urllib.parse import urlsplit

from sqlalchemy import make_url

from bench.servers import NoServerError
from pillarbox_lab.kafka.proxies import parse_proxy_routes
from services.access import read_settings


@contextmanager
def delayed(url: str, milliseconds: float, round_trips: c_int64 | None = None) -> Iterator[str]:
    """Yield a URL for the same database, through which each round trip takes this much longer.

    The proxy counts the round trips in ``round_trips``, which must be a ``multiprocessing.RawValue``.
    """
    if not milliseconds and round_trips is None:
        yield url
        return

    server = make_url(url)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        # A separate process, so that the proxy does not compete with the measured code for the interpreter lock.
        arguments = (listener, (server.host, server.port), milliseconds / 1000, round_trips)
        proxy = multiprocessing.get_context("spawn").Process(target=_serve, args=arguments, daemon=True)
        proxy.start()
        try:
            yield server.set(host="127.0.0.1", port=listener.getsockname()[1]).render_as_string(hide_password=False)
        finally:
            proxy.kill()
            proxy.join()


def _serve(listener: socket.socket, address: tuple[str, int], seconds: float, round_trips: c_int64 | None) -> None:
    while True:
        _connect(listener.accept()[0], socket.create_connection(address), seconds, round_trips)


def _connect(client: socket.socket, server: socket.socket, seconds: float, round_trips: c_int64 | None) -> None:
    awaits_response = threading.Event()

    def before_request() -> None:
        if round_trips is not None and not awaits_response.is_set():
            awaits_response.set()
            round_trips.value += 1
        time.sleep(seconds)

    for source, target, before in ((client, server, before_request), (server, client, awaits_response.clear)):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=_forward, args=(source, target, before), daemon=True).start()


def _forward(source: socket.socket, target: socket.socket, before_sending: Callable[[], None]) -> None:
    with suppress(OSError):  # The benchmark ends by killing its client.
        while data := source.recv(65_536):
            before_sending()
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)  # asyncpg waits until the server has closed the connection.


@contextmanager
def delayed_kafka(milliseconds: float) -> Iterator[str]:
    """Yield a URL for the Kafka cluster, through which each round trip takes this much longer.

    Unlike `delayed`, this proxy lets the delays of consecutive requests overlap, as a network does. It listens on the
    ports that the brokers advertise for the fault lab, so that clients cannot bypass it.
    """
    mapping = read_settings().get("PILLARBOX_TEST_KAFKA_VIA")
    if mapping is None:
        raise NoServerError("PILLARBOX_TEST_KAFKA_VIA is not set. Start Kafka with: python -m services up kafka")

    routes = parse_proxy_routes(mapping)
    with ExitStack() as stack:
        listeners = {}
        for route in routes:
            listener = stack.enter_context(socket.create_server((route.advertised.host, route.advertised.port)))
            listeners[listener] = (route.real.host, route.real.port)

        with _overlapping_proxy(listeners, milliseconds):
            yield "kafka://" + ",".join(f"{route.advertised.host}:{route.advertised.port}" for route in routes)


@contextmanager
def delayed_servers(urls: Sequence[str], milliseconds: float) -> Iterator[Sequence[str]]:
    """Yield URLs for the same servers, with a delay like that of `delayed_kafka`. Each URL must name its port."""
    if not milliseconds:
        yield urls
        return

    with ExitStack() as stack:
        listeners = {}
        delayed_urls = []
        for server in map(urlsplit, urls):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            listeners[listener] = (str(server.hostname), server.port or 0)
            login, at, _ = server.netloc.rpartition("@")
            delayed_urls.append(server._replace(netloc=f"{login}{at}127.0.0.1:{listener.getsockname()[1]}").geturl())

        with _overlapping_proxy(listeners, milliseconds):
            yield delayed_urls


@contextmanager
def _overlapping_proxy(listeners: dict[socket.socket, tuple[str, int]], milliseconds: float) -> Iterator[None]:
    arguments = (listeners, milliseconds / 1000)
    proxy = multiprocessing.get_context("spawn").Process(target=_serve_brokers, args=arguments, daemon=True)
    proxy.start()
    try:
        yield
    finally:
        proxy.kill()
        proxy.join()


def _serve_brokers(listeners: dict[socket.socket, tuple[str, int]], seconds: float) -> None:
    while True:
        ready, _, _ = select.select(list(listeners), [], [])
        for listener in ready:
            client, _ = listener.accept()
            broker = socket.create_connection(listeners[listener])
            for connection in (client, broker):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            threading.Thread(target=_forward_later, args=(client, broker, seconds), daemon=True).start()
            threading.Thread(target=_forward, args=(broker, client, lambda: None), daemon=True).start()


def _forward_later(source: socket.socket, target: socket.socket, seconds: float) -> None:
    """Send each chunk ``seconds`` after it arrived, and keep reading in the meantime."""
    chunks: deque[tuple[float, bytes]] = deque()
    with suppress(OSError):  # The benchmark ends by killing its client.
        while True:
            timeout = None
            if chunks:
                due, data = chunks[0]
                timeout = due - time.monotonic()
                if timeout <= 0:
                    target.sendall(data)
                    chunks.popleft()
                    continue

            readable, _, _ = select.select([source], [], [], timeout)
            if readable:
                data = source.recv(65_536)
                if not data:
                    break
                chunks.append((time.monotonic() + seconds, data))

        target.shutdown(socket.SHUT_WR)
