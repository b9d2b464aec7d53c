"""The input, the result and the stopwatch of a single drain run."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

Side = Literal["product", "raw", "unordered"]
"""``unordered`` is the product publishing events that have a key and ``ordered=False``."""
SIDES: tuple[Side, ...] = ("product", "raw")
Part = Literal["take", "publish", "settle"]


@dataclass(frozen=True, slots=True)
class Job:
    """A request to drain the outbox at the URL ``database`` to the URL ``broker``, which may be ``null:``.

    With ``one_at_a_time``, the raw loop waits for each confirmation before it sends the next message.
    """

    side: Side
    database: str
    broker: str
    destination: str
    batch: int
    profile: bool = False
    one_at_a_time: bool = False
    traced: bool = False


@dataclass(frozen=True, slots=True)
class Figures:
    """Timings in seconds, from the start of the first read to the end of the last settlement.

    ``cpu`` covers only this process. The parts can overlap, so their sum may exceed ``wall``. ``work`` holds the
    database's counters per event.
    """

    events: int
    wall: float
    cpu: float
    take: float
    publish: float
    settle: float
    profile: str = ""
    rss_mib: float = 0.0
    work: dict[str, float] = field(default_factory=dict)

    @property
    def rate(self) -> float:
        """Events per second."""
        return self.events / self.wall


class _Moment(NamedTuple):
    wall: float
    cpu: float
    parts: dict[Part, float]


class Stopwatch:
    """Accumulates the time spent in each part. It is thread-safe and adds the same small overhead to both sides."""

    def __init__(self) -> None:
        self.events = 0
        self._lock = threading.Lock()
        self._parts: dict[Part, float] = {"take": 0.0, "publish": 0.0, "settle": 0.0}
        self._began: _Moment | None = None
        self._ended: _Moment | None = None

    @contextmanager
    def measure(self, part: Part) -> Iterator[None]:
        """Add the duration of the block to ``part``."""
        start = time.perf_counter()
        if self._began is None:
            self._began = _Moment(start, time.process_time(), {})

        yield
        end = time.perf_counter()
        with self._lock:
            self._parts[part] += end - start
            self.on_measured(part, end - start)
            if part == "settle":
                # Stop the clock here to exclude the final empty read, which only detects that the outbox is empty.
                self._ended = _Moment(end, time.process_time(), dict(self._parts))

    def on_measured(self, part: str, seconds: float) -> None:
        """Handle one measured duration. Subclasses override this hook."""

    def count(self, events: int) -> None:
        """Add to the number of settled events."""
        with self._lock:
            self.events += events

    def figures(self, profile: str = "") -> Figures:
        """Return the measurements so far. Raise RuntimeError if nothing was settled."""
        if self._began is None or self._ended is None:
            raise RuntimeError("nothing was drained")
        wall = self._ended.wall - self._began.wall
        cpu = self._ended.cpu - self._began.cpu
        parts = self._ended.parts
        return Figures(self.events, wall, cpu, parts["take"], parts["publish"], parts["settle"], profile)
