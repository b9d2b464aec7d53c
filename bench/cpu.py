"""Measure the CPU time of local servers, which are identified by the ports in their URLs (Linux only)."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

from services.process import process_tree

LISTENING = "0A"


def server_pids(url: str) -> list[int]:
    """Return the PIDs that listen on the URL's local ports. Only root can see other users' processes."""
    ports = re.findall(r"(?:127\.0\.0\.1|localhost):(\d+)", url)
    pids = [_listener(int(port)) for port in ports]
    return [pid for pid in pids if pid]


def cpu_seconds(pids: Iterable[int]) -> float:
    """Return the user and system CPU seconds of these processes and their children, including exited children."""
    ticks = 0
    for member in (process for pid in pids for process in process_tree(pid)):
        with suppress(FileNotFoundError, ProcessLookupError):  # The process has just exited.
            ticks += sum(map(int, Path(f"/proc/{member}/stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


@cache
def _listener(port: int) -> int | None:
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()]
    sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}") and row[3] == LISTENING}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has exited, or belongs to another user.
            if any(_target(file) in sockets for file in (process / "fd").iterdir()):
                return int(process.name)
    return None


def _target(file: Path) -> str:
    try:
        return os.readlink(file)
    except FileNotFoundError:
        return ""
