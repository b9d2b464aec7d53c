"""Replay, discard or release the failures of the relay, or of one consumer.

An action has two steps. `take_snapshot` records which failures match, so that the operator can confirm them. `apply`
then changes exactly those. Events that fail after the snapshot, or whose error no longer fits what was
shown, are left out.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from itertools import islice
from typing import Any, Final, Literal, NamedTuple

from sqlalchemy import Connection

from pillarbox.core.inbox.sql import operator_actions
from pillarbox.core.relay.sql.repair import changes as repair_sql
from pillarbox.core.relay.sql.repair import failures as relay_failures
from pillarbox.core.relay.sql.repair.failures import PAGE_SIZE, FailureRow
from pillarbox.db import clock as database_clock
from pillarbox.db.clock import aware
from pillarbox.db.connections.transactions import Transactions
from pillarbox.db.sql.deliveries import read_deliveries
from pillarbox.db.sql.events import get_by_row_ids
from pillarbox.events.partitions import UNORDERED
from pillarbox.ops.repair.outcomes import CHANGED, RUNNING, Changes, explain_in_consumer, explain_in_relay
from pillarbox.ops.sql import consumer_failures, consumer_states, inbox
from pillarbox.ops.sql.consumer_failures import ConsumerFailureRow
from pillarbox.ops.sql.failure_groups import FailureSummary, Grouper, Selection, fits, hash_shown, iter_rows, summarize
from pillarbox.ops.sql.failures import Owner
from pillarbox.ops.sql.retention import count_old_events
from pillarbox.support.process.clock import Clock, SystemClock

Action = Literal["replay", "discard", "release"]
"""A replay gives a dead letter a new set of attempts, and makes a retry due now. A discard ends all attempts. A release
lets the later events of a key overtake its dead letter."""

BATCH_SIZE: Final = 200
"""The maximum number of failures changed in one transaction."""

REPLAY_RATE: Final = 500.0
"""The default number of replays per second."""

_POLL_INTERVAL: Final = 0.2


class Unfinished(NamedTuple):
    """A replayed event that has not succeeded. `has_failed` is False while it still waits for its attempt."""

    event_id: str
    state: str
    error: str | None
    has_failed: bool


@dataclass(frozen=True, slots=True)
class RelayFailureSnapshot:
    """A fixed set of the relay's failures, stored compactly (11 bytes each). It supports `len` and slicing.

    Attributes:
        was_dead: For each failure, 1 if it was a dead letter, and 0 if it was being retried or held.
        shown: The errors that the operator confirms, from `hash_shown`.
        last_failed_at: The time of the latest failure in the set. To continue an interrupted action, even in another
            process, pass this time to `take_snapshot`. The new snapshot then excludes later failures.
        possibly_delivered: The number of events that the broker may have received, because it did not respond to
            an attempt.
        old_events: The number of events that consumers may have pruned from their inboxes.
    """

    row_ids: Sequence[int] = field(repr=False)
    destination_nos: Sequence[int] = field(repr=False)
    was_dead: Sequence[int] = field(repr=False)
    shown: frozenset[str] = field(repr=False)
    last_failed_at: datetime | None
    possibly_delivered: int = 0
    old_events: int = 0

    @classmethod
    def of(cls, connection: Connection, rows: Iterable[FailureRow], grouper: Grouper) -> RelayFailureSnapshot:
        """Record the rows, and add them to `grouper`."""
        row_ids = array("q")
        destination_nos = array("h")
        was_dead = array("b")
        remaining = iter(rows)
        last_failed_at = None
        possibly_delivered = 0
        old_events = 0

        while page := list(islice(remaining, PAGE_SIZE)):
            row_ids.extend(row.id for row in page)
            destination_nos.extend(row.destination_no for row in page)
            was_dead.extend(row.state == "DEAD" for row in page)
            for row in page:
                grouper.add(summarize(row))

            latest = aware(max(row.error_at for row in page))
            last_failed_at = max(latest, last_failed_at or latest)
            possibly_delivered += relay_failures.count_possibly_delivered(connection, page)
            old_events += count_old_events(connection, (row.id for row in page))

        return cls(
            row_ids=row_ids,
            destination_nos=destination_nos,
            was_dead=was_dead,
            shown=hash_shown(grouper.result()),
            last_failed_at=last_failed_at,
            possibly_delivered=possibly_delivered,
            old_events=old_events,
        )

    def __len__(self) -> int:
        return len(self.row_ids)

    def __getitem__(self, part: slice) -> RelayFailureSnapshot:
        return replace(
            self, row_ids=self.row_ids[part], destination_nos=self.destination_nos[part], was_dead=self.was_dead[part]
        )

    def apply(self, connection: Connection, action: Action, by: str, reason: str) -> Changes:
        """Change the rows that are still the same failure."""
        delivery_ids = list(zip(self.row_ids, self.destination_nos, strict=True))
        was_dead = dict(zip(delivery_ids, self.was_dead, strict=True))
        rows = []
        states = {}
        for row in relay_failures.read_by_row_ids(connection, self.row_ids):
            delivery_id = (row.id, row.destination_no)
            if delivery_id not in was_dead:
                continue

            if not fits(summarize(row), self.shown):
                states[delivery_id] = CHANGED
            elif _is_same_failure(row, was_dead[delivery_id], self.last_failed_at):
                rows.append(row)

        # This comes first, because discarding a failure makes its hold due.
        held_in_flight = repair_sql.find_being_drained(connection, [row for row in rows if row.state == "HELD"])
        changes = {
            "replay": repair_sql.replay_rows,
            "discard": repair_sql.discard_rows,
            "release": repair_sql.release_rows,
        }
        changed = changes[action](connection, rows, by=by, reason=reason)

        changed_ids = {(row.id, row.destination_no) for row in changed}
        skipped = explain_in_relay(connection, [key for key in delivery_ids if key not in changed_ids], states)
        in_flight = repair_sql.find_being_retried(connection, changed) if action == "discard" else []
        in_flight += [row for row in held_in_flight if (row.id, row.destination_no) in changed_ids]
        return Changes(len(changed), skipped, [row.name for row in in_flight], [row.name for row in changed])

    def read_first(self, connection: Connection, replayed_at: datetime) -> Unfinished | None:
        """Return the state of the first event after its replay, or None if it has succeeded."""
        deliveries = read_deliveries(connection, get_by_row_ids(connection, [self.row_ids[0]]))
        first = next((state for state in deliveries if state.destination_no == self.destination_nos[0]), None)
        if first is None or first.state == "SENT":  # None: the event was published and has already been pruned.
            return None

        has_failed = first.state == "DEAD" or (first.state == "RETRY" and (first.at or replayed_at) > replayed_at)
        return Unfinished(first.event.event_id, first.state, first.error, has_failed)


@dataclass(frozen=True, slots=True)
class ConsumerSnapshot:
    """Like `RelayFailureSnapshot`, for a consumer's failures."""

    consumer: str
    event_ids: Sequence[str] = field(repr=False)
    was_dead: Sequence[int] = field(repr=False)
    shown: frozenset[str] = field(repr=False)
    last_failed_at: datetime | None
    possibly_delivered: int = 0  # The inbox prevents duplicates.
    old_events: int = 0  # The records and effects of a parked event are never pruned.

    @classmethod
    def of(cls, consumer: str, rows: Iterable[ConsumerFailureRow], grouper: Grouper) -> ConsumerSnapshot:
        failures = {}
        for row in rows:
            failures[row.event_id] = (row.state == "DEAD", row.error_at)
            grouper.add(summarize(row))

        return cls(
            consumer,
            event_ids=list(failures),
            was_dead=[int(is_dead) for is_dead, _ in failures.values()],
            shown=hash_shown(grouper.result()),
            last_failed_at=max((at for _, at in failures.values() if at), default=None),
        )

    def __len__(self) -> int:
        return len(self.event_ids)

    def __getitem__(self, part: slice) -> ConsumerSnapshot:
        return replace(self, event_ids=self.event_ids[part], was_dead=self.was_dead[part])

    def apply(self, connection: Connection, action: Action, by: str, reason: str) -> Changes:
        """Change the events that are still the same failure, unless their handlers may be running."""
        was_dead = dict(zip(self.event_ids, self.was_dead, strict=True))
        rows = consumer_failures.lock_rows(connection, self.consumer, self.event_ids)
        may_run = [row for row in rows if row.state != "DEAD"]
        claimed = operator_actions.find_claimed(connection, self.consumer, {row.key_hash for row in may_run})
        skipped = {row.event_id: CHANGED for row in rows if not fits(summarize(row), self.shown)}
        skipped |= {row.event_id: RUNNING for row in may_run if row.key_hash in claimed}

        rows = [row for row in rows if row.event_id not in skipped]
        rows = [row for row in rows if _is_same_failure(row, was_dead[row.event_id], self.last_failed_at)]
        dead = [row.event_id for row in rows if row.state == "DEAD"]
        retrying = [row.event_id for row in rows if row.state == "RETRY"]

        act = partial(operator_actions.act, connection, self.consumer, by=operator_actions.Operator(by, reason))
        if action == "replay":
            changed = {*act(dead, "replay"), *act(retrying, "retry")}
        elif action == "release":
            changed = set(act([row.event_id for row in rows if row.key_hash < UNORDERED], "release"))
        else:
            changed = set(act([row.event_id for row in rows], "discard"))

        unchanged = [event_id for event_id in self.event_ids if event_id not in changed]
        explained = explain_in_consumer(connection, self.consumer, unchanged, skipped)
        return Changes(len(changed), explained, [], [event_id for event_id in self.event_ids if event_id in changed])

    def read_first(self, connection: Connection, replayed_at: datetime) -> Unfinished | None:
        event_id = self.event_ids[0]
        rows = consumer_failures.read_rows(connection, self.consumer, [event_id])
        if not rows:
            new_id = consumer_failures.find_new_id(connection, self.consumer, event_id)
            if new_id:
                event_id = new_id
                rows = consumer_failures.read_rows(connection, self.consumer, [new_id])

        if rows:
            row = rows[0]
            # The first failure is the result, because the consumer would retry the event for hours.
            has_failed = row.state == "DEAD" or _failed_after(row, replayed_at)
            return Unfinished(event_id, row.state, row.error, has_failed)

        if consumer_states.is_discarded(connection, self.consumer, event_id):
            return Unfinished(event_id, "DISCARDED", None, has_failed=False)
        if not inbox.has_applied_any(connection, self.consumer, [event_id]):
            return Unfinished(event_id, "DROPPED", None, has_failed=False)
        return None


