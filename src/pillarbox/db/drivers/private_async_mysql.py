"""Every use of the private attributes of aiomysql and asyncmy. ``test_silent_hosts.py`` covers them."""

from __future__ import annotations

from typing import Any


def get_aiomysql_file_descriptor(connection: Any) -> int:
    return int(connection._writer.get_extra_info("socket").fileno())


def get_asyncmy_file_descriptor(connection: Any) -> int:
    # Older releases use asyncio's streams, and newer ones use a transport directly.
    transport = getattr(connection, "_transport", None) or connection._writer
    return int(transport.get_extra_info("socket").fileno())
