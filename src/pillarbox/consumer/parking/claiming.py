"""Claim the holds that are due, renew the leases of the claims, and enforce the limits on parked events."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any, Final

from sqlalchemy import Connection

from pillarbox import faultpoints
from pillarbox.consumer.database_outage import DatabaseOutage, describe_database_error
from pillarbox.consumer.handling.handlers import HandlerRegistry
from pillarbox.consumer.handling.inbox_connection import InboxConnection
from pillarbox.consumer.parking.poison_detection import CRASHES_BEFORE_ISOLATION, required_uptime
from pillarbox.consumer.parking.unparsed import park_parsed_messages
from pillarbox.consumer.settings import ConsumerSettings, FailurePolicy
from pillarbox.consumer.work_queue import POLL_SECONDS, WorkQueue
from pillarbox.db.errors import ErrorKind, classify_error
from pillarbox.db.raw_sql import execute
from pillarbox.inbox.claims import PAGE_SIZE, Claimant
from pillarbox.inbox.parking import Hold, Usage, read_usage
from pillarbox.process.background_work import create_thread
from pillarbox.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

REVIEW_SECONDS: Final = 5.0
"""How often a process counts the parked events, and looks for events that other processes had no handler for."""

WATCH_SECONDS: Final = 2.0
"""How often the process's heartbeat thread looks for holds on behalf of its idle consumers."""

IDLE_SECONDS: Final = 10.0
"""After this long without work, a consumer closes the parking worker's connection and relies on its `HoldWatch`."""

