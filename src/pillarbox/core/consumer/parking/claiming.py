"""Claim the holds that are due, including those whose process has crashed.

The claims of running handlers are renewed, so that no other process starts a second copy.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox.core.consumer.error_reporting import DatabaseOutage, describe_database_error, is_bug
from pillarbox.core.consumer.handling.handlers import HandlerRegistry
from pillarbox.core.consumer.handling.inbox_connection import InboxConnection
from pillarbox.core.consumer.handling.unknown_types import UnknownTypes
from pillarbox.core.consumer.jobs import ClaimKind
from pillarbox.core.consumer.parking.poison_detection import count_allowed_suspects, required_uptime
from pillarbox.core.consumer.parking.unparsed import park_parsed_messages
from pillarbox.core.consumer.scheduling.backlogs import ParkedCapacity
from pillarbox.core.consumer.scheduling.claim_budget import POLL_SECONDS
from pillarbox.core.consumer.work_queue import WorkQueue
from pillarbox.core.inbox.claims import PAGE_SIZE, Claimant, ClaimedHold
from pillarbox.core.inbox.parking import Hold, read_usage
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.expiry_watch import ExpiryWatch
from pillarbox.db.raw_sql import execute
from pillarbox.support import faultpoints
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

REVIEW_SECONDS: Final = 5.0
"""How often a process counts the parked events, and looks for events that other processes had no handler for."""

WATCH_SECONDS: Final = 2.0
"""How often the process's heartbeat thread looks for holds on behalf of its idle consumers."""

IDLE_SECONDS: Final = 10.0
"""After this long without work, a consumer stops polling and relies on its `HoldWatch`."""

_MAX_CLAIMS_PER_TRANSACTION: Final = 100
_MAX_EVENTS_PER_TRANSACTION: Final = 500  # With many keys, each runs only a few events before its turn ends.


class HoldWatch:
    """What the heartbeat thread has found out about a consumer's holds. Without a recent result, the consumer polls.

    Attributes:
        wake: Makes the consumer look for due holds now.
    """

    def __init__(self) -> None:
        self.wake: Callable[[], None] = lambda: None
        self._valid_until = -inf

    @property
    def must_poll(self) -> bool:
        return time.monotonic() >= self._valid_until

    def record(self, *, must_poll: bool) -> None:
        """``must_poll`` is false only if the database has answered that no hold is scheduled."""
        was_polling = self.must_poll
        self._valid_until = -inf if must_poll else time.monotonic() + 2 * WATCH_SECONDS
        if must_poll and not was_polling:
            self.wake()


