"""What one relay looks like at one moment: a value that crosses threads and processes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from pillarbox.relay.health import Health
from pillarbox.telemetry.backlog import BacklogReading


class Snapshot(NamedTuple):
    """``outbox``: its name among several, else ``default``."""

    outbox: str
    relay: str
    counters: Mapping[str, int]
    health: Health
    restarts: int = 0


class Observed(Protocol):
    """What the endpoints show. Both must answer at once."""

    def snapshots(self) -> Sequence[Snapshot]:
        """Every relay that should run."""
        ...

    def backlogs(self, *, wait: bool = True) -> Mapping[str, BacklogReading]:
        """By the outbox's name. ``wait``: a moment for the very first look."""
        ...
