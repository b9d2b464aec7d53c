"""Describe the machine and its current load, without which a benchmark result cannot be interpreted."""

from __future__ import annotations

import os
import platform
import sys
import time
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

PACKAGES = ("SQLAlchemy", "PyMySQL", "psycopg", "confluent-kafka", "pika")
MAX_IDLE_UTILIZATION = 0.2


def facts() -> dict[str, Any]:
    """Return the processor, memory, kernel, package versions and load."""
    return {
        "processor": _read_field("/proc/cpuinfo", "model name") or platform.processor(),
        "cores": os.cpu_count(),
        "memory_gib": round(int((_read_field("/proc/meminfo", "MemTotal") or "0 kB").split()[0]) / 2**20, 1),
        "kernel": platform.release(),
        "python": sys.version.split()[0],
        "packages": {name: value for name in PACKAGES if (value := _version(name))},
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "load_average": load(),
    }


def load() -> list[float]:
    """Return the 1, 5 and 15 minute load averages."""
    return [round(value, 2) for value in os.getloadavg()]


def busy(seconds: float = 0.5) -> float:
    """Measure the CPU utilization of all cores (0 to 1). Unlike the load average, it does not lag."""
    before, all_before = _ticks()
    time.sleep(seconds)
    after, all_after = _ticks()
    return round((after - before) / max(all_after - all_before, 1), 3)


def _ticks() -> tuple[int, int]:
    """Return (busy ticks including steal time, total ticks) since boot."""
    ticks = [int(value) for value in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    idle = ticks[3] + ticks[4]
    return sum(ticks) - idle, sum(ticks)


def rss_mib(pid: int | str = "self", *, peak: bool = False) -> float:
    """Return a process's resident memory in MiB, or 0 if it is unavailable."""
    value = _read_field(f"/proc/{pid}/status", "VmHWM" if peak else "VmRSS")
    return round(int(value.split()[0]) / 1024, 1) if value else 0.0


def _read_field(path: str, name: str) -> str:
    try:
        lines = Path(path).read_text().splitlines()
    except OSError:
        return ""
    return next((line.split(":", 1)[1].strip() for line in lines if line.startswith(name)), "")


def _version(package: str) -> str | None:
    try:
        return version(package)
    except PackageNotFoundError:
        return None
