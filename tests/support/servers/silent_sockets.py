"""Drop the packets of one TCP connection silently, as a failed host does. This needs Linux, but not root.

A proxy cannot do this, because its own host would still acknowledge data and answer keepalive probes.
"""

import ctypes
import os
import socket
import struct
from contextlib import suppress
from typing import Any

_SO_ATTACH_FILTER = 26
_DROP_EVERYTHING = struct.pack("HBBI", 0x06, 0, 0, 0)  # the BPF instruction "return 0"


def read_client_port(cursor: Any, dialect: str) -> int:
    """Ask the server for the local port of this DB-API cursor's connection."""
    if dialect == "postgresql":
        cursor.execute("SELECT inet_client_port()")
        return int(cursor.fetchone()[0])

    cursor.execute("SELECT CONNECTION_ID()")
    (own_id,) = cursor.fetchone()
    cursor.execute("SHOW PROCESSLIST")  # The view fails on MySQL 9.7 while any statement contains an emoji.
    (host,) = [host for session_id, _user, host, *_ in cursor.fetchall() if session_id == own_id]
    return int(host.rpartition(":")[2])


def find_socket(port: int | str) -> socket.socket:
    """Return a duplicate of this process's TCP socket that has this local port."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # another thread may have closed the file
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                candidate = socket.socket(fileno=os.dup(int(name)))
                if candidate.family == socket.AF_INET and candidate.getsockname()[1] == int(port):
                    return candidate
                candidate.close()
    raise LookupError(f"no socket has the local port {port}")


def silence_server(client_port: int | str) -> None:
    """Make the client with this local port receive no more packets."""
    program = ctypes.create_string_buffer(_DROP_EVERYTHING)
    with find_socket(client_port) as client:
        client.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program)))


def silence_client(client_port: int | str) -> None:
    """Make the idle client with this local port neither send nor answer packets."""
    with find_socket(client_port) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 0)
    silence_server(client_port)
