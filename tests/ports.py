"""Ports for the servers that tests start."""

import os
import tempfile
from pathlib import Path

from services.place import locked, port_is_free

# Linux gives ports from 32768 on to outgoing connections, which could take a port before its server starts.
PORTS = range(22_000, 32_000)
NEXT_PORT = Path(tempfile.gettempdir()) / f"pillarbox-next-port-{os.getuid()}"


def reserve_ports(count: int = 1) -> int:
    """Return the first of ``count`` consecutive free ports.

    Checking that a port is free is not enough: it stays free until its server has started, and a parallel test could
    choose it, too. So all test processes take their ports in turn from one counter.
    """
    with locked(NEXT_PORT.with_suffix(".lock")):
        first = int(NEXT_PORT.read_text() or PORTS.start) if NEXT_PORT.exists() else PORTS.start
        for _ in PORTS:
            if first + count > PORTS.stop:
                first = PORTS.start
            if all(port_is_free(port) for port in range(first, first + count)):
                NEXT_PORT.write_text(str(first + count))
                return first
            first += 1
    raise RuntimeError(f"There are no {count} consecutive free ports in {PORTS}.")
