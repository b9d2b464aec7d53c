"""Crash recovery stays active while a poison event is parked behind other events."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from pillarbox.brokers.publishing import Outcome, Rejected
from pillarbox.core.relay import crash_recovery
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.errors import DatabaseUnavailableError
from pillarbox.events.message import Message
from pillarbox.support.config.retry import RetryPolicy
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.memory_store.outbox import MemoryOutbox
from tests.support.memory_store.store import MemoryStore
from tests.support.relay.crash_recovery import SETTINGS, events_of_key, states

SLOW_RETRY_SETTINGS = SETTINGS.model_copy(
    update={"retry": RetryPolicy(base=0.1, cap=0.1, max_attempts=100, jitter=False)}
)
"""These retries wait long enough that crash recovery could wrongly end in the meantime."""
LONG_AGO = datetime(2026, 1, 1, tzinfo=UTC)


class Killed(BaseException):
    """Simulates a crash of the relay process."""


class RelayRun:
    """One run of a relay, whose broker rejects the first event once and which crashes on the poison event.

    If ``killed_after`` is given, the relay also crashes after that many seconds, independently of any event.
    """

    def __init__(self, outbox: MemoryOutbox, poison: str, killed_after: float | None = None) -> None:
        self._killed_after = killed_after
        self.publisher = MemoryPublisher(self._answer)
        self._refused = False
        self._poison = poison
        self._crashed = False
        store = MemoryStore(outbox, relay_id="a", lease=6.0, fault=self._fault)
        self._relay = RelayRunner(store, self.publisher, SLOW_RETRY_SETTINGS)

    def survived(self, settled: Callable[[], bool]) -> bool:
        """Run the relay. Return True once ``settled`` is true, or False if the relay crashes first."""
        thread = threading.Thread(target=self._run)
        thread.start()
        started_at = time.monotonic()
        while thread.is_alive() and not settled():
            if self._killed_after is not None and time.monotonic() > started_at + self._killed_after:
                self._crashed = True
                break
            assert time.monotonic() < started_at + 10, "the relay neither finished nor crashed"
            time.sleep(0.002)
        self._relay.stop()
        thread.join(10)
        return not self._crashed

    def _run(self) -> None:
        with suppress(Killed):
            self._relay.run()

    def _answer(self, message: Message) -> Outcome | None:
        if message.event_id == self._poison:
            self._crashed = True
            raise Killed
        if not self._refused:
            self._refused = True
            return Rejected("not at first")
        return None

    def _fault(self, name: str, when: str) -> None:
        if self._crashed:  # a crashed process cannot write
            raise DatabaseUnavailableError("killed")


def expire_leases(outbox: MemoryOutbox) -> None:
    for row in outbox.tables.partitions.values():
        row.leased_until = LONG_AGO
    outbox.tables.relays.clear()


def count_crashes_until(outbox: MemoryOutbox, poison: str, wanted: list[str]) -> int:
    """Restart the relay until the events are in the wanted states, and return the number of crashes."""
    crashes = 0
    while not RelayRun(outbox, poison).survived(lambda: states(outbox) == wanted):
        crashes += 1
        assert crashes < 30
        expire_leases(outbox)
    return crashes


@pytest.mark.parametrize("position", [0, 1, 7, 20])
def test_poison_event_behind_retrying_events_is_found_within_ten_crashes(position: int) -> None:
    """In every run the first event is retried. If recovery ended during that wait, each crash would restart it."""
    outbox = MemoryOutbox()
    events = events_of_key(60)
    outbox.add(events)
    wanted = ["SENT"] * position + ["DEAD"] + ["HELD"] * (59 - position)
    assert count_crashes_until(outbox, events[position].event_id, wanted) <= 10


@pytest.mark.parametrize("age", [None, 0.15], ids=["at any age", "always at the same age"])
def test_crashes_unrelated_to_events_create_no_dead_letters(age: float | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker is unavailable, so an event is always in flight."""
    monkeypatch.setattr(crash_recovery, "WARMUP_FRACTION", 0.02)  # 120, 240, 480 ms
    monkeypatch.setattr(crash_recovery, "BLAME_WINDOW_FRACTION", 0.005)
    outbox, rng = MemoryOutbox(), random.Random(7)
    outbox.add(events_of_key(5))
    for _ in range(20):
        run = RelayRun(outbox, "", killed_after=age or rng.uniform(0.0, 0.5))
        run.publisher.down = True
        assert not run.survived(lambda: False)
        expire_leases(outbox)
        assert states(outbox) == ["PENDING"] * 5
