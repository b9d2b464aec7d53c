"""What a relay notes about itself while it works, so that ``health()`` can tell."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple

from pillarbox.clock import Clock


class LivenessTracker:
    """Noted by the relay's own threads, read by any: each note is one assignment.

    ``quiet``: seconds after which a loop that does not move counts as dead.

    >>> from pillarbox.clock import FakeClock
    >>> pulse = Pulse(60, FakeClock())
    >>> with pulse.running():
    ...     pulse.moved()
    ...     pulse.health(broker_reachable=True).ready
    True
    >>> pulse.health(broker_reachable=True).live
    False
    """

    def __init__(self, quiet: float, clock: Clock) -> None:
        self._quiet = quiet
        self._clock = clock
        self._running = False
        self._moved_at: float | None = None
        self._database = True

    @contextmanager
    def running(self) -> Iterator[None]:
        """For the length of ``run()``, however it ends."""
        self._running = True
        try:
            yield
        finally:
            self._running = False

    def is_silent(self, seconds: float) -> bool:
        """It has waited for an answer for so long, or has not begun."""
        return self._moved_at is None or self._clock.monotonic() - self._moved_at > seconds

    def moved(self, *, database: bool = True) -> None:
        """The loop went round; ``database`` False when the database did not answer this time."""
        self._database = database
        self._moved_at = self._clock.monotonic()

    def rest(self, seconds: float) -> None:
        """The loop will not move for so long, and that is no silence."""
        if self._moved_at is not None:
            self._moved_at = self._clock.monotonic() + seconds

    def health(
        self,
        *,
        broker_reachable: bool,
        owned: int | None = None,
        entitled: int | None = None,
        details: Mapping[str, object] | None = None,
    ) -> Health:
        """The verdict now. ``owned`` and ``entitled`` are numbers of partitions."""
        moved_ago = None if self._moved_at is None else max(0.0, self._clock.monotonic() - self._moved_at)
        vitals = HealthInputs(self._running, moved_ago, self._database, broker_reachable, owned, entitled)
        shown = {
            "database_reachable": self._database,
            "broker_reachable": broker_reachable,
            "moved_seconds_ago": None if moved_ago is None else round(moved_ago, 3),
        }
        if owned is not None:
            shown |= {"partitions_owned": owned, "partitions_entitled": entitled}
        return judge(vitals, self._quiet, shown | dict(details or {}))


# JOINED When a relay counts as alive, and when as ready: one rule, for probes and for people.
SLOW: Final = 5.0
"""Seconds without a move after which a loop delivers nothing now: it waits for an answer."""

DEAD: Final = 60.0
"""Seconds without a move after which a loop counts as dead, at least. Each wait for a server has a shorter deadline."""


class HealthInputs(NamedTuple):
    """What a relay knows of itself at one moment.

    ``moved_ago``: seconds since its loop last went round, None before the first time. ``owned`` and ``entitled``:
    partitions it has, and its fair share of them; None before it knows.
    """

    running: bool
    moved_ago: float | None
    database_reachable: bool
    broker_reachable: bool
    owned: int | None = None
    entitled: int | None = None


class Health(NamedTuple):
    """``live``: worth keeping; when False, only a restart helps. ``ready``: it delivers now. ``problems``: why not."""

    live: bool
    ready: bool
    problems: tuple[str, ...] = ()
    details: Mapping[str, object] = {}


def judge(vitals: HealthInputs, quiet: float, details: Mapping[str, object] | None = None) -> Health:
    """Alive is a loop that moved within ``quiet`` seconds. Ready is one that moved just now, and has database, broker
    and a share of the work.

    A broker or database that is away makes nobody dead: a restart would not bring it back. A relay in excess, entitled
    to nothing, is ready: it stands by, and a rolling update must not wait for it.

    >>> judge(Vitals(True, 0.1, True, False), quiet=60).problems
    ('the broker is out of reach',)
    """
    moved_ago = vitals.moved_ago or 0.0
    stalled = moved_ago > quiet
    without_share = vitals.owned == 0 and vitals.entitled != 0
    found = {
        "the relay does not run": not vitals.running,
        f"the loop has not moved for {moved_ago:.0f} s": vitals.running and moved_ago > SLOW,
        "the relay has only begun": vitals.running and vitals.moved_ago is None,
        "the database is out of reach": not vitals.database_reachable,
        "the broker is out of reach": not vitals.broker_reachable,
        "it owns no partition yet": without_share,
    }
    problems = tuple(problem for problem, is_so in found.items() if is_so)
    return Health(vitals.running and not stalled, not problems, problems, details or {})
