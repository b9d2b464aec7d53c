"""Lets one process at a time fetch from a queue, if the broker would divide a key's messages between processes.

The lease only chooses the process. It does not prove that the previous one has returned its messages, because that
process may be frozen. Each `CompetingSource` gets that proof from its broker. A process therefore keeps fetching while
it cannot renew its lease, and stops when it learns that another process has the lease.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import ExitStack
from functools import partial
from math import inf
from typing import Final

from pillarbox.brokers.consuming import CompetingSource, IncomingMessage
from pillarbox.core.inbox.sql.fetch_leases import LeaseOwner
from pillarbox.db.connections.credentials import Database
from pillarbox.db.connections.sharing import SharedPool, shared_pool
from pillarbox.db.outages import OutageTracker
from pillarbox.errors import DatabaseBusyError, PillarboxError
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.health import HealthCause
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

MAX_LEASE_SECONDS: Final = 10.0
_STANDBY_POLL_SECONDS: Final = 1.0
_RELEASE_WAIT_SECONDS: Final = 2.0


class SingleFetcher:
    """Wraps a source, and implements `FetchLeases` for it. A thread renews the leases through the shared pool.

    Without a ``database``, this process is the only one, and gets every lease.
    """

    def __init__(self, source: CompetingSource, consumer: str, database: Database | None, lease: float) -> None:
        self._source = source
        self._owner = LeaseOwner(consumer, secrets.token_hex(16), min(lease, MAX_LEASE_SECONDS))
        self._stack = ExitStack()
        self._pool = None if database is None else self._stack.enter_context(shared_pool(database))
        self._outage = OutageTracker(_log, f"consumer {consumer}", "the table pillarbox_inbox_lease", time.monotonic)
        # Several threads read these sets, so they are replaced and never changed.
        self._wanted = self._held = self._taken = frozenset[str]()
        self._held_until = -inf
        self._is_closed = False
        self._wakeup = threading.Event()
        self._thread = create_thread(target=self._run, name=f"pillarbox-lease-{consumer}", daemon=True)
        self._thread.start()
        source.keep_order(self)

    # Source

    @property
    def outage_cause(self) -> HealthCause | None:
        return getattr(self._source, "outage_cause", None) or self._outage.health_cause

    @property
    def outage_reason(self) -> str:
        return self._source.outage_reason or self._outage.reason

    def open(self) -> None:
        self._source.open()

    def poll(self, timeout: float, limit: int) -> list[IncomingMessage]:
        return self._source.poll(timeout, limit)

    def owns(self, incoming: IncomingMessage) -> bool:
        return self._source.owns(incoming)

    def acknowledge(self, done: Sequence[IncomingMessage]) -> None:
        self._source.acknowledge(done)

    def close(self) -> None:
        """Return the messages to the broker, and then release the leases. A lease that is not released expires."""
        try:
            self._source.close()
        finally:
            self._is_closed = True
            self._wakeup.set()
            self._thread.join(_RELEASE_WAIT_SECONDS)

    # FetchLeases

    def request(self, queues: Collection[str]) -> None:
        self._wanted = frozenset(queues)
        self._wakeup.set()

    def is_held(self, queue: str) -> bool:
        return time.monotonic() < self._held_until and queue in self._held

    def is_taken(self, queue: str) -> bool:
        return queue in self._taken

    # The following methods run on the thread.

    def _run(self) -> None:
        with self._stack:
            while not self._is_closed:
                self._try_update(self._wanted)
                poll_seconds = inf if self._wanted == self._held else _STANDBY_POLL_SECONDS
                self._wakeup.wait(min(self._owner.seconds / 3, poll_seconds))
                self._wakeup.clear()
            self._try_update(frozenset())

    def _try_update(self, wanted: frozenset[str]) -> None:
        if self._pool is None:
            self._held = wanted
            self._held_until = inf
            return

        try:
            self._update(self._pool, wanted)
            self._outage.record_success()
        except Exception as error:  # noqa: BLE001 - a custom connection hook may raise anything
            # On SQLite, a renewal fails whenever a slow handler has the write lock.
            is_blocked_renewal = isinstance(error, DatabaseBusyError) and wanted == self._held
            if not is_blocked_renewal:
                reason = error if isinstance(error, PillarboxError) else type(error).__name__
                self._outage.record_failure(reason, 0.0)

    def _update(self, pool: SharedPool, wanted: frozenset[str]) -> None:
        owner = self._owner
        started_at = time.monotonic()
        if unwanted := self._held - wanted:
            self._held -= unwanted
            pool.run_periodic(partial(owner.release, queues=unwanted), writes=True)

        free = wanted
        if wanted != self._held:
            free = wanted - pool.run_periodic(owner.find_taken)

        held: frozenset[str] = frozenset()
        if free:
            held = frozenset(pool.run_periodic(partial(owner.acquire, queues=free), writes=True))

        for queue in sorted(wanted - held - self._taken):
            _log.info("consumer %s does not fetch from %s, which another of its processes reads", owner.consumer, queue)

        for queue in sorted(held & self._taken):
            _log.info("consumer %s takes over %s", owner.consumer, queue)

        self._taken = wanted - held
        self._held = held
        self._held_until = started_at + owner.seconds