class HoldClaimer:
    """Finds due holds and adds their events to the work queue. Only the parking worker calls its methods."""

    def __init__(
        self,
        claimant: Claimant,
        monotonic: Callable[[], float],
        capacity: ParkedCapacity,
        handlers: HandlerRegistry,
        unknown_types: UnknownTypes,
        queue: WorkQueue,
        outage: DatabaseOutage,
        watch: HoldWatch,
    ) -> None:
        self._claimant = claimant
        self._monotonic = monotonic
        self._capacity = capacity
        self._handlers = handlers
        self._unknown_types = unknown_types
        self._queue = queue
        self._outage = outage
        self._started_at = self._monotonic()
        self._reviewed_at = self._active_at = -inf
        self._watch, watch.wake = watch, partial(self.search_after, 0.0)
        self._expired_claims = ExpiryWatch()
        self._awaited_handlers: list[str] = []  # the waiting types that this process handles or ignores
        self._skipped_until: dict[int, float] = {}  # the due holds that could not be claimed, such as locked ones
        self._missed: set[int] = set()  # the due holds that the previous round could not claim
        self._scheduled_in_future: list[int] = []
        self._suspects = Counter[int]()  # the claims with crashes, by how many such claims are allowed

    def search_after(self, seconds: float, kind: ClaimKind | None = None) -> None:
        """Look for due holds after ``seconds`` at the latest. Any thread may call this method."""
        if seconds < inf:
            self._active_at = now = self._monotonic()
            with self._queue.workflow() as work:
                work.budget.expect_hold(now + seconds, kind)

    def claim_due_holds(self, inbox: InboxConnection) -> None:
        """If a search is due, claim as many holds as the budget allows, and schedule the next search."""
        started_at, may_start = self._monotonic(), self._queue.may_start()
        with self._queue.workflow() as work:
            if work.budget.next_search_at(started_at, may_start=may_start) > started_at:
                return
            limits, busy_hashes = work.budget.begin_search(started_at, may_start=may_start), work.list_busy_hashes()
            crashes = [claim.crashes for claim in work.claims.values() if claim.crashes]
        if self._capacity.problem or self._outage.reason or not self._queue.is_empty:
            self._active_at = started_at
        elif not self._watch.must_poll and started_at - self._active_at >= IDLE_SECONDS and self._reviewed_at > -inf:
            return
        self._suspects = Counter(map(count_allowed_suspects, crashes))
        self._skipped_until = {key: until for key, until in self._skipped_until.items() if until > started_at}
        holds = self._claim(inbox, limits, busy_hashes | self._skipped_until.keys())
        if holds:
            faultpoints.reach("consumer.after-claim")
        runnable = park_parsed_messages(holds, self._handlers.parser, self._claimant, inbox)
        with self._queue.workflow() as work:
            work.add_claimed(runnable, self._handlers.mode_of, started_at, self._monotonic())
        if len(runnable) < len(holds):
            self.search_after(0.0)
        self.search_after(min(self._skipped_until.values(), default=inf) - self._monotonic())

    def _claim(self, inbox: InboxConnection, limits: Mapping[ClaimKind, int], excluded: set[int]) -> list[ClaimedHold]:
        hashes: list[int] = []
        try:
            if self._outage.reason:  # A replica would answer the queries below, but could not run any handler.
                inbox.write(
                    lambda connection: execute(connection, "UPDATE pillarbox_inbox_hold SET crashes = 0 WHERE 1 = 0")
                )
            hashes = inbox.read(partial(self._find_due, limits=limits, excluded=excluded))
            if self._scheduled_in_future:
                inbox.write(partial(self._claimant.correct_schedules, hashes=self._scheduled_in_future))
                self._scheduled_in_future = []
            page_size = min(PAGE_SIZE, _MAX_EVENTS_PER_TRANSACTION // max(1, len(hashes)))
            claim = partial(self._claimant.claim, hashes=hashes, delay_of=self._choose_delay, page_size=page_size)
            holds = inbox.write(claim) if hashes else []
        except Exception as error:  # A custom connection hook may raise anything.
            if is_bug(error):
                raise
            if classify_error(error) is ErrorKind.LOCK_CONFLICT and hashes and inbox.dialect.has_row_locks:
                self._skipped_until |= dict.fromkeys(hashes, self._monotonic() + self._claimant.lease)
            else:
                self._queue.wait_for_database(self._outage.record_failure(error))
            self.search_after(0.0)
            return []
        if not self._queue.needs_database():  # Otherwise the buffered events show whether the outage has ended.
            self._outage.record_success()
        # One miss usually means that another process was faster. If both then skipped the hold, its key would wait.
        missed = set(hashes).difference(hold.key_hash for hold in holds)
        for key_hash in missed & self._missed:
            self._skipped_until.setdefault(key_hash, self._monotonic() + POLL_SECONDS)
        self._missed = missed
        return holds

    def _find_due(self, connection: Connection, limits: Mapping[ClaimKind, int], excluded: set[int]) -> list[int]:
        """Return the holds to claim, and schedule a search for the next hold of each kind."""
        self._review(connection)
        most = min(max(limits.values()), _MAX_CLAIMS_PER_TRANSACTION)
        upcoming: dict[ClaimKind, list[tuple[int, float]]] = {kind: [] for kind in limits}
        if self._awaited_handlers:
            hashes = self._claimant.find_waiting_for(connection, self._awaited_handlers, most + 1)
            upcoming[ClaimKind.HELD] += [(key_hash, 0.0) for key_hash in hashes if key_hash not in excluded]
        for key_hash, seconds, is_retry in self._claimant.find_next(connection, most + 1, excluded):
            upcoming[ClaimKind.RETRY if is_retry else ClaimKind.HELD].append((key_hash, seconds))
        result = []
        for kind, holds in upcoming.items():
            due = [key_hash for key_hash, seconds in holds[: min(limits[kind], most)] if seconds <= 0]
            result += due
            if len(holds) > len(due):
                self.search_after(holds[len(due)][1], kind)
        return result

    def _review(self, connection: Connection) -> None:
        """Run the queries that are too expensive for every poll."""
        now = self._monotonic()
        if now - self._reviewed_at < (POLL_SECONDS if self._capacity.problem else REVIEW_SECONDS):
            return
        self._reviewed_at, usage = now, read_usage(connection, self._claimant.consumer)
        self._capacity.update(usage)
        self._awaited_handlers = self._find_awaited(connection) if usage.events else []
        self._scheduled_in_future = self._claimant.find_scheduled_in_future(connection) if usage.events else []

    def _find_awaited(self, connection: Connection) -> list[str]:
        names = self._claimant.find_missing_handlers(connection)
        return [name for name in names if self._unknown_types.can_finish(connection, name, self._claimant.sources)]

    def _choose_delay(self, hold: Hold) -> float | None:
        """Return 0 to claim a locked hold, the seconds by which to postpone it, or None to leave it as it is."""
        now, lease = self._monotonic(), self._claimant.lease
        if hold.due_in is None:
            return None
        if hold.claim:
            if hold.due_in > 0 or not self._is_abandoned(hold, now):
                return None
        elif hold.due_in > 0 and hold.missing_handler not in self._awaited_handlers:
            return None
        if hold.crashes:
            remaining = self._started_at + required_uptime(hold.crashes, lease) - now
            allowed = count_allowed_suspects(hold.crashes)
            if remaining > 0 or self._suspects[allowed] >= allowed:
                return min(max(remaining, POLL_SECONDS), lease)
            self._suspects[allowed] += 1
        return 0.0

    def _is_abandoned(self, hold: Hold, now: float) -> bool:
        """The owner of an overdue claim gets time to renew it, after an outage too. It may not have crashed."""
        unchanged = self._expired_claims.seconds_unchanged(hold.key_hash, hold.scheduled_at, now)
        remaining = self._claimant.grace_period - min(unchanged, now - self._outage.last_failure_at)
        if remaining > 0:
            self._skipped_until[hold.key_hash] = now + remaining
        return remaining <= 0

    def has_work(self, connection: Connection) -> bool:
        """Return whether this process has parked events to run now. Any thread may call this method."""
        # An event that has caused crashes counts too. It is postponed until a process has run for a while.
        return self._claimant.has_work(connection) or bool(self._find_awaited(connection))


class LeaseRenewer:
    """A thread that renews the claims whose handlers are slow. It connects only while it has something to renew.

    Args:
        with_connection: Calls a function with a new connection. It must not depend on the consumer's workers.
    """

    def __init__(
        self,
        claimant: Claimant,
        queue: WorkQueue,
        monotonic: Callable[[], float],
        with_connection: Callable[[Callable[[InboxConnection], Any]], Any],
    ) -> None:
        self._claimant = claimant
        self._queue = queue
        self._monotonic = monotonic
        self._with_connection = with_connection
        self._stopped = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the thread until the block ends."""
        create_thread(target=self._main, name=f"pillarbox-leases-{self._claimant.consumer}", daemon=True).start()
        try:
            yield
        finally:
            self._stopped.set()

    def _main(self) -> None:
        lease = self._claimant.lease
        while not self._stopped.wait(lease / 10):
            with self._queue.workflow() as work:
                now, claims = self._monotonic(), work.claims.copy()
            if not any(now - claim.renewed_at >= lease / 10 for claim in claims.values() if not claim.is_lost):
                continue
            renew = partial(self._claimant.renew, hashes=[key for key, claim in claims.items() if not claim.is_lost])
            try:
                renewed, lost = self._with_connection(partial(InboxConnection.write, work=renew))
            except Exception as error:  # noqa: BLE001 - the workers report an outage, and this thread must try again
                reason = describe_database_error(error)
                _log.info("consumer %s: could not renew its claims: %s", self._claimant.consumer, reason)
                continue
            for key_hash in renewed:
                claims[key_hash].renewed_at = now
            with self._queue.workflow() as work:
                lost = {key_hash for key_hash in lost if work.is_running(claims[key_hash])}
            if lost:
                template = "consumer %s: %d claims expired while their handlers ran, so the events may run twice"
                _log.warning(template, self._claimant.consumer, len(lost))
            for key_hash in lost:
                claims[key_hash].is_lost = True
