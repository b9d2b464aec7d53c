"""The options of a run, and each cell's schedule of alarms. The same seed always produces the same schedule.

A *cell* tests one strategy in one failure scenario (a *window*). An *alarm* is one of its sample events. The *fault
point* is the step at which the lab pauses a process to inject the fault.

A *wave* is a group of consecutive alarms that a single fault affects together. Relays and consumers get one fault per
wave instead of one per alarm, because they take seconds to recover from each fault.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final
from uuid import UUID

from pillarbox.errors import ConfigError
from pillarbox_lab.alarms import Alarm
from pillarbox_lab.consumers import CONSUMER_STRATEGIES
from pillarbox_lab.model import CellKey, Model
from pillarbox_lab.sandboxes.rocketmq_admin import parse_endpoints
from pillarbox_lab.strategies import STRATEGIES
from pillarbox_lab.strategies.half_message import HALF_MESSAGE
from pillarbox_lab.windows import WINDOWS

MAX_ROUNDS: Final = 1_000


@dataclass(frozen=True, slots=True)
class LabOptions:
    """Selects the cells to run and the servers to run them on.

    Attributes:
        database: The database URL. Defaults to temporary SQLite files.
        broker: The broker URL. Defaults to the database broker in a temporary SQLite file.
        windows: The IDs of the windows to run, such as ``W2``. Defaults to all.
        strategies: The IDs of the strategies to run, such as ``S3`` or ``C1``. Defaults to all.
        rounds: The number of events per cell, from 1 to 1,000.
        seed: The random seed. The same seed produces the same sequence of faults.
        out: The directory to which the results of finished cells are written.
        kafka_address_map: The ``advertised=real`` address of each Kafka broker (see `pillarbox_lab.kafka.proxies`). The
            lab needs these to put proxies in front of Kafka and drop its responses on the network.
        parallel: The number of cells that run at the same time, from 1 to 8.
        rocketmq: The URL of the RocketMQ server for transactional ("half") messages. Other cells use `broker`.
        debezium: The directory from which Kafka Connect is started.

    Raises:
        ConfigError: An ID is unknown, or a value is out of range (PB-001).

    >>> LabOptions(windows=("W2",), rounds=3).selects("W2", "S3")
    True
    """

    database: str | None = None
    broker: str | None = None
    windows: tuple[str, ...] = ()
    strategies: tuple[str, ...] = ()
    rounds: int = 20
    seed: int = 7
    out: Path | None = None
    kafka_address_map: str | None = None
    parallel: int = 2
    rocketmq: str | None = None
    debezium: Path | None = None

    def __post_init__(self) -> None:
        _check_ids("window", self.windows, [window.id for window in WINDOWS])
        _check_ids("strategy", self.strategies, [strategy.id for strategy in (*STRATEGIES, *CONSUMER_STRATEGIES)])
        if not 1 <= self.rounds <= MAX_ROUNDS:
            raise ConfigError(f"--rounds must be between 1 and {MAX_ROUNDS:,}, got {self.rounds}.")
        if not 1 <= self.parallel <= 8:
            raise ConfigError(f"The number of parallel cells must be between 1 and 8, got {self.parallel}.")
        if self.rocketmq is not None:
            parse_endpoints(self.rocketmq)  # raises an error if the URL is invalid

    def broker_for(self, strategy: str) -> str | None:
        """Return the URL of the broker that ``strategy`` runs on."""
        if self.rocketmq and strategy == HALF_MESSAGE.id:
            return self.rocketmq
        return self.broker

    def selects(self, window: str, strategy: str) -> bool:
        """Return whether the options select this cell."""
        return (not self.windows or window in self.windows) and (not self.strategies or strategy in self.strategies)


def _check_ids(kind: str, ids: tuple[str, ...], known: list[str]) -> None:
    for id_ in ids:
        if id_ not in known:
            raise ConfigError(
                f"Unknown {kind} {id_!r}. Choose from {', '.join(known)}.",
                fix="Run `pillarbox lab list` for a description of each.",
            )


DEVICE_COUNT: Final = 5
MAX_PAUSE_SECONDS: Final = 0.02
"""The maximum time, in seconds, that a process stays paused at the fault point before the fault is injected."""


class ScheduledAlarm(Model, frozen=True):
    """An alarm, and the seconds that its process stays paused at the fault point before the fault is injected."""

    alarm: Alarm
    pause_seconds: float


def schedule_alarms(seed: int, key: CellKey, rounds: int) -> tuple[ScheduledAlarm, ...]:
    """Return a cell's alarms in order. The result does not depend on which other cells run.

    >>> key = CellKey("W1", "S1")
    >>> schedule_alarms(7, key, 3) == schedule_alarms(7, key, 3) != schedule_alarms(8, key, 3)
    True
    """
    rng = Random(f"{seed} {key}")
    return tuple(
        ScheduledAlarm(
            Alarm(
                event_id=str(UUID(int=rng.getrandbits(128), version=4)),
                device=f"sensor-{rng.randint(1, DEVICE_COUNT)}",
                celsius=rng.randint(60, 120),
            ),
            round(rng.uniform(0, MAX_PAUSE_SECONDS), 4),
        )
        for _ in range(rounds)
    )


def split_into_waves(
    seed: int, key: CellKey, alarms: Sequence[ScheduledAlarm], max_size: int
) -> tuple[tuple[ScheduledAlarm, ...], ...]:
    """Split the alarms into waves of random size, up to ``max_size``. One fault affects a whole wave."""
    rng = Random(f"{seed} {key} waves")
    groups: list[tuple[ScheduledAlarm, ...]] = []
    start = 0
    while start < len(alarms):
        size = rng.randint(max(1, max_size // 2), max_size)
        groups.append(tuple(alarms[start : start + size]))
        start += size
    return tuple(groups)
