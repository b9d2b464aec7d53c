"""Removing marks, and what is done outside, older than anything that the broker can still deliver; gently."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from sqlalchemy import Connection, Engine, text

from pillarbox.clock import Clock, SystemClock
from pillarbox.db import clock
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import with_paramstyle
from pillarbox.db.schema import inbox_effect
from pillarbox.db.transactions import Transactions
from pillarbox.errors import ConfigError, DatabaseBusyError
from pillarbox.inbox.sql.effect_admin import count_done, remove_done
from pillarbox.logs import get_logger
from pillarbox.retention.policy import Pace
from pillarbox.retention.pruner import Step

log = get_logger("pillarbox.inbox.inbox")

DAY: Final = 86_400.0
HORIZON: Final = 7 * DAY
"""Kafka keeps a message for so long by default (``log.retention.hours`` 168), and may deliver it until then."""

_PAGE: Final = 1_000
_PAGES: Final = 20
_TRIES: Final = 2


@dataclass(frozen=True, slots=True)
class InboxRules:
    """Which marks go. ``keep`` and ``horizon`` are seconds, ``consumer`` None means all of them.

    ``horizon`` is how long after its first delivery an event may come again: the broker's retention, plus what waits in
    retry and dead-letter queues. It is the floor: ``keep`` must be longer, else ConfigError (PB-001). An event whose
    mark is gone is applied again if it still comes.

    >>> InboxRules().keep / DAY
    30.0
    """

    keep: float = 30 * DAY
    horizon: float = HORIZON
    consumer: str | None = None
    batch: int = 500
    rate: float = 0.0
    share: float = 0.5

    def __post_init__(self) -> None:
        if not 0 < self.horizon < self.keep:
            raise ConfigError(
                f"Marks would be kept for {self.keep / DAY:g} days, and the broker may deliver an event again for "
                f"{self.horizon / DAY:g} days.",
                fix="Keep them longer than that; or say that the broker forgets sooner (--redelivery-window), if it does.",
            )
        if self.batch > MAX_BATCH:
            raise ConfigError(f"A batch has at most {MAX_BATCH} marks, got {self.batch}.", fix="Take fewer.")


class InboxPruner:
    """Removes old marks, then old effects that are done, a small batch a step, each in a transaction of its own. For
    one thread. With a ``consumer`` in its rules, the marks of that one only.

    ``step()`` never sleeps: the caller does, for ``pause`` seconds. It walks along each consumer's marks once; ending
    anywhere loses nothing, and several pruners at once only do the same work twice.

        pruner = InboxPruner(relay_engine(url, pool_size=1, timeouts=Timeouts(lock=1)), InboxRules(keep=30 * DAY))
        while not (step := pruner.step()).finished:
            stopping.wait(step.pause)

    Raises what :class:`.Transactions` raises, except DatabaseBusyError, which only makes it pause.
    """

    def __init__(self, engine: Engine, rules: InboxRules, *, clock: Clock | None = None, dry: bool = False) -> None:
        self._rules = rules
        self._tables = Transactions(engine, tries=_TRIES)
        self._clock = clock or SystemClock()
        self._pace = Pace(batch=rules.batch, rate=0.0 if dry else rules.rate, share=1.0 if dry else rules.share)
        self._dry = dry
        self._consumer = rules.consumer
        self._after = ""
        self._marks_over = False
        self._over = False
        self.removed: dict[str, int] = {}
        """Marks removed so far (with ``dry``: that would be), by consumer."""
        self.effects_removed = 0
        """The same of effects."""

    def step(self) -> Step:
        """Remove one batch; see the class."""
        try:
            began = self._clock.monotonic()
            removed = self._effects() if self._marks_over else self._batch()
        except DatabaseBusyError as error:
            log.info("the database is busy, pausing: %s", error.message)
            return Step(0, self._pace.after_conflict())
        return Step(removed, self._pace.after(removed, self._clock.monotonic() - began), self._over)

    def _batch(self) -> int:
        consumer = self._consumer or self._next("")
        if consumer is None:
            return 0
        old, last = self._tables.read(partial(self._walk, consumer))
        count = len(old)
        if old and not self._dry:
            count = self._tables.write(lambda c: remove(c, consumer, old, self._rules.keep))
        self.removed[consumer] = self.removed.get(consumer, 0) + count
        if last is not None:
            self._after = last
        else:
            self._next(consumer)
        return count

    def _walk(self, consumer: str, connection: Connection) -> tuple[list[str], str | None]:
        """Old marks for a batch, and where to go on; None at this consumer's end."""
        after = self._after
        for _ in range(_PAGES):
            found = marks_after(connection, consumer, after, _PAGE, self._rules.keep)
            if len(found.old) > self._pace.batch:
                batch = found.old[: self._pace.batch]
                return batch, batch[-1]
            if found.old or found.last is None:
                return found.old, found.last
            after = found.last
        return [], after

    def _next(self, consumer: str) -> str | None:
        """Go on with the consumer behind this one."""
        self._after = ""
        self._consumer = None
        if self._rules.consumer is None:
            self._consumer = self._tables.read(lambda c: next_consumer(c, consumer))
        self._marks_over = self._consumer is None
        self._over = self._marks_over and self._rules.consumer is not None
        return self._consumer

    def _effects(self) -> int:
        if self._over or not self._tables.read(lambda c: has_table(c, inbox_effect.name)):  # an inbox of revision 0001
            self._over = True
            return 0
        if self._dry:
            self._over = True
            removed = self._tables.read(lambda c: count_done(c, self._rules.keep))
        else:
            removed = self._tables.write(lambda c: remove_done(c, self._rules.keep, self._pace.batch))
            self._over = removed == 0
        self.effects_removed += removed
        return removed


