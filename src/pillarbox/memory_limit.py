"""How much memory this process may use: what is held of other people's events has to fit, or they never get through."""

from __future__ import annotations

import gc
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Final

_GROUPS: Final = Path("/sys/fs/cgroup")
_NO_LIMIT: Final = 1 << 60
"""Version 1 of control groups writes "no limit" as a number near 2**63."""

_SMALL: Final = 256 << 20
_M_MMAP_THRESHOLD: Final = -3

_SHARE: Final = 16
"""Events in hand are there several times over: as rows, bytes, frames and objects."""


def cap_to_memory_limit(wanted: int, limit: int | None = None) -> int:
    """``wanted`` bytes of payload, or less: a sixteenth of what this process, or one with this ``limit``, may use.

    >>> cap_to_memory_limit(64 << 20, limit=256 << 20) == 16 << 20
    True
    """
    return min(wanted, (limit or memory_limit()) // _SHARE)


def memory_limit() -> int:
    """Bytes, by the process's control groups (a container's limit) and its ``ulimit``; without one, a huge number."""
    return min([_NO_LIMIT, *_of_groups(), *_of_process()])


def limit_malloc_caching() -> None:
    """In a small process of our own: glibc would keep freed copies of large events, for each thread anew."""
    if sys.platform == "linux" and memory_limit() <= _SMALL:
        import ctypes

        if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
            mallopt(_M_MMAP_THRESHOLD, 1 << 20)


@contextmanager
def reduced_garbage_collection() -> Iterator[None]:
    """In a relay process of our own. What is loaded by now stays for good, and batches are freed without the collector,
    which would walk over each event again and again."""
    gc.freeze()
    gc.set_threshold(50_000)
    ended = threading.Event()
    thread = threading.Thread(target=_collect_by_the_clock, args=(ended,), name="pillarbox-gc", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(1.0)


def _collect_by_the_clock(ended: threading.Event) -> None:
    """The collector counts objects, and each lost connection leaves a few, in cycles, with megabytes of buffers.

    Every second unless the process is idle, in a two-hundredth of its time at most.
    """
    took = 0.0
    while not ended.wait(max(1.0, 200 * took)):
        began = time.thread_time()
        if gc.get_count()[0] > 100:
            gc.collect()
        took = time.thread_time() - began


def _of_process() -> Iterator[int]:
    try:
        import resource
    except ImportError:  # Windows
        return
    for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA):
        soft, _ = resource.getrlimit(kind)
        if soft != resource.RLIM_INFINITY:
            yield soft


def _of_groups() -> Iterator[int]:
    """Each group is within the limits of those above it. Inside of a container they may not be there to be read."""
    try:
        lines = Path("/proc/self/cgroup").read_text().splitlines()
    except OSError:  # not Linux
        return
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controllers in ("", "memory"):
            root, name = (_GROUPS / "memory", "memory.limit_in_bytes") if controllers else (_GROUPS, "memory.max")
            for group in (PurePosixPath(path), *PurePosixPath(path).parents):
                with suppress(OSError, ValueError):  # "max" is no number
                    yield int((root / str(group).lstrip("/") / name).read_text())
