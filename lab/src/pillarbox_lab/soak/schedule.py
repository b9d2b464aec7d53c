"""The options of a soak test, and the schedule of faults that is computed from them and the seed.

The schedule is deterministic, but its execution is not. For example, if a process is still starting when its kill is
due, another process of the same role is killed instead. The report lists the faults that were actually injected.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, Final, Literal

from pillarbox.errors import ConfigError
from pillarbox_lab.model import Model

RoleName = Literal["relay", "consumer", "writer"]

MAX_EVENTS = 2_000_000
"""The limit on events per test. The verification keeps all of them in memory."""

CONSUMER_LEASE_SECONDS: Final = 3.0
"""The lease on parked events. It is short, so that another process takes over within seconds of a kill."""


@dataclass(frozen=True, slots=True)
class SoakOptions:
    """The options of a soak test. All durations are in seconds.

    Attributes:
        seconds: How long faults are injected.
        kill_every: The mean interval between kills, across all roles. Freezes are 4 times as far apart (at least 1.5
            seconds on average), and network faults 6 times (at least 3 seconds on average).
        database: The database server's URL. Defaults to SQLite files.
        broker: The broker's URL. Defaults to the database broker in a temporary SQLite file.
        relays: The number of relay processes.
        consumers: The number of consumer processes.
        writers: The number of writer processes.
        rate: Events written per second.
        keys: The number of ordering keys.
        rollback_ratio: The fraction of transactions that are rolled back on purpose after writing their events.
        seed: The seed of the fault schedule.
        disturb: Commands that disturb the servers, for example by restarting one. They run one after another, at
            random times. Each command is split into arguments by shell rules, but runs without a shell.
        disturb_timeout: How long each command may run.
        disturb_times: The total number of command runs. Defaults to one per minute, and at least one per command.
        drain: The time allowed after the last fault for publishing and applying all events.
        kafka_address_map: An `advertised=real` pair of addresses for each Kafka broker. Network faults on Kafka
            require it, because the lab runs a proxy on the advertised address.
        out: A folder in which to keep the processes' logs.
        destination: An existing topic or queue to publish to and to consume from. Defaults to a new name.
        consumer_options: The consumers' `broker_options`.
        unordered: Whether consumers may apply the events of one key in any order.
        atomic: Whether the handler runs in the consumer's transaction. Otherwise it may be repeated after a fault.
        keep_order: The consumers' `FailurePolicy.keep_order`. If False, the test must find events out of order.

    >>> SoakOptions(seconds=600, kill_every=0.5).kills
    1200
    """

    seconds: float = 600.0
    kill_every: float = 2.0
    database: str | None = None
    broker: str | None = None
    relays: int = 3
    consumers: int = 2
    writers: int = 2
    rate: float = 200.0
    keys: int = 40
    rollback_ratio: float = 0.08
    seed: int = 7
    disturb: tuple[str, ...] = ()
    disturb_timeout: float = 120.0
    disturb_times: int | None = None
    drain: float = 180.0
    kafka_address_map: str | None = None
    out: Path | None = None
    destination: str | None = None
    consumer_options: Mapping[str, Any] = field(default_factory=dict)
    unordered: bool = False
    atomic: bool = True
    keep_order: bool = True

    def __post_init__(self) -> None:
        if not 1 <= self.seconds <= 24 * 3600 or not 0.1 <= self.kill_every <= 3600:
            raise ConfigError("A soak test must last 1 second to 24 hours, with a kill every 0.1 to 3600 seconds.")
        if not (1 <= self.relays <= 32 and 1 <= self.consumers <= 32 and 1 <= self.writers <= 32):
            raise ConfigError("A soak test needs 1 to 32 processes of each role.")
        if not 1 <= self.keys <= 10_000 or not 0 <= self.rollback_ratio < 1 or self.rate <= 0:
            raise ConfigError("A soak test needs 1 to 10,000 keys, a rollback ratio below 1 and a positive rate.")
        if self.rate * self.seconds > MAX_EVENTS:
            raise ConfigError(
                f"{self.rate:g} events per second for {self.seconds:g} s are more than {MAX_EVENTS:,} events.",
                fix="Lower --rate or --minutes.",
            )
        if self.destination and self.broker is None:
            raise ConfigError("--destination needs --broker.", fix="Give the URL of its broker.")
        if self.drain <= 0 or self.disturb_timeout <= 0 or (self.disturb_times or 0) < 0:
            raise ConfigError("--drain and --disturb-timeout must be positive, and --disturb-times not negative.")

    @property
    def kills(self) -> int:
        """The expected number of kills."""
        return max(1, int(self.seconds / self.kill_every))

    @property
    def process_counts(self) -> dict[RoleName, int]:
        """The number of processes per role."""
        return {"relay": self.relays, "consumer": self.consumers, "writer": self.writers}

    @property
    def disturbance_count(self) -> int:
        """The total number of command runs."""
        if not self.disturb:
            return 0
        default = max(len(self.disturb), int(self.seconds // 60))
        return default if self.disturb_times is None else self.disturb_times


LinkName = Literal["shop", "consumers", "broker"]  # the application's database, the consumers' database, the broker
NetworkFaultKind = Literal["cut", "freeze", "drop_responses", "drop_packets", "half_open", "refuse"]
"""The names of the ``FaultProxy`` methods that inject the faults."""

POINTS: Final[dict[RoleName, tuple[str, ...]]] = {
    "relay": ("relay.before-publish", "relay.after-confirm", "relay.after-settle"),
    "consumer": (
        *("consumer.received", "consumer.after-handler", "consumer.after-commit", "consumer.after-ack"),
        *("consumer.before-park-commit", "consumer.after-park", "consumer.after-claim"),
    ),
    "writer": ("outbox.before-commit", "outbox.after-commit"),
}
"""The named steps in Pillarbox's code (fault points) at which a process of each role can be killed or frozen."""