FailureSnapshot = RelayFailureSnapshot | ConsumerSnapshot


def _is_same_failure(row: FailureRow | ConsumerFailureRow, was_dead: int, last_failed_at: datetime | None) -> bool:
    """Return True if the row is still the failure that the snapshot has recorded.

    A retry is expected to fail again. A dead letter changes only if another operator has acted on it.
    """
    return not was_dead or (row.state == "DEAD" and not _failed_after(row, last_failed_at))


def _failed_after(row: FailureRow | ConsumerFailureRow | FailureSummary, cutoff: datetime | None) -> bool:
    return cutoff is not None and row.error_at is not None and aware(row.error_at) > cutoff


def take_snapshot(
    owner: Owner,
    selection: Selection,
    *,
    dead_by: datetime | None = None,
    only: Callable[[FailureSummary], bool] | None = None,
    with_held: bool = False,
) -> tuple[FailureSnapshot, Grouper]:
    """Record the owner's selected failures, and group them by error.

    With `dead_by`, include only the events that had become dead letters by that time. With `only`, include only the
    failures for which that function returns True. `with_held` adds the events that are held behind the failures.
    They come first, so that a discard does not let them run.
    """

    def is_wanted(failure: FailureSummary) -> bool:
        if dead_by is not None and (failure.state != "DEAD" or _failed_after(failure, dead_by)):
            return False
        return only is None or only(failure)

    def read(connection: Connection) -> tuple[FailureSnapshot, Grouper]:
        rows = (row for row in iter_rows(connection, owner.name, selection) if is_wanted(summarize(row)))
        return record_rows(connection, owner.name, prepend_held(connection, rows) if with_held else rows)

    return owner.transactions.read(read)


