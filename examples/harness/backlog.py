"""The backlog over time: what waits where, and when something was killed."""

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
    """Events in this outbox that are not sent yet."""
    sql = f"SELECT (SELECT COUNT(*) FROM {prefix}outbox_ready) + (SELECT COUNT(*) FROM {prefix}outbox_parked)"
    with engine.connect() as connection:
        return int(connection.execute(text(sql)).scalar_one())


class Watch:
    """Reads the gauges ``every`` so many seconds inside the block. ``kills`` are the moments noted, by service."""

    def __init__(self, gauges: Mapping[str, Callable[[], int]], every: float = 0.1) -> None:
        self.kills: list[tuple[float, str]] = []
        self._gauges, self._every = gauges, every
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

    def note_kill(self, name: str) -> None:
        """A service was killed just now."""
        self.kills.append((self.seconds, name))

    @property
    def seconds(self) -> float:
        """Since the start."""
        return time.monotonic() - self._start

    def peak(self, gauge: str) -> int:
        """The most that it showed."""
        return int(max((value for _, value in list(self._samples[gauge])), default=0))

    def plot(self, last: float = float("inf")) -> str:
        """SVG of the ``last`` seconds, with a mark for each kill."""
        since = self.seconds - last
        curves = {name: [one for one in list(samples) if one[0] >= since] for name, samples in self._samples.items()}
        return plot(curves, "seconds", "backlog", [one for one in self.kills if one[0] >= since])

    def _run(self) -> None:
        while not self._end.wait(self._every):
            try:
                for name, gauge in self._gauges.items():
                    self._samples[name].append((self.seconds, gauge()))
            except SQLAlchemyError as error:
                print(f"no sample: {error}", flush=True)