# JOINED Taking old marks out of the inbox, by whole primary keys, along the primary key.
# JOINED
# JOINED ``applied_at`` has no index: it would cost every mark, and a run that removes once a day can walk. With time-ordered
# JOINED event ids (Pillarbox's own) the old marks of a consumer are beside each other.
MAX_BATCH: Final = 1_000
"""Marks of one statement."""


class Marks(NamedTuple):
    """A stretch of one consumer's marks: the old ones, and the last id of the stretch (None: it was the end)."""

    old: list[str]
    last: str | None


def next_consumer(connection: Connection, after: str) -> str | None:
    """The first consumer behind this one in the order of the key; None at the end."""
    sql = text("SELECT MIN(consumer) FROM inbox_event WHERE consumer > :after")
    found: str | None = connection.execute(sql, {"after": after}).scalar()
    return found


def marks_after(connection: Connection, consumer: str, after: str, limit: int, keep: float) -> Marks:
    """The next ``limit`` marks behind the event id ``after``; old are those applied more than ``keep`` seconds ago."""
    is_old = f"applied_at < {clock.after(connection, f'{-keep:.3f}')}"
    sql = text(
        f"SELECT event_id, CASE WHEN {is_old} THEN 1 ELSE 0 END FROM inbox_event"
        " WHERE consumer = :consumer AND event_id > :after ORDER BY event_id LIMIT :limit"
    )
    rows = connection.execute(sql, {"consumer": consumer, "after": after, "limit": limit}).all()
    return Marks([row[0] for row in rows if row[1]], rows[-1][0] if len(rows) == limit else None)


def remove(connection: Connection, consumer: str, event_ids: Sequence[str], keep: float) -> int:
    """Delete these marks, if they are still older than ``keep`` seconds; returns how many there were."""
    if not event_ids:
        return 0
    name, style = connection.dialect.name, connection.dialect.paramstyle
    is_old = f"applied_at < {clock.after(connection, f'{-keep:.3f}')}".replace("\\:", ":")
    if name == "postgresql":
        sql = f"DELETE FROM inbox_event WHERE consumer = ? AND event_id = ANY(CAST(? AS varchar[])) AND {is_old}"
        return connection.exec_driver_sql(with_paramstyle(sql, style), (consumer, list(event_ids))).rowcount
    if name == "sqlite":
        sql = f"DELETE FROM inbox_event WHERE consumer = ? AND event_id IN ({_marks(event_ids)}) AND {is_old}"
        return connection.exec_driver_sql(with_paramstyle(sql, style), (consumer, *event_ids)).rowcount
    # Looked up key by key: a range would wait for, or lock, the marks that consumers are making in between.
    listed = " UNION ALL ".join(["SELECT ? AS event_id", *["SELECT ?"] * (len(event_ids) - 1)])
    sql = (
        f"DELETE e FROM ({listed}) AS k STRAIGHT_JOIN inbox_event AS e FORCE INDEX (PRIMARY)"
        f" ON e.consumer = ? AND e.event_id = k.event_id WHERE e.{is_old}"
    )
    return connection.exec_driver_sql(with_paramstyle(sql, style), (*event_ids, consumer)).rowcount


def _marks(items: Sequence[str]) -> str:
    return ", ".join("?" * len(items))