def record_rows(connection: Connection, consumer: str | None, rows: Iterable[Any]) -> tuple[FailureSnapshot, Grouper]:
    """Return a snapshot of these rows of a consumer or of the relay, and their groups."""
    grouper = Grouper()
    if consumer is None:
        return RelayFailureSnapshot.of(connection, rows, grouper), grouper
    return ConsumerSnapshot.of(consumer, rows, grouper), grouper


def prepend_held(connection: Connection, rows: Iterable[Any]) -> Iterator[Any]:
    """Yield the events that are held behind these failures, and then the failures."""
    failures = list(rows)
    seen = set[object]()  # Several failures can have the same key.
    for failure in failures:
        queries = relay_failures if isinstance(failure, FailureRow) else consumer_failures
        held = [row for row in queries.read_held_behind(connection, failure) if row not in seen]
        seen.update(held)
        yield from held
    yield from failures


def apply(
    transactions: Transactions,
    snapshot: FailureSnapshot,
    action: Action,
    *,
    by: str,
    reason: str,
    rate: float = 0.0,
    clock: Clock | None = None,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[Changes]:
    """Change up to `rate` failures per second (0 means no limit), yielding the result of each committed batch.

    A dead letter that another operator has replayed or discarded in the meantime is skipped, even if it has failed
    again. If the caller stops iterating early, the committed batches stay changed.

    Raises:
        ConfigError: `by` is empty or too long (PB-001).
    """
    repair_sql.check_operator_name(by)
    clock = clock or SystemClock()
    size = BATCH_SIZE if rate <= 0 else max(1, min(BATCH_SIZE, int(rate)))

    for start in range(0, len(snapshot), size):
        batch = snapshot[start : start + size]
        started = clock.monotonic()  # The rate is applied per batch, so a slow batch is not followed by a burst.
        changes = transactions.write(partial(batch.apply, action=action, by=by, reason=reason))
        yield changes
        if changes.changed and rate > 0:
            sleep(max(0.0, started + changes.changed / rate - clock.monotonic()))


def replay_first(
    transactions: Transactions, snapshot: FailureSnapshot, timeout: float, *, by: str, reason: str
) -> tuple[Changes, Unfinished | None]:
    """Replay only the first event (a canary), and wait up to `timeout` seconds until it succeeds or fails.

    Returns:
        The result of the replay, and the event's state unless it was published or processed.
    """
    replayed_at = transactions.read(database_clock.read)
    deadline = time.monotonic() + timeout
    replayed = next(apply(transactions, snapshot[:1], "replay", by=by, reason=reason))

    while True:
        first = transactions.read(partial(snapshot.read_first, replayed_at=replayed_at))
        if first is None or first.has_failed or first.state in ("DISCARDED", "DROPPED") or time.monotonic() > deadline:
            return replayed, first
        time.sleep(_POLL_INTERVAL)
