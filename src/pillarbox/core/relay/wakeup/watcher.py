"""The thread that wakes a relay when its outbox has a new event.

Waking only reduces latency. If a wake-up is lost, or the thread cannot connect, the relay finds the event by polling.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Collection
from typing import Any, Final

from sqlalchemy import Engine

from pillarbox.core.relay.wakeup.detectors import MAX_WAIT, Detector, create_detector
from pillarbox.db import notify
from pillarbox.db.connections import listener
from pillarbox.db.connections.credentials import Database
from pillarbox.db.connections.persistent_connection import MAX_CONNECTION_AGE
from pillarbox.db.errors import translate_error
from pillarbox.db.naming import naming_of
from pillarbox.db.outages import OutageTracker
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.text.logs import get_logger

log = get_logger("pillarbox.relay")

_RECONNECT_DELAY: Final = 1.0
_MAX_UNUSED_SECONDS: Final = 5.0
"""The connection is closed if the relay has not asked for a wake-up for this long."""

_connected_watchers: Final[set[CommitWatcher]] = set()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_connected_watchers.clear)


class CommitWatcher:
    """Wakes a relay with a thread that starts on first use. The methods return immediately.

    It uses the process's listener if the database sends notifications, and otherwise a connection of its own.

    The watcher works only while the relay waits for events. A busy relay and a relay without partitions do not
    need it.

    Args:
        engine: The relay's engine.
        wake: Called on another thread. Its argument is True if the new event may still be uncommitted.
        database: What the engine was created from, which identifies the listener. Defaults to the engine's URL.
    """

    def __init__(self, engine: Engine, wake: Callable[[bool], None], database: Database | None = None) -> None:
        self._database = database or engine.url
        self._has_missed_notification = False
        self._engine = engine
        self._wake = wake
        self._relay_count = 1
        self._requested = threading.Event()
        self._stopping = threading.Event()
        self._outage = OutageTracker(log, "the relay polls while it", "its wake-up connection", time.monotonic)
        self._thread = create_thread(target=self._run, name="pillarbox-watcher", daemon=True)

    def request_wakeup(self, relay_count: int) -> None:
        """Wake the relay once, for the next event. ``relay_count`` is the number of relays that share the outbox."""
        self._relay_count = relay_count
        self._requested.set()
        if self._has_missed_notification:
            self._on_notify(())
        if self._thread.ident is None:
            self._thread.start()

    def cancel_wakeup(self) -> None:
        self._requested.clear()

    def stop(self) -> None:
        """Stop permanently. The thread closes its connection in the background."""
        self._stopping.set()
        self._requested.set()

    def _run(self) -> None:
        while self._wait_for_request(None):
            try:
                self._watch_while_needed()
            except Exception as error:  # noqa: BLE001 - Drivers share no base class for errors, and polling continues.
                if not self._stopping.is_set():
                    reason = translate_error(error, self._engine.url)
                    self._stopping.wait(self._outage.record_failure(reason, _RECONNECT_DELAY))

    def _wait_for_request(self, timeout: float | None) -> bool:
        # The first check is needed because `_watch` may have cleared the request that `stop` made.
        return not self._stopping.is_set() and self._requested.wait(timeout) and not self._stopping.is_set()

    def _watch_while_needed(self) -> None:
        channel_sql, pool = naming_of(self._engine)(notify.CHANNEL_SQL), self._engine.pool
        with listener.subscribe(self._database, channel_sql, self._on_notify) as subscription:
            while subscription.listener.is_supported:
                if self._stopping.wait(MAX_WAIT) or not self._wait_for_request(_MAX_UNUSED_SECONDS):
                    return
                if pool is not self._engine.pool:
                    pool = self._engine.pool
                    subscription.listener.reconnect()
        self._connect_and_watch()

    def _on_notify(self, _payloads: Collection[str]) -> None:
        """Wake the relay now, or at its next request. Its current read may have started before the commit."""
        self._has_missed_notification = True
        if self._requested.is_set() and not self._stopping.is_set():
            self._has_missed_notification = False
            self._requested.clear()
            self._wake(False)

    def _connect_and_watch(self) -> None:
        with self._engine.connect() as connection:
            driver_connection: Any = connection.connection.dbapi_connection
            connection.detach()  # The detector changes the session, so the pool must not get it back.
            try:
                connection.dialect.set_isolation_level(driver_connection, "AUTOCOMMIT")
                _connected_watchers.add(self)
                self._watch(create_detector(connection))
            finally:
                _connected_watchers.discard(self)
                connection.invalidate()  # Otherwise SQLAlchemy would send a rollback, and log it if that fails.
                driver_connection.close()

    def _watch(self, detector: Detector) -> None:
        """Return when the connection is no longer needed, or has to be replaced like a `PersistentConnection`."""
        pool, replace_at = self._engine.pool, time.monotonic() + MAX_CONNECTION_AGE
        self._wake(False)  # Events may have been committed while there was no connection.
        while self._wait_for_request(_MAX_UNUSED_SECONDS):
            if pool is not self._engine.pool or time.monotonic() > replace_at:
                return
            if detector.wait(slowdown(self._relay_count, len(_connected_watchers))):
                self._requested.clear()
                self._wake(detector.sees_uncommitted)
            self._outage.record_success()


def slowdown(relay_count: int, outbox_count: int) -> float:
    """Return the factor for the interval between checks, given an outbox's relays and a process's outboxes.

    The square root is a compromise. With 16 relays, the checks need 4 times the CPU time and are 4 times as far apart.

    >>> slowdown(1, 1), slowdown(16, 1), slowdown(2, 32)
    (1.0, 4.0, 8.0)
    """
    return math.sqrt(relay_count * outbox_count)
