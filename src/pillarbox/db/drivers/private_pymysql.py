"""Every use of PyMySQL's private attributes.

These attributes have no public equivalent. ``pyproject.toml`` has an upper bound on PyMySQL's version, and
``tests/unit/db/test_private_attributes.py`` fails if one of them disappears.
"""

from __future__ import annotations

import threading
from functools import cache
from socket import socket
from typing import Any


@cache
def build_connection_class() -> Any:
    """Return a class of PyMySQL connections that share one TLS context if they have no TLS options.

    For each such connection, PyMySQL 1.2 would spend about 30 ms on loading the system's CA certificates, although it
    does not verify the server.
    """
    from pymysql.connections import Connection

    create_context: Any = getattr(Connection, "_create_ssl_ctx")  # noqa: B009 - the type stubs do not have it
    shared, lock = list[Any](), threading.Lock()

    class SharedContextConnection(Connection):
        def _create_ssl_ctx(self, options: Any) -> Any:
            if options:
                return create_context(self, options)
            with lock:
                if not shared:
                    shared.append(create_context(self, options))
            return shared[0]

    return SharedContextConnection


def set_socket_timeouts(connection: Any, *, read: float, write: float) -> None:
    """Change the timeouts, in seconds, of an open PyMySQL connection. Other drivers' connections are left unchanged."""
    if hasattr(connection, "_read_timeout"):  # PyMySQL sets the socket's timeout from these for each packet.
        connection._read_timeout, connection._write_timeout = read, write


def send_command(connection: Any, command: int, body: bytes) -> None:
    """Send a protocol command that PyMySQL has no method for, without reading the response."""
    connection._execute_command(command, body)


def get_socket(connection: Any) -> socket:
    raw_socket: socket = connection._sock
    return raw_socket


def force_close(connection: Any) -> None:
    """Close the socket without sending COM_QUIT, which could block or fail in the middle of a binary log stream."""
    connection._force_close()
