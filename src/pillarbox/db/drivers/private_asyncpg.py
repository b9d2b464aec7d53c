"""Every use of asyncpg's private attributes. ``test_plain_drivers.py`` and ``test_silent_hosts.py`` cover them."""

from __future__ import annotations

from typing import Any

from pillarbox.support.process.dependencies import private_api


def get_real_connection(connection: Any) -> Any:
    """Return the connection behind a pool's proxy, or None if it was released. Return other connections unchanged.

    A pool creates a new proxy for each ``acquire()``, so only the real connection can be recognized again. asyncpg has
    no public way to get it, and neither the proxy nor the result of ``get_settings()`` supports weak references.
    """
    if type(connection).__module__ != "asyncpg.pool":
        return connection
    with private_api("asyncpg", "track the transaction of a pooled connection"):
        return connection._con


def get_file_descriptor(connection: Any) -> int:
    with private_api("asyncpg", "detect an unreachable database host"):
        transport = connection._transport
    return int(transport.get_extra_info("socket").fileno())
