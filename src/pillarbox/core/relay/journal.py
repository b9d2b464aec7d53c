"""The journal: the state, failed attempts and statistics that a relay records for operators.

Publishing never depends on the journal. The main thread buffers the entries, and the heartbeat thread (which also
renews the leases) writes the buffer to the database. The statistics count deliveries, not events.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Final, Literal, NamedTuple, Protocol

from pillarbox.core.relay.batch import Batch, get_messages
from pillarbox.core.relay.retries import Decision
from pillarbox.core.relay.store import Attempt
from pillarbox.db.queries.backlog import MAX_DESTINATIONS, OTHER_DESTINATIONS
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")

_COUNTS_INTERVAL: Final = 10.0
_MAX_BUFFERED_ATTEMPTS: Final = 20_000
_ATTEMPTS_PER_WRITE: Final = 2_000
_get_destination: Final = attrgetter("destination")


class RelayState(NamedTuple):
    """The state of a relay, with the server's error message if there is one.

    ``refused`` means that the database denied access. ``name`` is stored in a column of 16 characters.
    """

    name: Literal["working", "standby", "broker-outage", "database-outage", "refused", "stalled", "wrong-broker"]
    reason: str = ""
    cause: str | None = None  # See `OutageTracker.cause`.


class Journal(Protocol):
    """Storage for the journal. The methods run on the heartbeat thread and return False instead of raising errors."""

    def record_state(self, state: RelayState) -> bool:
        """Store the relay's state. This is called every second, so it should write only if the state has changed."""

    def record_attempts(self, attempts: Sequence[tuple[Attempt, float]]) -> bool:
        """Store failed attempts. Each one comes with its age in seconds."""

    def record_counts(self, sent: Mapping[str, int], dead: Mapping[str, int]) -> bool:
        """Add the sent and dead-lettered deliveries of each destination to the statistics of the current minute."""

    def run_leader_tasks(self) -> bool:
        """Measure the backlog, search for orphans, and delete old entries.

        Only one relay, the leader, calls this method, once per second.
        """


class JournalBuffer:
    """Collects journal entries on the main thread, and writes them on the heartbeat thread.

    Args:
        journal: The storage, or None to discard the entries.
        get_state: Returns the relay's current state.
        is_leader: Returns True if this is the one relay that calls `Journal.run_leader_tasks`.
    """

    def __init__(
        self, journal: Journal | None, get_state: Callable[[], RelayState], is_leader: Callable[[], bool]
    ) -> None:
        self._journal = journal
        self._get_state = get_state
        self._is_leader = is_leader
        self._lock = threading.Lock()
        self._attempts: list[tuple[Attempt, float]] = []  # Each attempt with the monotonic time of its failure.
        self._dropped_attempts = 0
        self._sent: Counter[str] = Counter()
        self._dead: Counter[str] = Counter()
        self._destinations: set[str] = set()
        self._counts_due_at = 0.0

    def add(self, batch: Batch, decision: Decision) -> None:
        """Buffer the counts and failed attempts of a published batch."""
        if self._journal is None:
            return
        sent, dead = batch.deliveries, []
        # `decision.sent_parked` lists deliveries that were sent from `pillarbox_parked`. `decision.parked` lists
        # deliveries that were not sent and now belong in that table.
        if len(decision.sent) + len(decision.sent_parked) != len(sent):  # Not every delivery was sent.
            sent_keys = {row.key for row in decision.sent} | {row.key for row in decision.sent_parked}
            dead_keys = {row.key for row in decision.parked if row.state == "DEAD"}
            sent = [delivery for delivery in batch.deliveries if delivery.key in sent_keys]
            dead = [delivery for delivery in batch.deliveries if delivery.key in dead_keys]
        now = time.monotonic()
        with self._lock:
            self._count(self._sent, map(_get_destination, get_messages(sent)))
            self._count(self._dead, map(_get_destination, get_messages(dead)))
            capacity = _MAX_BUFFERED_ATTEMPTS - len(self._attempts)
            self._attempts += [(attempt, now) for attempt in decision.attempts[:capacity]]
            self._dropped_attempts += len(decision.attempts[capacity:])

    def flush(self, final: bool) -> None:
        """Write the entries that are due, or all entries if ``final`` is set because the relay is stopping."""
        journal = self._journal
        if journal is None:
            return
        try:
            journal.record_state(self._get_state())
            while self._write_attempts(journal) and final:  # Write one chunk, or all chunks if `final` is set.
                pass
            if final or time.monotonic() >= self._counts_due_at:
                self._write_counts(journal)
            if not final and self._is_leader():
                journal.run_leader_tasks()
        except Exception:
            self._journal = None
            log.exception("the relay continues without its journal after an unexpected error")

    def _count(self, counts: Counter[str], destinations: Iterable[str]) -> None:
        for name, count in Counter(destinations).items():
            if len(self._destinations) < MAX_DESTINATIONS:
                self._destinations.add(name)
            counts[name if name in self._destinations else OTHER_DESTINATIONS] += count

    def _write_attempts(self, journal: Journal) -> bool:
        now, chunk = time.monotonic(), self._attempts[:_ATTEMPTS_PER_WRITE]
        if not chunk or not journal.record_attempts([(attempt, now - failed_at) for attempt, failed_at in chunk]):
            return False
        with self._lock:
            del self._attempts[: len(chunk)]
            dropped, self._dropped_attempts = self._dropped_attempts, 0
        if dropped:
            log.warning(
                "%d failed attempts are not in pillarbox_attempt, because the journal could not keep up", dropped
            )
        return True

    def _write_counts(self, journal: Journal) -> None:
        with self._lock:
            sent, dead = self._sent.copy(), self._dead.copy()
        if (sent or dead) and journal.record_counts(sent, dead):
            self._counts_due_at = time.monotonic() + _COUNTS_INTERVAL
            with self._lock:
                self._sent -= sent
                self._dead -= dead
