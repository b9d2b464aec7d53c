"""A TCP proxy that simulates the network between an application and its database."""

from __future__ import annotations

import multiprocessing
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ctypes import c_int64

from sqlalchemy import make_url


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
