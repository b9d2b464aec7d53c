"""Record the backlog over time, and the times at which processes were killed."""

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Self

from sqlalchemy import Engine, text
from sqlalchemy.exc import SQLAlchemyError

from .plot import Point, plot

MAX_SAMPLES = 10_000


def waiting(engine: Engine, prefix: str = "") -> int:
    """Count the unpublished events in the outbox with this table prefix."""
    sql = f"SELECT (SELECT COUNT(*) FROM pillarbox_{prefix}ready) + (SELECT COUNT(*) FROM pillarbox_{prefix}parked)"
    with engine.connect() as connection:
        return int(connection.execute(text(sql)).scalar_one())


class BacklogMonitor:
    """A context manager that samples gauges once per ``every`` seconds. ``kills`` lists (time, service name)."""

    def __init__(self, gauges: Mapping[str, Callable[[], int]], every: float = 0.1) -> None:
        self.kills: list[tuple[float, str]] = []
        self._gauges = gauges
        self._every = every
        self._samples = {name: deque[Point](maxlen=MAX_SAMPLES) for name in gauges}
        self._start = time.monotonic()
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watch", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end.set()
        self._thread.join(10)

    def record_kill(self, name: str) -> None:
        """Record that a service has just been killed."""
        self.kills.append((self.seconds, name))

    @property
    def seconds(self) -> float:
        """The seconds since the start."""
        return time.monotonic() - self._start

    def peak(self, gauge: str) -> int:
        """Return the highest sampled value of a gauge."""
        return int(max((value for _, value in list(self._samples[gauge])), default=0))

    def plot(self, last: float = float("inf")) -> str:
        """Return an SVG plot of the ``last`` seconds, with a marker for each kill."""
        since = self.seconds - last
        curves = {}
        for name, samples in self._samples.items():
            curves[name] = [(at, value) for at, value in list(samples) if at >= since]

        kills = [(at, name) for at, name in self.kills if at >= since]
        return plot(curves, x_label="seconds", y_label="backlog", kills=kills)

    def _run(self) -> None:
        while not self._end.wait(self._every):
            try:
                for name, gauge in self._gauges.items():
                    self._samples[name].append((self.seconds, gauge()))
            except SQLAlchemyError as error:
                print(f"could not sample the backlog: {error}", flush=True)
