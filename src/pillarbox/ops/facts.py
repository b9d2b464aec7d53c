"""What is known about an outbox at one moment, and what is concluded from it. Moments are the database's, in UTC."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal, NamedTuple

from pillarbox.cdc.sources import LogFacts
from pillarbox.db.incidents import Incident

MOST_DESTINATIONS: Final = 50
OTHER: Final = "(other)"
"""Stands for all destinations beyond MOST_DESTINATIONS: names that are made up per event must fill nothing."""

LATE_SECONDS: Final = 5.0
"""An event that has waited this long is late, and needs a finding to explain it."""

Severity = Literal["critical", "warning", "notice"]
"""Somebody is needed now; somebody is needed; it ends by itself."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is wrong. ``cause`` names its runbook, ``subject`` tells it from others of that cause.

    ``events`` and ``keys`` affected, and ``since``, are None where they are not known. ``evidence`` is word for word.
    ``advice`` says what to do, ``commands`` do it. ``ack``: who is on it.
    """

    cause: str
    severity: Severity
    title: str
    advice: str
    commands: Sequence[str]
    evidence: Sequence[str] = ()
    since: datetime | None = None
    events: int | None = None
    keys: int | None = None
    subject: str = ""
    ack: Incident | None = None


class RelayFacts(NamedTuple):
    """A relay's row. ``heard_at``: when it last settled or renewed; None when it owns nothing."""

    relay_id: str
    host: str
    version: str
    started_at: datetime
    alive_until: datetime
    state: str
    state_since: datetime
    reason: str
    partitions: Sequence[int]
    heard_at: datetime | None


class PartitionFacts(NamedTuple):
    """``owner`` is empty when its lease has ended. ``first_id``: of its first ready row.

    ``oldest``: when that was recorded, or when a scheduled event fell due, whichever is earlier.
    """

    number: int
    owner: str
    leased_until: datetime
    crashes: int
    recovery_max_id: int
    first_id: int | None
    oldest: datetime | None
    under_way: bool = False


class DestinationInfo(NamedTuple):
    """Deliveries that could have been sent, the age of the oldest in seconds, and the keys seen among them."""

    name: str
    waiting: int
    oldest_age: float
    keys: int


class HoldFacts(NamedTuple):
    """The holds of one mode and destination, with the reason and key of one of them."""

    mode: str
    destination: str
    keys: int
    since: datetime
    reason: str
    key: str | None


class Failures(NamedTuple):
    """Deliveries that are DEAD, in RETRY, or wait for the end of an OUTAGE of their destination, for one reason.

    ``event_id`` is that of one of them; None when their events are gone.
    """

    state: str
    destination: str
    event_type: str
    error: str
    events: int
    keys: int
    since: datetime
    event_id: str | None


class Orphans(NamedTuple):
    """Events with neither work nor receipt, their row ids, and when the first was recorded."""

    events: int
    first_id: int
    last_id: int
    since: datetime


class Lock(NamedTuple):
    """A session that others wait for. ``session`` None: the server does not say which. ``end``: SQL that ends it."""

    session: int | None
    who: str
    seconds: float
    statement: str
    end: str


class SetAside(NamedTuple):
    """What a consumer gave up on one source and has not applied since, with the newest reason."""

    consumer: str
    source: str
    events: int
    since: datetime
    reason: str


class InDoubt(NamedTuple):
    """Effects of a consumer of which nobody knows whether they took place."""

    consumer: str
    effects: int
    since: datetime


class Minute(NamedTuple):
    """A row of ``outbox_stats``; ``oldest_age`` in seconds."""

    at: datetime
    destination: str
    waiting: int
    oldest_age: float
    sent: int
    dead: int


class Backlog(NamedTuple):
    """What waits in one outbox: deliveries by state, holds by mode, living relays, unowned partitions.

    ``oldest_age``: seconds since the oldest delivery that is neither sent nor given up was recorded; None: none waits.
    ``estimated``: the states that were not counted row by row. ``findings`` are added for the metrics.
    """

    states: Mapping[str, int]
    holds: Mapping[str, int]
    oldest_age: float | None
    relays: int
    unowned: int
    destinations: Sequence[DestinationInfo] = ()
    estimated: frozenset[str] = frozenset()
    findings: Sequence[Finding] = ()
    log: LogFacts | None = None


@dataclass(frozen=True, slots=True)
class Facts:
    """``unread``: the parts that the database did not give, each with its error; they stand here as empty.

    ``written``: events a second, of late. ``minutes``: the last hour. ``mode``: that of ``outbox_meta``.
    """

    now: datetime
    mode: str = "polling"
    backlog: Backlog | None = None
    relays: Sequence[RelayFacts] = ()
    partitions: Sequence[PartitionFacts] = ()
    holds: Sequence[HoldFacts] = ()
    failures: Sequence[Failures] = ()
    orphans: Orphans | None = None
    log: LogFacts | None = None
    locks: Sequence[Lock] = ()
    notes: Sequence[Incident] = ()
    minutes: Sequence[Minute] = ()
    written: float = 0.0
    set_aside: Sequence[SetAside] = ()
    in_doubt: Sequence[InDoubt] = ()
    schemas_without_relay: Sequence[str] = ()
    unread: Mapping[str, str] = field(default_factory=dict)

    def age(self, moment: datetime | None) -> float:
        """Seconds since then; 0 for None."""
        return 0.0 if moment is None else (self.now - moment).total_seconds()

    def active_relays(self) -> list[RelayFacts]:
        """Return the relays whose registration has not expired."""
        return [relay for relay in self.relays if relay.alive_until > self.now]

    def open_incidents(self, kind: str) -> list[Incident]:
        """Return the incidents of this kind that were recorded after an operator last closed their finding."""
        closed = [note.reported_at for note in self.notes if (note.kind, note.subject) == ("settled", kind)]
        return [note for note in self.notes if note.kind == kind and all(time < note.reported_at for time in closed)]

    def count(self, *states: str) -> int:
        """Deliveries in these states."""
        return sum(self.backlog.states.get(state, 0) for state in states) if self.backlog else 0
