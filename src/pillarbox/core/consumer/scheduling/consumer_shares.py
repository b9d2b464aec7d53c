"""Busy consumers in one process get equal shares of the workers. A consumer that is busy alone gets all of them."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Hashable
from math import ceil
from typing import Final

RESERVATION_SECONDS: Final = 0.5
"""How long a consumer's share stays reserved after it was refused a worker. It asks again several times per second."""


class SharedLimit:
    """A limit on the running handlers of all consumers that use one database. It is thread-safe.

    Attributes:
        retries: The lower limit that also applies to retries (``retry_share.py``), or None if this is that limit.
    """

    def __init__(self, size: int, retries: SharedLimit | None = None) -> None:
        self.retries = retries
        self._lock = threading.Lock()
        self._size = self._free = size
        self._busy = Counter[Hashable]()
        self._refused_at: dict[Hashable, float] = {}

    def request(self, consumer: Hashable, now: float) -> bool:
        """Return whether a consumer may start a handler. If not, reserve its share of the workers that become free."""
        with self._lock:
            return self._request(consumer, now)

    def acquire(self, consumer: Hashable, now: float, *, force: bool) -> bool:
        """Count a handler if the limit allows it, or in any case with ``force``."""
        with self._lock:
            if not (force or self._request(consumer, now)):
                return False
            self._free -= 1
            self._busy[consumer] += 1
            return True

    def release(self, consumer: Hashable) -> None:
        with self._lock:
            self._free += 1
            self._busy[consumer] -= 1
            if not self._busy[consumer]:
                del self._busy[consumer]

    def _request(self, consumer: Hashable, now: float) -> bool:
        if self._free > 0 and (not self._refused_at or self._is_within_share(consumer, now)):
            return True
        self._refused_at[consumer] = now
        return False

    def _is_within_share(self, consumer: Hashable, now: float) -> bool:
        self._refused_at = {other: at for other, at in self._refused_at.items() if now - at < RESERVATION_SECONDS}
        others = self._refused_at.keys() - {consumer}
        share, busy = self._size / (len(others) + 1), self._busy[consumer]
        if busy < int(share):
            return True
        # The workers that remain after the division go to the first consumers that ask, one to each.
        reserved = sum(max(0, int(share) - self._busy[other]) for other in others)
        return busy < ceil(share) and self._free > reserved
