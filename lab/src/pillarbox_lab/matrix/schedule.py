"""What a run is asked to do, and what happens in a cell: the same seed gives the same alarms and faults."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final
from uuid import UUID

from pillarbox.errors import ConfigError
from pillarbox_lab.alarms import Alarm
from pillarbox_lab.consumers import WAYS
from pillarbox_lab.model import CellKey, Model
from pillarbox_lab.sandboxes.rocketmq_admin import parse_endpoints
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.strategies.half_message import HALF_MESSAGE
from pillarbox_lab.windows import WINDOWS

MOST_ROUNDS: Final = 1_000


@dataclass(frozen=True, slots=True)
class LabOptions:
    """Which cells run, where, how often, and with which chance.

    Without ``database`` and ``broker``: SQLite files and an embedded log. ``windows`` and ``strategies`` are ids
    (``W2``, ``S3``, a way of consuming like ``C1``); empty means all. ``rounds`` is the number of events of each cell.
    The same ``seed`` makes the same sequence of faults. ``out`` is the directory into which finished cells are written.
    ``kafka_via`` (``advertised=real`` of every broker, see :mod:`pillarbox_lab.kafka.proxies`) puts the lab's proxies
    before Kafka: only so can its answers be lost on the way. ``parallel`` cells run at a time. ``rocketmq`` is the
    broker of half messages, beside that of all other cells. ``debezium`` is a folder to start Kafka Connect from.

    Raises ConfigError (PB-001) for what cannot be run.

    >>> LabOptions(windows=("W2",), rounds=3).wants("W2", "S3")
    True
    """

    database: str | None = None
    broker: str | None = None
    windows: tuple[str, ...] = ()
    strategies: tuple[str, ...] = ()
    rounds: int = 20
    seed: int = 7
    out: Path | None = None
    kafka_via: str | None = None
    parallel: int = 2
    rocketmq: str | None = None
    debezium: Path | None = None

    def __post_init__(self) -> None:
        _refuse_unknown("window", self.windows, [one.id for one in WINDOWS])
        _refuse_unknown("strategy", self.strategies, [one.id for one in (*STRATEGIES, *WAYS)])
        if not 1 <= self.rounds <= MOST_ROUNDS:
            raise ConfigError(f"--rounds takes 1 to {MOST_ROUNDS:,} events per cell, got {self.rounds}.")
        if not 1 <= self.parallel <= 8:
            raise ConfigError(f"1 to 8 cells run at a time, not {self.parallel}.")
        if self.rocketmq is not None:
            parse_endpoints(self.rocketmq)

    def broker_for(self, strategy: str) -> str | None:
        """The URL of the broker on which this column runs."""
        return self.rocketmq if self.rocketmq and strategy == HALF_MESSAGE.id else self.broker

    def wants(self, window: str, strategy: str) -> bool:
        """Whether this cell is asked for."""
        return (not self.windows or window in self.windows) and (not self.strategies or strategy in self.strategies)


def _refuse_unknown(what: str, given: tuple[str, ...], known: list[str]) -> None:
    for one in given:
        if one not in known:
            raise ConfigError(
                f"There is no {what} {one!r}; the lab has {', '.join(known)}.",
                fix="`pillarbox lab list` explains them.",
            )


DEVICES: Final = 5
LONGEST_PAUSE: Final = 0.02
"""Seconds that a process waits at its point before the fault comes, at most."""


class ScheduledAlarm(Model, frozen=True):
    """One alarm of a cell, and how long its process waits at the point before the fault comes."""

    alarm: Alarm
    pause: float


def schedule(seed: int, key: CellKey, rounds: int) -> tuple[ScheduledAlarm, ...]:
    """The alarms of one cell in their order. Cells do not influence one another.

    >>> key = CellKey("W1", "S1")
    >>> schedule(7, key, 3) == schedule(7, key, 3) != schedule(8, key, 3)
    True
    """
    chance = Random(f"{seed} {key}")
    return tuple(
        ScheduledAlarm(
            Alarm(
                event_id=str(UUID(int=chance.getrandbits(128), version=4)),
                device=f"sensor-{chance.randint(1, DEVICES)}",
                celsius=chance.randint(60, 120),
            ),
            round(chance.uniform(0, LONGEST_PAUSE), 4),
        )
        for _ in range(rounds)
    )


def waves(
    seed: int, key: CellKey, alarms: Sequence[ScheduledAlarm], most: int
) -> tuple[tuple[ScheduledAlarm, ...], ...]:
    """The same alarms in groups that a fault hits together, of at most ``most`` and of sizes that the seed decides."""
    chance = Random(f"{seed} {key} waves")
    found: list[tuple[ScheduledAlarm, ...]] = []
    at = 0
    while at < len(alarms):
        size = chance.randint(max(1, most // 2), most)
        found.append(tuple(alarms[at : at + size]))
        at += size
    return tuple(found)
