"""What is wrong, and how many events are where: the one look that commands, metrics and the page share."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Final, NamedTuple, TypeVar

from sqlalchemy import Connection, Engine

from pillarbox.cdc import sources as log_facts
from pillarbox.db import clock
from pillarbox.db import incidents as notes
from pillarbox.db.engines import Timeouts
from pillarbox.db.errors import mask_database_url
from pillarbox.db.incidents import Incident
from pillarbox.db.inspection import check_schema
from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError, DatabaseBusyError, DatabaseUnavailableError
from pillarbox.ops.diagnose import CAUSES, MANUALLY_CLOSED_CAUSES, diagnose
from pillarbox.ops.facts import Backlog, Facts, Finding
from pillarbox.ops.sql import facts, history, inspect
from pillarbox.ops.sql.backlog import backlog
from pillarbox.ops.sql.locks import LONG, locks
from pillarbox.ops.sql.orphan_watch import known_orphans
from pillarbox.ops.sql.other_schemas import find_schemas_without_relay

T = TypeVar("T")

QUICK: Final = Timeouts(connect=4, statement=4, lock=1)
"""For the engine of a monitor: who asks what is wrong must not wait for what is wrong."""

PATIENCE: Final = 2.0
"""Seconds that a look may lose on parts that fail; then it leaves the rest unread."""

COUNTED: Final = 30_000
"""Receipts are counted up to here."""

STATES: Final = ("PENDING", "PROCESSING", "RETRY", "SENT", "DEAD")
"""The states that are always shown; others (ORPHAN, …) only when something is in them."""

WHY: Final = {
    "PENDING": "committed, wait for a relay",
    "PROCESSING": "may be on their way, under a relay's lease",
    "RETRY": "failed, tried again by themselves",
    "SCHEDULED": "not to be sent before their time",
    "HELD": "wait behind another event of their key or destination: pillarbox holds list",
    "DEAD": "given up, and wait for you: pillarbox dead-letters list",
    "MISPLACED": "in a wrong partition: written with another hash, or another number of partitions",
    "DISCARDED": "given up for good, kept for the record",
}
"""What a person may want to know about the events of a state."""

_FINISHED: Final = ("SENT", "DEAD", "DISCARDED")


class Status(NamedTuple):
    """Findings, the gravest first; deliveries by state (one per event and destination); and the facts behind both.

    ``estimated``: the states that have too many to count. ``counts`` is empty when the tables did not answer.
    """

    findings: list[Finding]
    counts: dict[str, int]
    estimated: frozenset[str]
    facts: Facts

    @property
    def waiting(self) -> int:
        """How many are neither sent nor given up."""
        return sum(count for state, count in self.counts.items() if state not in _FINISHED)

    @property
    def oldest_age(self) -> float | None:
        """Seconds that the oldest unconfirmed delivery has waited; None when none does."""
        return self.facts.backlog.oldest_age if self.facts.backlog else None


class Monitor:
    """Looks at one outbox, and at the inboxes in its database and in others. Needs only the right to read.

    Each look raises DatabaseUnavailableError (PB-004) or one of its kinds when there is no outbox to look at. A part that
    does not answer is left out, and is a finding.
    """

    def __init__(self, engine: Engine, inboxes: Sequence[Engine] = ()) -> None:
        self._engine = engine
        self._inboxes = inboxes

    def status(self) -> Status:
        """Findings and counts."""
        look = _Look(self._engine)
        found = self._facts(look)
        counts: dict[str, int] = look.part("counts", lambda connection: _counts(connection, found.backlog), {})
        found = replace(found, unread={**found.unread, **look.unread})
        estimated = (
            {"PENDING" if one == "READY" else one for one in found.backlog.estimated} if found.backlog else set()
        )
        estimated |= {"SENT"} if counts.get("SENT", 0) > COUNTED else set()
        return Status(diagnose(found), counts, frozenset(estimated), found)

    def backlog(self) -> Backlog:
        """Findings and figures for the metrics; without ``states`` when nothing could be counted."""
        found = self._facts(_Look(self._engine))
        holds: Counter[str] = Counter()
        for one in found.holds:
            holds[one.mode] += one.keys
        return (found.backlog or Backlog({}, {}, None, 0, 0))._replace(
            holds=holds, findings=diagnose(found), log=found.log
        )

    def _facts(self, look: _Look) -> Facts:
        now = Transactions(self._engine, tries=2).read(clock.read)  # twice: the connection may be stale
        look.part("schema", check_schema, None, bears=DatabaseBusyError)
        found = Facts(
            now,
            mode=look.part("mode", facts.mode, "polling"),
            relays=look.part("relays", facts.relays, []),
            notes=look.part("notes", _notes, []),
            minutes=look.part("history", lambda c: history.minutes(c, now - timedelta(hours=1)), []),
            partitions=look.part("partitions", lambda c: facts.partitions(c, now), []),
            backlog=look.part("backlog", backlog, None),
            holds=look.part("holds", facts.holds, []),
            failures=look.part("dead letters", facts.failures, []),
            orphans=look.part("orphans", known_orphans, None),
            schemas_without_relay=look.part("other schemas", find_schemas_without_relay, []),
        )
        if (log := look.part("log", log_facts.stored, None)) is not None:
            found = replace(found, log=look.part("the server's log", partial(log_facts.with_server, found=log), log))
        late = found.backlog and found.count("READY") and (found.backlog.oldest_age or 0.0) > LONG
        if late:
            found = replace(found, written=look.part("rate", lambda c: facts.written(c, now), 0.0))
        if late or look.unread or any(one.state != "working" and one.alive_until > now for one in found.relays):
            found = replace(found, locks=_Look(self._engine, look.unread).part("locks", locks, []))
        return replace(self._with_consumers(found, look), unread=dict(look.unread))

    def _with_consumers(self, found: Facts, look: _Look) -> Facts:
        settled = (one for one in found.notes if (one.kind, one.subject) == (notes.SETTLED, "consumer-dead-letters"))
        within = next((found.age(one.reported_at) for one in settled), None)
        places = {"inbox": look}
        for engine in (one for one in self._inboxes if one.url != self._engine.url):
            name, other = f"inbox {mask_database_url(engine.url)}", _Look(engine, look.unread)
            other.part(name, lambda connection: check_schema(connection, "inbox"), None)
            places |= {} if name in look.unread else {name: other}
        for name, place in places.items():
            aside, doubts = place.part(name, lambda connection: facts.consumers(connection, within), None) or ([], [])
            found = replace(found, set_aside=[*found.set_aside, *aside], in_doubt=[*found.in_doubt, *doubts])
        return found


class _Look:
    """Reads part by part, each once and in a transaction of its own."""

    def __init__(self, engine: Engine, unread: dict[str, str] | None = None) -> None:
        self._tables = Transactions(engine, tries=1)
        self._lost = 0.0
        self._error = ""
        self.unread = {} if unread is None else unread

    def part(
        self,
        name: str,
        read: Callable[[Connection], T],
        otherwise: T,
        bears: type[DatabaseUnavailableError] = DatabaseUnavailableError,
    ) -> T:
        if self._lost < PATIENCE:
            began = time.monotonic()
            try:
                return self._tables.read(read)
            except bears as error:
                self._lost += time.monotonic() - began
                self._error = f"[{error.code}] {error.message}"
        self.unread[name] = self._error
        return otherwise


def acknowledge(connection: Connection, cause: str, *, by: str, reason: str, settled: bool = False) -> None:
    """Say that ``by`` is on the findings of this cause; ``settled``: that they are dealt with, and may go.

    ConfigError (PB-001) for an unknown cause, and for settling one that ends only when it is cured.
    """
    if cause not in CAUSES:
        raise ConfigError(f"There is no cause {cause!r}.", fix=f"Choose from {', '.join(CAUSES)}.")
    if settled and cause not in MANUALLY_CLOSED_CAUSES:
        raise ConfigError(f"{cause} goes by itself once it is cured.", fix=f"See `pillarbox runbook {cause}`.")
    notes.write(connection, notes.SETTLED if settled else notes.ACK, by=by, subject=cause, body=reason)


def _notes(connection: Connection) -> list[Incident]:
    return [
        one
        for kind in (
            notes.DATABASE_REWOUND,
            notes.LOG_INCOMPLETE,
            notes.LOG_RECOVERED,
            notes.BROKER_CHANGED,
            notes.CDC_SKIPPED,
            notes.SETTLED,
            notes.ACK,
        )
        for one in notes.newest(connection, kind, 200)
    ]


def _counts(connection: Connection, waits: Backlog | None) -> dict[str, int]:
    if waits is None:
        return {}
    if waits.estimated:
        found = {"PENDING" if state == "READY" else state: n for state, n in waits.states.items()}
        found["SENT"] = inspect.receipts(connection, COUNTED)
    else:
        found = inspect.overview(connection, COUNTED).counts
    return dict.fromkeys(STATES, 0) | {state: n for state, n in found.items() if n}
