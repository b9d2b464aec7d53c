"""Every use of PyMySQL's private attributes.

These attributes have no public equivalent. ``pyproject.toml`` has an upper bound on PyMySQL's version, and
``tests/unit/db/test_private_attributes.py`` fails if one of them disappears.
"""

from __future__ import annotations

from typing import Any


def set_socket_timeouts(connection: Any, *, read: float, write: float) -> None:
    """Change the timeouts, in seconds, of an open PyMySQL connection. Other drivers' connections are left unchanged."""
    if hasattr(connection, "_read_timeout"):  # PyMySQL applies both values again for each packet.
        connection._read_timeout, connection._write_timeout = read, write
