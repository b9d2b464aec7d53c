"""Collects what operators will ask while the relay works, and hands it to the journal on the heartbeat's thread."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

from pillarbox.db.backlog import MAX_DESTINATIONS, OTHER_DESTINATIONS
from pillarbox.logs import get_logger
from pillarbox.relay.batch import Batch, messages_of
from pillarbox.relay.journal import Attempt, Journal, RelayState
from pillarbox.relay.retries import Decided

log = get_logger("pillarbox.relay")

COUNTS_EVERY: Final = 10.0
MOST_ATTEMPTS: Final = 20_000
"""Attempts that wait for the journal; more are left out, and the log says how many."""

_ATTEMPTS_AT_ONCE: Final = 2_000
_DESTINATION: Final = attrgetter("destination")


class Reporter:
    """``state`` says what the relay is doing, ``leads`` whether it is the one that surveys for all."""

    def __init__(self, journal: Journal | None, state: Callable[[], RelayState], leads: Callable[[], bool]) -> None:
        self._journal = journal
        self._state = state
        self._leads = leads
        self._lock = threading.Lock()
        self._attempts: list[tuple[Attempt, float]] = []
        self._left_out = 0
        self._sent: Counter[str] = Counter()
        self._dead: Counter[str] = Counter()
        self._named: set[str] = set()
        self._counts_at = 0.0

    def note(self, batch: Batch, decided: Decided) -> None:
        """A batch has come back from the broker."""
        if self._journal is None:
            return
        sent, dead = batch.send, []
        if len(decided.sent) + len(decided.sent_parked) != len(sent):
            confirmed = {one.key for one in decided.sent} | {one.key for one in decided.sent_parked}
            given_up = {one.key for one in decided.parked if one.state == "DEAD"}
            sent, dead = [one for one in sent if one.key in confirmed], [one for one in sent if one.key in given_up]
        now = time.monotonic()
        with self._lock:
            self._add(self._sent, map(_DESTINATION, messages_of(sent)))
            self._add(self._dead, map(_DESTINATION, messages_of(dead)))
            room = MOST_ATTEMPTS - len(self._attempts)
            self._attempts += [(one, now) for one in decided.attempts[:room]]
            self._left_out += len(decided.attempts[room:])

    def write(self, last: bool) -> None:
        """Every second, and once more when the relay leaves."""
        journal = self._journal
        if journal is None:
            return
        try:
            journal.state(self._state())
            while self._write_attempts(journal) and last:
                pass
            if last or time.monotonic() >= self._counts_at:
                self._write_counts(journal)
            if not last and self._leads():
                journal.survey()
        except Exception:
            self._journal = None
            log.exception("the relay goes on without its journal, after an error that nobody expected")

    def _add(self, counts: Counter[str], destinations: Iterable[str]) -> None:
        for name, count in Counter(destinations).items():
            if len(self._named) < MAX_DESTINATIONS:
                self._named.add(name)
            counts[name if name in self._named else OTHER_DESTINATIONS] += count

    def _write_attempts(self, journal: Journal) -> bool:
        now, some = time.monotonic(), self._attempts[:_ATTEMPTS_AT_ONCE]
        if not some or not journal.attempts([(one, now - at) for one, at in some]):
            return False
        with self._lock:
            del self._attempts[: len(some)]
            left_out, self._left_out = self._left_out, 0
        if left_out:
            log.warning("%d failed attempts are not in outbox_attempt: they came faster than it took them", left_out)
        return True

    def _write_counts(self, journal: Journal) -> None:
        with self._lock:
            sent, dead = self._sent.copy(), self._dead.copy()
        if (sent or dead) and journal.counts(sent, dead):
            self._counts_at = time.monotonic() + COUNTS_EVERY
            with self._lock:
                self._sent -= sent
                self._dead -= dead
