"""How many handlers a consumer runs at the same time, and how it divides that time between new events and retries."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

from sqlalchemy import Engine

from pillarbox.db.dialects import dialect_of

DEFAULT_WORKERS: Final = 5
"""The default limit for handlers that need a thread or a connection. It is a third of SQLAlchemy's default pool."""

DEFAULT_ASYNC_WORKERS: Final = 100
"""The default limit for async handlers without a transaction. It equals httpx's and aiohttp's connection limits."""


class SharedLimit:
    """A limit on the running handlers of all consumers that use one engine. It is thread-safe.

    Attributes:
        released_at: The monotonic time at which a handler last finished.
    """

    def __init__(self, size: int) -> None:
        self._lock = threading.Lock()
        self.free = size
        self.released_at = 0.0

    def acquire(self, *, force: bool) -> bool:
        """Count a handler if the limit allows it, or in any case with ``force``."""
        with self._lock:
            acquired = force or self.free > 0
            self.free -= acquired
            return acquired

    def release(self, now: float) -> None:
        with self._lock:
            self.free += 1
            self.released_at = now


@dataclass(frozen=True, slots=True)
class Limits:
    """The concurrency of one consumer.

    Attributes:
        workers: The maximum number of handlers that run at the same time.
        transactions: How many of those handlers may run in a transaction.
        single_writer: True on SQLite, where parking must wait for the handler's transaction.
        shared_transactions: The limit that handlers in a transaction share with other consumers, if any.
        shared_others: The same for handlers without a transaction.
    """

    workers: int
    transactions: int
    single_writer: bool = False
    shared_transactions: SharedLimit | None = None
    shared_others: SharedLimit | None = None


_shared_limits: Final[WeakValueDictionary[tuple[str, int], SharedLimit]] = WeakValueDictionary()
_shared_limits_lock: Final = threading.Lock()


def choose_limits(workers: int | None, engine: Engine, *, all_atomic: bool) -> Limits:
    """Return a consumer's limits. ``all_atomic`` is true if all of its handlers run in a transaction.

    The default limits are shared by the consumers of one database in this process. An explicit ``workers`` is not.
    """
    single_writer = not dialect_of(engine).has_row_locks
    if workers is not None:
        return Limits(workers, 1 if single_writer else workers, single_writer)
    transactions = 1 if single_writer else DEFAULT_WORKERS
    total = DEFAULT_ASYNC_WORKERS if engine.dialect.is_async and not all_atomic else transactions
    with _shared_limits_lock:
        shared = [
            _shared_limits.setdefault((str(engine.url), size), SharedLimit(size)) for size in (transactions, total)
        ]
    return Limits(total, transactions, single_writer, *shared)


class Slots:
    """Counts a consumer's busy workers. The caller provides the locking.

    A consumer may always run one handler of each kind, even if a shared limit is reached. Otherwise the slow handlers
    of one consumer could stop all other consumers.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._shared = {True: limits.shared_transactions, False: limits.shared_others}
        self._busy = {True: 0, False: 0}  # by whether the handlers run in a transaction
        self._retries = 0
        self._retry_debt = 0.0  # retries' run time minus that of new events, counted while new events wait

    @property
    def transactions(self) -> int:
        return self._busy[True]

    def __len__(self) -> int:
        return self._busy[True] + self._busy[False]

    def is_free(self, *, atomic: bool) -> bool:
        if len(self) >= self._limits.workers or (atomic and self.transactions >= self._limits.transactions):
            return False
        shared = self._shared[atomic]
        return shared is None or shared.free > 0 or not self._busy[atomic]

    def is_full_since(self, time: float) -> bool:
        """Return whether no handler without a transaction can start, and no shared slot was freed after ``time``."""
        if len(self) >= self._limits.workers:
            return True
        shared = self._limits.shared_others
        return shared is not None and shared.released_at < time and not self.is_free(atomic=False)

    def acquire(self, *, atomic: bool) -> bool:
        shared = self._shared[atomic]
        if not self.is_free(atomic=atomic) or (shared and not shared.acquire(force=not self._busy[atomic])):
            return False
        self._busy[atomic] += 1
        return True

    def start_retry(self) -> None:
        self._retries += 1

    def release(self, started_at: float, now: float, *, atomic: bool, is_retry: bool, new_events_wait: bool) -> None:
        """Free a worker that has been busy since ``started_at``."""
        seconds = now - started_at
        self._busy[atomic] -= 1
        self._retries -= is_retry
        if shared := self._shared[atomic]:
            shared.release(now)
        self.charge(seconds if is_retry else -seconds, new_events_wait=new_events_wait)

    def charge(self, retry_seconds: float, *, new_events_wait: bool) -> None:
        """Add to the time that retries have used. New events pass a negative number."""
        self._retry_debt = max(0.0, self._retry_debt + retry_seconds) if new_events_wait else 0.0

    @property
    def retry_share(self) -> int:
        """How many more retries may start while new events wait. Retries get half the workers and half the time."""
        return 0 if self._retry_debt > 0 else max(1, self._limits.workers // 2) - self._retries