LINKS: Final[tuple[LinkName, ...]] = ("shop", "consumers", "broker")

_ROLE_WEIGHTS: Final[dict[RoleName, float]] = {"relay": 0.45, "consumer": 0.35, "writer": 0.2}
_FAULT_POINT_PROBABILITY: Final = 0.7  # the other kills and freezes happen at an arbitrary moment
_NETWORK_FAULTS: Final[Sequence[NetworkFaultKind]] = (
    "cut",
    "freeze",
    "drop_responses",
    "drop_responses",  # listed twice, so that it is chosen twice as often
    "drop_packets",
    "drop_packets",
    "half_open",
    "refuse",
)
LONG_FREEZE_SECONDS: Final = 25.0
"""A freeze, in seconds, that is long enough for the servers to end the process's sessions and release its locks."""

# No fault starts in this fraction of the test at either end, so that events are in flight before the first fault and
# the last fault has time to finish. For faults other than commands, `_random_times` uses shorter periods.
_QUIET_FRACTION: Final = 0.05


class ProcessFault(Model, frozen=True):
    """Kill or freeze a process when it next reaches ``point``, or immediately if ``point`` is None.

    Without ``seconds``, the process gets SIGKILL. Otherwise it gets SIGSTOP, and SIGCONT after that many seconds. About
    half of the freezes last longer than a relay's lease.
    """

    role: RoleName
    index: int
    point: str | None
    seconds: float | None = None

    @property
    def action(self) -> Literal["kill", "freeze"]:
        return "kill" if self.seconds is None else "freeze"


class NetworkFault(Model, frozen=True):
    """A fault on the connections to a server, lasting ``seconds``. A `cut` resets them and has no duration."""

    link: LinkName
    kind: NetworkFaultKind
    seconds: float


class RunCommand(Model, frozen=True):
    """Run the command at this index of ``SoakOptions.disturb``."""

    command: int


SoakFault = ProcessFault | NetworkFault | RunCommand


