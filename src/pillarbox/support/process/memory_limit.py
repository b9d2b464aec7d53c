"""Detect the process's memory limit, and tune memory management in a relay that has its process to itself.

Buffers must fit the limit. Otherwise a large batch of events would crash the process on every attempt.
"""

from __future__ import annotations

import gc
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Final

from pillarbox.support.process.background_work import create_thread

_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_NO_LIMIT: Final = 1 << 60
"""cgroups v1 reports "no limit" as a number near 2**63."""

_SMALL_LIMIT: Final = 256 << 20
_M_MMAP_THRESHOLD: Final = -3  # The mallopt() parameter of this name in glibc's malloc.h.

_MEMORY_PER_BUFFERED_BYTE: Final = 16
"""A buffer may use 1/16 of the limit, because each payload is also copied into rows, network frames and objects."""


def cap_to_memory_limit(size: int) -> int:
    """Cap a buffer size in bytes at one sixteenth of this process's memory limit."""
    return min(size, memory_limit() // _MEMORY_PER_BUFFERED_BYTE)


def memory_limit() -> int:
    """Return the lowest cgroup (container) or ``ulimit`` memory limit in bytes, or a huge number if there is none."""
    return min([_NO_LIMIT, *_read_cgroup_limits(), *_read_resource_limits()])


def _limit_malloc_caching() -> None:
    """Make glibc return large freed blocks to the system if the memory limit is small.

    By default, each thread keeps the memory that it has freed, which adds up with large events.
    """
    if sys.platform == "linux" and memory_limit() <= _SMALL_LIMIT:
        import ctypes

        if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
            mallopt(_M_MMAP_THRESHOLD, 1 << 20)


@contextmanager
def tuned_memory_management() -> Iterator[None]:
    """Run the cyclic garbage collector less often, and limit malloc's caching.

    Never use this in a process that runs users' code, whose reference cycles would accumulate.

    By default, the collector scans each buffered event many times. That is unnecessary, because reference counting
    already frees the batches. Objects that exist at startup never become garbage, so ``gc.freeze()`` excludes them
    from scanning.
    """
    _limit_malloc_caching()
    thresholds = gc.get_threshold()
    gc.freeze()
    gc.set_threshold(50_000)

    stopped = threading.Event()
    thread = create_thread(target=_collect_periodically, args=(stopped,), name="pillarbox-gc", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(1.0)
        gc.set_threshold(*thresholds)


def _collect_periodically(stopped: threading.Event) -> None:
    """Collect garbage once a second unless the process is idle, using at most 0.5 % of the time.

    Python triggers a collection by the number of objects, not by their size. A lost connection leaves a few objects
    in reference cycles. Those objects hold megabytes of buffers, but they are too few to trigger a collection.
    """
    duration = 0.0
    while not stopped.wait(max(1.0, 200 * duration)):  # 1/200 is 0.5 %.
        start = time.thread_time()
        if gc.get_count()[0] > 100:  # An idle process has allocated few objects since the last collection.
            gc.collect()
        duration = time.thread_time() - start


def _read_resource_limits() -> list[int]:
    if sys.platform == "win32":
        return []

    import resource

    limits = [resource.getrlimit(resource.RLIMIT_AS), resource.getrlimit(resource.RLIMIT_DATA)]
    return [soft for soft, _ in limits if soft != resource.RLIM_INFINITY]


def _read_cgroup_limits() -> Iterator[int]:
    """Yield the limits of the process's cgroup and its ancestors. In a container, the ancestors may be unreadable."""
    try:
        lines = Path("/proc/self/cgroup").read_text().splitlines()
    except OSError:  # not Linux
        return

    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers == "":  # cgroups v2
            root = _CGROUP_ROOT
            name = "memory.max"
        elif controllers == "memory":  # cgroups v1
            root = _CGROUP_ROOT / "memory"
            name = "memory.limit_in_bytes"
        else:
            continue

        own_group = PurePosixPath(path)
        for group in (own_group, *own_group.parents):
            limit_file = root / str(group).lstrip("/") / name
            with suppress(OSError, ValueError):  # Without a limit, the file contains "max".
                yield int(limit_file.read_text())