_MAX_CLAIMS_PER_TRANSACTION: Final = 100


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
    """Finds due holds and adds their events to the work queue. Only the parking worker calls its methods.

    Args:
        unknown_types: The event types that have arrived without a handler, for the warning about the limits.

    Attributes:
        problem: Why the consumer has stopped fetching, or an empty string.
    """

    def __init__(
        self,
        claimant: Claimant,
        settings: ConsumerSettings,
        policy: FailurePolicy,
        handlers: HandlerRegistry,
        queue: WorkQueue,
        outage: DatabaseOutage,
        unknown_types: Collection[str],
        watch: HoldWatch,
    ) -> None:
        self.problem = ""
        self._claimant = claimant
        self._monotonic = settings.clock.monotonic
        self._policy = policy
        self._handlers = handlers
        self._queue = queue
        self._outage = outage
        self._unknown_types = unknown_types
        self._started_at = self._monotonic()
        self._reviewed_at = self._active_at = -inf
        self._watch, watch.wake = watch, partial(queue.claim_after, 0.0)
        self._usage = Usage()
        self._has_warned = False
        self._awaited_handlers: list[str] = []  # the types that other processes have parked and this one handles
        self._skipped_until: dict[int, float] = {}  # the due holds that could not be claimed, such as locked ones
        self._missed: set[int] = set()  # the due holds that the previous round could not claim
        self._scheduled_in_future: list[int] = []
        self._has_suspect = False

    def claim_due_holds(self, inbox: InboxConnection, limit: int) -> None:
        """Claim up to ``limit`` holds, and tell the queue when to look again."""
        started_at, own_claims = self._monotonic(), self._queue.claims()
        if own_claims or self.problem or self._outage.reason or not self._queue.is_empty:
            self._active_at = started_at
        elif not self._watch.must_poll and started_at - self._active_at >= IDLE_SECONDS and self._reviewed_at > -inf:
            inbox.close()
            self._queue.claim_after(POLL_SECONDS)
            return
        self._skipped_until = {key: until for key, until in self._skipped_until.items() if until > started_at}
        self._has_suspect = any(claim.crashes >= CRASHES_BEFORE_ISOLATION for claim in own_claims.values())
        limit, hashes = min(limit, _MAX_CLAIMS_PER_TRANSACTION), list[int]()
        try:
            if self._outage.reason:  # A replica would answer the queries below, but could not run any handler.
                inbox.write(lambda connection: execute(connection, "UPDATE inbox_hold SET crashes = 0 WHERE 1 = 0"))
            excluded = own_claims.keys() | self._skipped_until.keys()
            hashes, next_due = inbox.read(partial(self._find_due, limit=limit, excluded=excluded))
            if self._scheduled_in_future:
                inbox.write(partial(self._claimant.correct_schedules, hashes=self._scheduled_in_future))
                self._scheduled_in_future = []
            # Without a transaction, each event must be recorded before the next one starts, which ends the claim.
            page_size = PAGE_SIZE if self._handlers.all_atomic else 1
            claim = partial(self._claimant.claim, hashes=hashes, delay_of=self._choose_delay, page_size=page_size)
            holds = inbox.write(claim) if hashes else []
        except Exception as error:  # noqa: BLE001 - a custom connection hook may raise anything
            if classify_error(error) is ErrorKind.LOCK_CONFLICT and hashes and inbox.dialect.has_row_locks:
                self._skipped_until |= dict.fromkeys(hashes, self._monotonic() + self._claimant.lease)
            else:
                inbox.close()
                self._queue.wait_for_database(self._outage.record_failure(error))
            self._queue.claim_after(0.0)
            return
        if not self._queue.needs_database():  # Otherwise the buffered events show whether the outage has ended.
            self._outage.record_success()
        if hashes or next_due < inf:
            self._active_at = started_at
        if holds:
            faultpoints.reach("consumer.after-claim")
        # One miss usually means that another process was faster. If both then skipped the hold, its key would wait.
        missed = set(hashes).difference(hold.key_hash for hold in holds)
        self._skipped_until |= dict.fromkeys(missed & self._missed, started_at + POLL_SECONDS)
        self._missed = missed
        runnable = park_parsed_messages(holds, self._handlers.parser, self._claimant, inbox)
        self._queue.add_retries(runnable, started_at)
        self._queue.claim_after(min(next_due, POLL_SECONDS) if len(runnable) == len(holds) else 0.0)

    def _find_due(self, connection: Connection, limit: int, excluded: Collection[int]) -> tuple[list[int], float]:
        """Return up to ``limit`` holds to claim, and the seconds until another one is due."""
        self._review(connection)
        hashes = []
        if self._awaited_handlers:
            hashes = self._claimant.find_waiting_for(connection, self._awaited_handlers, limit + 1)
        upcoming = [(key_hash, 0.0) for key_hash in hashes if key_hash not in excluded]
        upcoming += self._claimant.find_next(connection, limit + 1, excluded)
        due = [key_hash for key_hash, seconds in upcoming[:limit] if seconds <= 0]
        return due, max(0.0, upcoming[len(due)][1]) if len(upcoming) > len(due) else inf

    def _review(self, connection: Connection) -> None:
        """Run the queries that are too expensive for every poll."""
        now = self._monotonic()
        if now - self._reviewed_at < (POLL_SECONDS if self.problem else REVIEW_SECONDS):
            return
        self._reviewed_at, self._usage = now, read_usage(connection, self._claimant.consumer)
        self._check_limits()
        names = self._claimant.find_missing_handlers(connection) if self._usage.events else []
        self._awaited_handlers = [name for name in names if self._handlers.can_handle(name)]
        self._scheduled_in_future = self._claimant.find_scheduled_in_future(connection) if self._usage.events else []

    def _choose_delay(self, hold: Hold) -> float | None:
        """Return 0 to claim a locked hold, the seconds by which to postpone it, or None to leave it as it is."""
        now, lease = self._monotonic(), self._claimant.lease
        if hold.due_in is None:
            return None
        if hold.claim:
            # After an outage, the owner of an expired claim gets time to renew it. It has probably not crashed.
            if hold.due_in > 0 or now - self._outage.last_failure_at < lease / 3:
                return None
        elif hold.due_in > 0 and hold.missing_handler not in self._awaited_handlers:
            return None
        if hold.crashes >= CRASHES_BEFORE_ISOLATION:
            remaining = self._started_at + required_uptime(hold.crashes, lease) - now
            if remaining > 0 or self._has_suspect:
                return min(max(remaining, POLL_SECONDS), lease)
            self._has_suspect = True
        return 0.0

    def has_work(self, connection: Connection) -> bool:
        """Return whether this process has parked events to run now. Any thread may call this method."""
        # An event that has caused crashes counts too. It is postponed until a process has run for a while.
        if self._claimant.has_work(connection, CRASHES_BEFORE_ISOLATION):
            return True
        return any(map(self._handlers.can_handle, self._claimant.find_missing_handlers(connection)))

    def add_usage(self, events: int, size: int) -> None:
        """Count newly parked events towards the limits, until the next review counts them in the database."""
        self._active_at = self._monotonic()
        self._usage = Usage(self._usage.events + events, self._usage.size + size)
        self._check_limits()

    def _check_limits(self) -> None:
        (events, size), policy, name = self._usage, self._policy, self._claimant.consumer
        fraction = max(events / policy.max_parked, size / policy.max_parked_bytes)
        was_full, had_warned = bool(self.problem), self._has_warned
        self._has_warned, self.problem = fraction >= 0.5, ""
        self._queue.parked_events, self._queue.parked_fraction = events, fraction
        if fraction < 0.5:
            return
        usage = (
            f"{events:,} of {policy.max_parked:,} events and {size:,} of {policy.max_parked_bytes:,} bytes are parked"
        )
        if unknown_types := sorted(self._unknown_types)[:3]:
            usage += f'; there is no handler for {unknown_types}, and on_unknown_type="skip" would ignore such events'
        if fraction >= 1:
            self.problem = f"fetching has stopped, because {usage}"
            if not was_full:
                _log.error("consumer %s: %s", name, self.problem)
        elif not had_warned:
            _log.warning("consumer %s: %s; fetching stops at the limit", name, usage)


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
            now, claims = self._monotonic(), self._queue.claims()
            if not any(now - claim.renewed_at >= lease / 4 for claim in claims.values() if not claim.is_lost):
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
            if lost := {key_hash for key_hash in lost if self._queue.is_running(claims[key_hash])}:
                template = "consumer %s: %d claims expired while their handlers ran, so the events may run twice"
                _log.warning(template, self._claimant.consumer, len(lost))
            for key_hash in lost:
                claims[key_hash].is_lost = True
