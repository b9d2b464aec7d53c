"""Processor time of servers on this machine, found by the ports of their URLs (Linux)."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

from services.process import family

LISTENING = "0A"


def servers_at(url: str) -> list[int]:
    """The processes that listen there; none for another machine's, or another user's unless we are root."""
    return [pid for port in re.findall(r"(?:127\.0\.0\.1|localhost):(\d+)", url) if (pid := _listener(int(port)))]


def seconds_of(pids: Iterable[int]) -> float:
    """User and system time of these processes and their children, living or ended."""
    ticks = 0
    for member in (one for pid in pids for one in family(pid)):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            ticks += sum(map(int, Path(f"/proc/{member}/stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


@cache
def _listener(port: int) -> int | None:
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()]
    sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}") and row[3] == LISTENING}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # ended, or not ours to look into
            if any(_target(file) in sockets for file in (process / "fd").iterdir()):
                return int(process.name)
    return None


def _target(file: Path) -> str:
    try:
        return os.readlink(file)
    except FileNotFoundError:
        return ""
