"""What one relay looks like at one moment: a value that crosses threads and processes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from pillarbox.relay.health import Health
from pillarbox.telemetry.backlog import BacklogReading


class Snapshot(NamedTuple):
    """``process``: its number under ``--processes``, else 0. ``outbox``: its name among several, else ``default``."""

    process: int
    outbox: str
    relay: str
    counters: Mapping[str, int]
    health: Health
    restarts: int = 0

    def as_dict(self) -> dict[str, Any]:
        """Plain values, for JSON."""
        return {**self._asdict(), "counters": dict(self.counters), "health": self.health._asdict()}

    @classmethod
    def from_dict(cls, found: Mapping[str, Any]) -> Snapshot:
        """The other way."""
        health = found["health"]
        return cls(**{**found, "health": Health(**{**health, "problems": tuple(health["problems"])})})


def not_running(process: int, outbox: str, relay: str, why: str, restarts: int, *, live: bool = True) -> Snapshot:
    """A relay that is about to be started again: not ready, but no reason to restart what surrounds it."""
    return Snapshot(process, outbox, relay, {}, Health(live, False, (why,)), restarts)


class Observed(Protocol):
    """What the endpoints show. Both must answer at once."""

    def snapshots(self) -> Sequence[Snapshot]:
        """Every relay that should run."""
        ...

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        """By the outbox's name. ``wait``: a moment for the very first look."""
        ...
