"""Do not take over a lease only because the database's clock has stepped forward.

After such a step, every lease looks expired until its owner renews it. A lease therefore counts as abandoned only after
this process has seen it stay unchanged for longer than the owner's renewal interval, by its own monotonic clock.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

_MAX_LEASES: Final = 100_000


class ExpiryWatch:
    """Remembers when each version of a lease was first seen. It is not thread-safe.

    >>> watch = ExpiryWatch()
    >>> watch.seconds_unchanged("a", "12:00", now=1.0), watch.seconds_unchanged("a", "12:00", now=4.0)
    (0.0, 3.0)
    >>> watch.seconds_unchanged("a", "12:01", now=5.0)
    0.0
    """

    def __init__(self) -> None:
        self._first_seen: dict[Hashable, tuple[object, float]] = {}

    def seconds_unchanged(self, lease: Hashable, renewed_at: object, now: float) -> float:
        """Return for how long a lease has had the stored time ``renewed_at``, which the caller has just read."""
        seen = self._first_seen.get(lease)
        if seen is not None:
            seen_renewal, first_seen_at = seen
            if seen_renewal == renewed_at:
                return now - first_seen_at

        if len(self._first_seen) >= _MAX_LEASES:
            oldest_lease = next(iter(self._first_seen))
            del self._first_seen[oldest_lease]

        self._first_seen[lease] = (renewed_at, now)
        return 0.0
