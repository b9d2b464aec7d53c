"""Choose free TCP ports for servers that the lab or a test starts."""

from __future__ import annotations

import os
import socket
import sys
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from filelock import FileLock

from pillarbox_lab.errors import LabError

# Linux assigns ports from 32768 upward to outgoing connections. Stay below that range, so that a connection cannot
# take a chosen port before the server listens on it.
_PORTS: Final = range(22_000, 32_000)


class Address(NamedTuple):
    """The address of a server."""

    host: str
    port: int


def free_port(count: int = 1) -> int:
    """Return the first of ``count`` consecutive free ports on 127.0.0.1.

    A chosen port still appears free until its server has started, so another process could choose the same port.
    All processes of one user therefore take their ports from a counter in a shared file.
    """
    # Windows has a temporary folder for each user. Elsewhere, another user could create a symbolic link at this path.
    if sys.platform == "win32":
        name = "pillarbox-next-port"
        flags = 0
    else:
        name = f"pillarbox-next-port-{os.getuid()}"
        flags = os.O_NOFOLLOW

    path = Path(tempfile.gettempdir()) / name
    with FileLock(f"{path}.lock"), open(os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o600), "r+") as counter:
        first = int(counter.read() or _PORTS.start)
        for _ in _PORTS:
            if first + count > _PORTS.stop:
                first = _PORTS.start
            if all(port_is_free(port) for port in range(first, first + count)):
                counter.seek(0)
                counter.write(str(first + count))
                return first
            first += 1

    raise LabError(f"There are no {count} consecutive free ports between {_PORTS.start} and {_PORTS.stop}.")


def port_is_free(port: int) -> bool:
    """Return whether a server could listen on this port of 127.0.0.1 now."""
    with socket.socket() as probe:
        if sys.platform != "win32":  # On Windows, this option would allow binding to a port that is in use.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
