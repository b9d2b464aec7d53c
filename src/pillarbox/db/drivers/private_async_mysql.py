"""Every use of the private attributes of aiomysql and asyncmy. ``test_silent_hosts.py`` covers them."""

from __future__ import annotations

from typing import Any

from pillarbox.support.process.dependencies import private_api


def get_file_descriptor(connection: Any) -> int:
    with private_api("aiomysql or asyncmy", "detect an unreachable database host"):
        # Newer releases of asyncmy use a transport directly. The others use asyncio's streams.
        transport = getattr(connection, "_transport", None) or connection._writer
    return int(transport.get_extra_info("socket").fileno())
