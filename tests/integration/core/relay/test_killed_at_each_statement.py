"""The relay's connection is killed before and after each of its statements in turn."""

from __future__ import annotations

import itertools
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError

from pillarbox.brokers.publishing import Rejected
from pillarbox.core.relay.runner import RelayRunner
from pillarbox.core.relay.sql.store import SqlStore
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.events.message import Message
from services.waiting import wait_until
from tests.support.brokers.memory_publisher import MemoryPublisher
from tests.support.databases.listeners import show_direct_statements
from tests.support.relay.process_harness import RelayHarness
from tests.support.relay.running import find_delivery_problems, running, settings

LEASE = 2.0
KILL_POINTS = 18
"""The number of distinct points before or after a statement that a relay reliably reaches within seconds."""


class ConnectionKiller:
    """Kills the session once before and once after each distinct statement."""

    def __init__(self, harness: RelayHarness, engine: Engine) -> None:
        self.killed: list[tuple[str, bool]] = []
        self._harness = harness
        self._lock = threading.Lock()
        self._next_kill_at = 0.0
        self.armed = True
        event.listen(
            engine, "before_cursor_execute", lambda c, _, statement, *rest: self._maybe_kill(c, statement, False)
        )
        event.listen(
            engine, "after_cursor_execute", lambda c, _, statement, *rest: self._maybe_kill(c, statement, True)
        )

    def _maybe_kill(self, connection: Connection, statement: str, after: bool) -> None:
        point = (normalize(statement), after)
        with self._lock:
            # Leave time between kills, because the relay treats two kills of one transaction as an outage.
            if not self.armed or point in self.killed or time.monotonic() < self._next_kill_at:
                return
            self.killed.append(point)
            self._next_kill_at = time.monotonic() + 0.03
        driver: Any = connection.connection.driver_connection
        with self._harness.database.engine.begin() as other:
            if self._harness.database.is_postgres:
                other.exec_driver_sql(f"SELECT pg_terminate_backend({driver.info.backend_pid}, 5000)")
            else:
                with suppress(DBAPIError):  # error 1094: the session has already ended
                    other.exec_driver_sql(f"KILL {driver.thread_id()}")


def normalize(statement: str) -> str:
    """Remove keys and IDs from a statement, because they differ between batches."""
    return re.sub(r"'[^']*'|(%s)|[\d,\s()]+", " ", statement)[:40].strip()


@pytest.mark.long
def test_a_connection_killed_at_each_statement_loses_nothing(
    harness: RelayHarness, broker: MemoryPublisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some messages are rejected, so that the statements for parking, holds and retries run too."""
    show_direct_statements(monkeypatch)
    broker.answer = reject_occasionally()
    engine = create_own_engine(harness.database.url)
    killer = ConnectionKiller(harness, engine)
    active_relay = RelayRunner(SqlStore(engine, relay_id="a", lease=LEASE), broker, settings(LEASE))
    with running(active_relay, "a"):
        with harness.load():
            wait_until(lambda: len(killer.killed) >= KILL_POINTS, 20, f"{KILL_POINTS} kills; so far: {killer.killed}")
            killer.armed = False
            sent = harness.sent()
            wait_until(lambda: harness.sent() > sent + 50, 20, "publishing to continue")
        wait_until(lambda: harness.waiting() == 0, 20, "all events to be published")
    assert active_relay.stats.dead == 0
    assert find_delivery_problems(harness, broker) == []


def reject_occasionally() -> Callable[[Message], Rejected | None]:
    """Return a broker callback that rejects every thirtieth attempt."""
    count = itertools.count(1)
    return lambda message: Rejected("busy") if next(count) % 30 == 0 else None