class ScheduledFault(Model, frozen=True):
    """A fault and its time, in seconds after fault injection starts."""

    at: float
    fault: SoakFault


def build_schedule(options: SoakOptions) -> tuple[ScheduledFault, ...]:
    """Return all faults of a soak test in chronological order.

    >>> build_schedule(SoakOptions(seconds=60, seed=1)) == build_schedule(SoakOptions(seconds=60, seed=1))
    True
    """
    max_freeze_seconds = min(7.0, options.seconds / 4)
    # Each kind of fault has its own random generator, so that a change to one kind does not affect the others.
    streams = [
        _schedule_process_faults(options, Random(f"{options.seed} kills"), options.kill_every),
        _schedule_process_faults(
            options,
            Random(f"{options.seed} freezes"),
            max(1.5, options.kill_every * 4),
            max_freeze_seconds=max_freeze_seconds,
        ),
        _schedule_network_faults(options, Random(f"{options.seed} links")),
        _schedule_commands(options, Random(f"{options.seed} disturbances")),
    ]
    return tuple(sorted((scheduled for stream in streams for scheduled in stream), key=lambda scheduled: scheduled.at))


def _schedule_process_faults(
    options: SoakOptions, rng: Random, interval: float, *, max_freeze_seconds: float | None = None
) -> Iterator[ScheduledFault]:
    """Yield kills, or freezes if ``max_freeze_seconds`` is given.

    Every tenth freeze lasts `LONG_FREEZE_SECONDS`, provided that the test lasts at least four times that long.
    """
    for number, at in enumerate(_random_times(options.seconds, interval, rng), start=1):
        (role,) = rng.choices(tuple(_ROLE_WEIGHTS), tuple(_ROLE_WEIGHTS.values()))
        seconds = None if max_freeze_seconds is None else round(rng.uniform(0.3, max_freeze_seconds), 3)
        if max_freeze_seconds is not None and options.seconds >= 4 * LONG_FREEZE_SECONDS and number % 10 == 0:
            seconds = LONG_FREEZE_SECONDS
        index = rng.randrange(options.process_counts[role])
        point = rng.choice(POINTS[role]) if rng.random() < _FAULT_POINT_PROBABILITY else None
        yield ScheduledFault(at, ProcessFault(role, index, point, seconds))


def _schedule_network_faults(options: SoakOptions, rng: Random) -> Iterator[ScheduledFault]:
    """Yield network faults. Packets are dropped for longer, so that the clients' timeouts also expire."""
    for at in _random_times(options.seconds, max(3.0, options.kill_every * 6), rng):
        kind = rng.choice(_NETWORK_FAULTS)
        max_fault_seconds = min(LONG_FREEZE_SECONDS if kind == "drop_packets" else 3.0, options.seconds / 6)
        seconds = 0.0 if kind == "cut" else round(rng.uniform(0.2, max_fault_seconds), 3)
        yield ScheduledFault(at, NetworkFault(rng.choice(LINKS), kind, seconds))


def _schedule_commands(options: SoakOptions, rng: Random) -> Iterator[ScheduledFault]:
    count = options.disturbance_count
    for number in range(count):
        # A command typically restarts a server. Each run gets its own time slot, so that the system has to recover
        # from each restart separately.
        time_slot = options.seconds * (1 - 2 * _QUIET_FRACTION) / count
        at = options.seconds * _QUIET_FRACTION + time_slot * (number + rng.random() * 0.6)
        yield ScheduledFault(at, RunCommand(number % len(options.disturb)))


def _random_times(seconds: float, mean_interval: float, rng: Random) -> Iterator[float]:
    """Yield random points in time within ``seconds``, 0.5 to 1.5 times ``mean_interval`` apart."""
    at = min(seconds * _QUIET_FRACTION, 2.0)
    last = seconds - at / 2
    while (at := at + rng.uniform(0.5, 1.5) * mean_interval) < last:
        yield round(at, 4)
