"""Every use of PyMySQL's private attributes.

These attributes have no public equivalent. ``pyproject.toml`` has an upper bound on PyMySQL's version, and
``tests/unit/db/test_private_attributes.py`` fails if one of them disappears.
"""

from __future__ import annotations

from socket import socket
from typing import Any

from pillarbox.support.process.dependencies import private_api


@private_api("PyMySQL", "time out on a frozen database")
def set_socket_timeouts(connection: Any, *, read: float, write: float) -> None:
    """Change the timeouts, in seconds, of an open PyMySQL connection. Other drivers' connections are left unchanged."""
    if hasattr(connection, "write_packet"):  # This also recognizes PyMySQL behind a tracing library's proxy.
        _ = connection._read_timeout, connection._write_timeout  # PyMySQL applies these to each packet.
        connection._read_timeout = read
        connection._write_timeout = write


@private_api("PyMySQL", "detect an unreachable database host")
def get_socket(connection: Any) -> socket:
    raw_socket: socket = connection._sock
    return raw_socket
