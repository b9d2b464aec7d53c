"""The thread in which a relay builds events, and the choice of that relay.

The relay with the lease of partition 0 builds. If it lacks the application's code, another relay does, even on standby.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final

from pillarbox.core.rows.builder import LOCKED_PAUSE_SECONDS, Builder
from pillarbox.core.rows.gaps import GapDetector
from pillarbox.core.rows.installation import require_triggers
from pillarbox.core.rows.sql.tables import first_priority_sql
from pillarbox.db.connections import listener
from pillarbox.db.connections.credentials import Database
from pillarbox.db.markers import Priority
from pillarbox.db.migrations.triggers.postgres import CAN_NOTIFY_SQL, CHANNEL_SQL
from pillarbox.db.outages import OutageTracker
from pillarbox.db.raw_sql import execute
from pillarbox.errors import MigrationLockedError, TriggersMissingError
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.cpu_budget import UNLIMITED, CpuBudget
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.rows")

PAUSE_FACTOR: Final = 1.0
"""A batch of a check or a backfill is followed by a pause of this many times its duration."""

_RENEW_SECONDS: Final = 5.0
_TAKEOVER_SECONDS: Final = 15.0
_VERIFY_SECONDS: Final = 60.0
_RETRY_SECONDS: Final = 5.0
_MIN_POLL_SECONDS: Final = 0.01
_POLL_SECONDS: Final = 0.05
_POLL_SECONDS_WITH_NOTIFICATIONS: Final = 0.5
_STOP_SECONDS: Final = 0.5  # It is safe to abandon a batch.


@dataclass(eq=False)
class _Schedule:
    """When each task of a publication is next due, in monotonic seconds."""

    builder: Builder
    outage: OutageTracker
    gaps: GapDetector
    is_ours: bool = False
    claim_at: float = 0.0
    verify_at: float = 0.0
    retry_at: float = 0.0
    turns: list[Priority] = field(default_factory=lambda: [each for each in Priority if each is not Priority.LIVE])


class BackgroundBuilder:
    """Builds the events of an outbox's publications.

    Args:
        builders: One for each publication. They share a `RowDatabase`.
        relay_id: The name under which this process claims them.
        database: The database whose notifications wake the thread.
    """

    def __init__(self, builders: Sequence[Builder], relay_id: str, database: Database) -> None:
        self._schedules = []  # In the order in which they get a background batch.
        for builder in builders:
            outage = OutageTracker(log, f"the publication {builder.name}", "its tables", time.monotonic)
            self._schedules.append(_Schedule(builder, outage, GapDetector(builder.publication)))

        self._background_at = 0.0
        self._rows = builders[0].database
        self._relay_id = relay_id
        self._database = database
        self._woken = threading.Event()
        self._can_notify = False
        self._was_leader = False

    @contextmanager
    def running(self, is_leader: Callable[[], bool] = bool, budget: CpuBudget = UNLIMITED) -> Iterator[None]:
        """Build until the block ends. Errors are logged, and do not affect publishing."""
        stopping = threading.Event()
        thread = create_thread(target=self._run, args=(is_leader, budget, stopping), name="pillarbox-rows", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            self._woken.set()
            thread.join(_STOP_SECONDS)

    def build_all(self, priorities: Sequence[Priority], is_stopping: Callable[[], bool]) -> bool:
        """Build in the calling thread, for ``--until-empty``. Return True if there was anything to do."""
        has_built = False
        try:
            for schedule in self._schedules:
                with self._reporting_errors(schedule):
                    self._claim(schedule, is_leader=True)
                    has_built |= schedule.builder.build_all(priorities, is_stopping)
                    schedule.outage.record_success()
        finally:
            self._leave()
        return has_built

    def describe_unbuilt(self) -> str:
        """Return why `build_all` has left rows without their events, or an empty string."""
        for schedule in self._schedules:
            if schedule.outage.reason or schedule.builder.last_failure:
                return f"rows of {schedule.builder.name} have no event, see the log and `pillarbox status`"
        return ""

    def _run(self, is_leader: Callable[[], bool], budget: CpuBudget, stopping: threading.Event) -> None:
        while not stopping.is_set():
            self._claim_due(is_leader())
            if self._list_ours():
                channel = self._rows.naming(CHANNEL_SQL)
                with listener.subscribe(self._database, channel, lambda _: self._woken.set()) as subscription:
                    self._build_while_ours(is_leader, budget, stopping, subscription)
            else:
                self._rows.disconnect()
                stopping.wait(_POLL_SECONDS_WITH_NOTIFICATIONS)

        self._leave()

    def _build_while_ours(
        self,
        is_leader: Callable[[], bool],
        budget: CpuBudget,
        stopping: threading.Event,
        subscription: listener.ChannelSubscription,
    ) -> None:
        active_at = time.monotonic()
        while self._list_ours() and not stopping.is_set():
            if self._woken.is_set():  # Only one of several concurrent writers notifies, so poll again soon.
                self._woken.clear()
                active_at = time.monotonic()

            with budget.charging():
                due_at = self._step()
            budget.pause()

            now = time.monotonic()
            if due_at == 0:
                active_at = now
            max_pause = _POLL_SECONDS_WITH_NOTIFICATIONS if subscription.channel and self._can_notify else _POLL_SECONDS
            self._woken.wait(min(due_at - now, max(now - active_at, _MIN_POLL_SECONDS), max_pause))
            self._claim_due(is_leader())

    def _list_ours(self) -> list[_Schedule]:
        return [schedule for schedule in self._schedules if schedule.is_ours]

    def _find_busy(self) -> dict[_Schedule, int]:
        """Return the first priority of each publication that has markers. An idle relay runs only this query."""
        ours = self._list_ours()
        firsts = [
            f"{Priority.LIVE:d}" if each.builder.has_backlog else first_priority_sql(each.builder.name) for each in ours
        ]
        with self._reporting_errors(*ours), self._rows.begin("read") as connection:
            can_notify = CAN_NOTIFY_SQL if connection.dialect.name == "postgresql" else "0"
            sql = f"SELECT {can_notify}, {', '.join(firsts)}"
            self._can_notify, *priorities = execute(connection, self._rows.naming(sql)).one()
            return {schedule: first for schedule, first in zip(ours, priorities, strict=True) if first is not None}
        return {}

    def _claim_due(self, is_leader: bool) -> None:
        has_become_leader = is_leader and not self._was_leader
        self._was_leader = is_leader
        for schedule in self._schedules:
            if has_become_leader or time.monotonic() >= schedule.claim_at:
                with self._reporting_errors(schedule):
                    self._claim(schedule, is_leader)
                    schedule.outage.record_success()

    def _step(self) -> float:
        """Build each publication's live batch, and one background batch. Return when more is due, or 0 for at once."""
        busy = self._find_busy()
        due_at = math.inf
        for schedule, first in busy.items():
            if first == Priority.LIVE:
                is_locked = self._build(schedule, Priority.LIVE) is None
                due_at = min(due_at, time.monotonic() + LOCKED_PAUSE_SECONDS if is_locked else 0.0)

        if busy and time.monotonic() >= self._background_at:
            started_at = time.monotonic()
            if not any(self._build_background(schedule) for schedule in busy if schedule.is_ours):
                return due_at

            now = time.monotonic()
            self._background_at = now + PAUSE_FACTOR * (now - started_at)

        return min(due_at, self._background_at) if busy else due_at

    def _build_background(self, schedule: _Schedule) -> bool:
        """Build a batch of the priority whose turn it is. Return False if none is due, or if its tables are locked."""
        waiting = set()
        with self._reporting_errors(schedule):
            waiting = schedule.builder.find_priorities(schedule.turns)
        if time.monotonic() < schedule.retry_at:
            waiting.discard(Priority.FAILED)
        if not waiting:
            return False

        priority = min(waiting, key=schedule.turns.index)
        schedule.turns.sort(key=lambda each: each is priority)
        self._schedules.sort(key=lambda each: each is schedule)

        has_built = self._build(schedule, priority)
        if priority is Priority.FAILED and not has_built:
            schedule.retry_at = time.monotonic() + _RETRY_SECONDS
        return has_built is not None

    def _build(self, schedule: _Schedule, priority: Priority) -> bool | None:
        """Return the result of `Builder.build`, or None after an error."""
        with self._reporting_errors(schedule):
            try:
                return schedule.builder.build(priority)
            except MigrationLockedError as error:  # `status` reports changes that wait for long.
                log.debug("%s: %s", schedule.builder.name, error.message)
        return None

    def _claim(self, schedule: _Schedule, is_leader: bool) -> None:
        """Record this relay as the builder, unless another one is working. Request a check if one is due."""
        builder = schedule.builder
        refusal = state = None
        if time.monotonic() >= schedule.verify_at:
            try:
                state = require_triggers(builder)
                schedule.verify_at = time.monotonic() + _VERIFY_SECONDS
            except TriggersMissingError as error:
                refusal = error

        interval = builder.publication.declaration.check_every
        with builder.lock() as tables:
            owner, problem, seen_age, checked_age = tables.read_claim()
            is_free = owner in (None, self._relay_id) or bool(problem) or abs(seen_age) > _TAKEOVER_SECONDS
            if problem and refusal is None:  # On MySQL, this relay may not see when the triggers were created.
                tables.request_check()

            schedule.is_ours = refusal is None and (is_free or is_leader)
            if is_free or schedule.is_ours:
                tables.claim(self._relay_id, refusal.message if refusal else None)
            if schedule.is_ours and state is not None:
                schedule.gaps.examine(tables, state)

            is_due = interval is not None and (checked_age is None or abs(checked_age) >= interval)
            if schedule.is_ours and is_due and not tables.find_priorities([Priority.CHECK, Priority.REQUEST]):
                tables.request_check()

        schedule.claim_at = time.monotonic() + (_RENEW_SECONDS if schedule.is_ours else _TAKEOVER_SECONDS)
        if refusal is not None:
            raise refusal

    def _leave(self) -> None:
        """Let another relay take over without waiting."""
        for schedule in self._schedules:
            if schedule.is_ours:
                schedule.is_ours = False
                with self._reporting_errors(schedule), self._rows.begin() as connection:
                    schedule.builder.tables(connection).release(self._relay_id)
        self._rows.disconnect()

    @contextmanager
    def _reporting_errors(self, *schedules: _Schedule) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - The ORMs share no base class for errors, and the markers remain.
            for schedule in schedules:
                schedule.is_ours = False
                schedule.claim_at = time.monotonic() + schedule.outage.record_failure(error, 1.0)
            self._rows.disconnect()
