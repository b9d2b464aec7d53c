"""What a soak is asked to do, and what is therefore done to whom, and when: a pure function of options and seed.

What comes of it depends on the machine: a process that is just starting when its kill is due is not there to be killed,
and another one of its role takes its place. The report says what was really done.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final, Literal

from pillarbox.errors import ConfigError
from pillarbox_lab.model import Model

RoleName = Literal["relay", "consumer", "writer"]

MOST_EVENTS = 2_000_000
"""More do not fit into the memory of the balance, which keeps every event until the end."""


@dataclass(frozen=True, slots=True)
class SoakOptions:
    """All times in seconds. Without ``database`` and ``broker``: SQLite files and an embedded log.

    ``kill_every`` is the mean time from one SIGKILL to the next, over all roles. Frozen processes and broken links come
    beside them, at a pace that follows it. ``disturb`` are commands (words as in a shell, but no shell runs them) that
    are run one after the other at random moments, each with ``disturb_deadline``, ``disturb_times`` in all (None: one
    a minute, and each command once at least). ``rate`` is events per second. ``keys`` is how many aggregates there are;
    ``withdrawn`` the share of transactions that are rolled back on purpose, after their events were written.
    ``drain`` bounds the time from the last fault until everything has been sent and applied. ``kafka_via`` puts proxies
    before Kafka's brokers (``advertised=real`` of each): only so can its links be broken.
    ``source``: polling, or the database's log.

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
    withdrawn: float = 0.08
    seed: int = 7
    disturb: tuple[str, ...] = ()
    disturb_deadline: float = 120.0
    disturb_times: int | None = None
    drain: float = 180.0
    kafka_via: str | None = None
    out: Path | None = None
    source: str = "polling"

    def __post_init__(self) -> None:
        if not 1 <= self.seconds <= 24 * 3600 or not 0.1 <= self.kill_every <= 3600:
            raise ConfigError("A soak takes 1 second to 24 hours, and kills every 0.1 to 3600 seconds.")
        if not (1 <= self.relays <= 32 and 1 <= self.consumers <= 32 and 1 <= self.writers <= 32):
            raise ConfigError("A soak takes 1 to 32 processes of each role.")
        if not 1 <= self.keys <= 10_000 or not 0 <= self.withdrawn < 1 or self.rate <= 0:
            raise ConfigError("A soak takes 1 to 10,000 keys, a withdrawn share below 1 and a positive rate.")
        if self.rate * self.seconds > MOST_EVENTS:
            raise ConfigError(
                f"{self.rate:g} events per second for {self.seconds:g} s are more than {MOST_EVENTS:,} events.",
                fix="Lower --rate or --minutes.",
            )
        if self.drain <= 0 or self.disturb_deadline <= 0 or (self.disturb_times or 0) < 0:
            raise ConfigError("Deadlines are positive, and the number of disturbances is not negative.")

    @property
    def kills(self) -> int:
        """How many kills fit into the time."""
        return max(1, int(self.seconds / self.kill_every))

    @property
    def members(self) -> dict[RoleName, int]:
        """How many processes each role has."""
        return {"relay": self.relays, "consumer": self.consumers, "writer": self.writers}

    @property
    def disturbances(self) -> int:
        """How often one of the commands is run."""
        if not self.disturb:
            return 0
        wanted = max(len(self.disturb), int(self.seconds // 60))
        return wanted if self.disturb_times is None else self.disturb_times


LinkName = Literal["shop", "consumers", "broker"]
LinkFault = Literal["cut", "freeze", "lose answers", "half open", "refuse"]

POINTS: Final[dict[RoleName, tuple[str, ...]]] = {
    "relay": ("relay.after-claim", "relay.after-confirm", "relay.after-settle"),
    "consumer": ("consumer.received", "consumer.after-handler", "consumer.after-commit", "consumer.after-ack"),
    "writer": ("outbox.before-commit", "outbox.after-commit"),
}
"""Where in its work a process of each role can be hit: the product's own fault points."""

LINKS: Final[tuple[LinkName, ...]] = ("shop", "consumers", "broker")

_SHARE: Final[dict[RoleName, float]] = {"relay": 0.45, "consumer": 0.35, "writer": 0.2}
_AT_A_POINT: Final = 0.7
_FAULTS: Final[Sequence[LinkFault]] = ("cut", "freeze", "lose answers", "lose answers", "half open", "refuse")
PAST_TIMEOUTS: Final = 25.0
"""Seconds. The servers end the sessions of a process that is frozen for so long, and give its locks to others."""

_LULL: Final = 0.05  # of the time at either end: something has to be under way, and the last fault has to be over


class HitProcess(Model, frozen=True):
    """SIGKILL, at the next passage of ``point``, or wherever the process is when ``point`` is None.

    With ``seconds`` likewise SIGSTOP, and SIGCONT after them: longer than a lease in about half of the cases.
    """

    role: RoleName
    index: int
    point: str | None
    seconds: float | None = None

    @property
    def what(self) -> Literal["kill", "freeze"]:
        """In a word."""
        return "kill" if self.seconds is None else "freeze"


class BreakLink(Model, frozen=True):
    """A network fault on the way to a server, over after ``seconds`` (a cut is over at once)."""

    link: LinkName
    how: LinkFault
    seconds: float


class RunCommand(Model, frozen=True):
    """Run the command with this number."""

    command: int


SoakFault = HitProcess | BreakLink | RunCommand


class Due(Model, frozen=True):
    """A fault and its moment, in seconds from the beginning of the load."""

    at: float
    fault: SoakFault


def schedule(options: SoakOptions) -> tuple[Due, ...]:
    """All faults of a soak, in the order of their moments.

    >>> schedule(SoakOptions(seconds=60, seed=1)) == schedule(SoakOptions(seconds=60, seed=1))
    True
    """
    longest = min(7.0, options.seconds / 4)
    # One stream of chance for each kind: another option for one of them leaves the others as they were.
    streams = [
        _hits(options, Random(f"{options.seed} kills"), options.kill_every),
        _hits(options, Random(f"{options.seed} freezes"), max(1.5, options.kill_every * 4), longest=longest),
        _links(options, Random(f"{options.seed} links")),
        _commands(options, Random(f"{options.seed} disturbances")),
    ]
    return tuple(sorted((due for stream in streams for due in stream), key=lambda due: due.at))


def _hits(options: SoakOptions, dice: Random, every: float, *, longest: float | None = None) -> Iterator[Due]:
    for number, at in enumerate(_moments(options.seconds, every, dice), start=1):
        (role,) = dice.choices(tuple(_SHARE), tuple(_SHARE.values()))
        seconds = None if longest is None else round(dice.uniform(0.3, longest), 3)
        if longest is not None and options.seconds >= 4 * PAST_TIMEOUTS and number % 10 == 0:
            seconds = PAST_TIMEOUTS
        index = dice.randrange(options.members[role])
        yield Due(
            at, HitProcess(role, index, dice.choice(POINTS[role]) if dice.random() < _AT_A_POINT else None, seconds)
        )


def _links(options: SoakOptions, dice: Random) -> Iterator[Due]:
    longest = min(3.0, options.seconds / 6)
    for at in _moments(options.seconds, max(3.0, options.kill_every * 6), dice):
        how = dice.choice(_FAULTS)
        seconds = 0.0 if how == "cut" else round(dice.uniform(0.2, longest), 3)
        yield Due(at, BreakLink(dice.choice(LINKS), how, seconds))


def _commands(options: SoakOptions, dice: Random) -> Iterator[Due]:
    count = options.disturbances
    for number in range(count):
        # Evenly spread, each at random within its share of the time: two restarts on top of one another test less.
        share = options.seconds * (1 - 2 * _LULL) / count
        at = options.seconds * _LULL + share * (number + dice.random() * 0.6)
        yield Due(at, RunCommand(number % len(options.disturb)))


def _moments(seconds: float, mean: float, dice: Random) -> Iterator[float]:
    """About ``seconds / mean`` of them, at distances from half to one and a half of the mean."""
    at = min(seconds * _LULL, 2.0)
    last = seconds - at / 2
    while (at := at + dice.uniform(0.5, 1.5) * mean) < last:
        yield round(at, 4)
