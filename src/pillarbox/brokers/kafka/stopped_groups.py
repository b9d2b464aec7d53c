"""Chooses which stopped consumer groups of other applications a lag query examines.

A group without members has no assignment, so only its offsets show whether it reads our topics. Reading them needs
about three connections for each group, and a shared cluster has hundreds of groups. So each query examines a few, and
the process remembers the results. They expire, because a group can run and stop again between two queries.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from typing import Final, NamedTuple

GROUPS_PER_QUERY: Final = 40
REFRESH_SECONDS: Final = 600.0
"""A group without offsets in our topics is examined again after this time."""
EXPIRY_SECONDS: Final = 1_800.0
"""Such a group counts as not checked after this time. Until then, several queries can share the work of a refresh."""
MAX_REMEMBERED_GROUPS: Final = 3_000  # for each topic
_MAX_REMEMBERED_TOPICS: Final = 256


class Selection(NamedTuple):
    """The stopped groups, divided by what a query does with them."""

    with_offsets: list[str]  # Every query reads their lag.
    to_examine: list[str]
    without_offsets: set[str]  # They count as checked, even if this query does not examine them.


class _Result(NamedTuple):
    """What is known about one group in one topic. The times are monotonic."""

    has_offsets: bool = False
    read_at: float = -math.inf
    tried_at: float = -math.inf


_NEVER_TRIED: Final = _Result()
_lock: Final = threading.Lock()  # The outboxes of a process query at the same time.


@lru_cache(maxsize=_MAX_REMEMBERED_TOPICS)
def _get_results(cluster: str, topic: str) -> dict[str, _Result]:
    """Return the results by group. Each topic has its own, because the topics differ between queries."""
    return {}


class GroupMemory:
    """What this process knows about the groups' offsets in one or more topics of a cluster."""

    def __init__(self, cluster: str, topics: Iterable[str], monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        with _lock:
            self._results = {topic: _get_results(cluster, topic) for topic in topics}

    def select(self, stopped: Iterable[str]) -> Selection:
        """Divide the groups. Those that have waited longest for an attempt are examined first."""
        now = self._monotonic()
        with_offsets = []
        without_offsets = set()
        due = []
        for group in stopped:
            with _lock:
                results = [by_group.get(group, _NEVER_TRIED) for by_group in self._results.values()]
            if any(result.has_offsets for result in results):
                with_offsets.append(group)
                continue

            age = now - min(result.read_at for result in results)
            if age < EXPIRY_SECONDS:
                without_offsets.add(group)
            if age >= REFRESH_SECONDS:
                tried_at = min(result.tried_at for result in results)
                due.append((tried_at, group))

        to_examine = [group for _, group in sorted(due)[:GROUPS_PER_QUERY]]
        return Selection(with_offsets, to_examine, without_offsets)

    def record_offsets(self, group: str, topics: Collection[str]) -> None:
        """Record that the group has offsets in these topics, and not in the others."""
        now = self._monotonic()
        with _lock:
            for topic, by_group in self._results.items():
                _store(by_group, group, _Result(has_offsets=topic in topics, read_at=now, tried_at=now))

    def record_failure(self, group: str) -> None:
        """Put the group behind the others, so that unreadable groups cannot use up every query."""
        now = self._monotonic()
        with _lock:
            for by_group in self._results.values():
                result = by_group.get(group, _NEVER_TRIED)
                _store(by_group, group, result._replace(tried_at=now))

    def record_running(self, groups: Collection[str]) -> None:
        """Forget that these groups had no offsets, because they can commit some at any time."""
        with _lock:
            for by_group in self._results.values():
                for group in by_group.keys() & groups:
                    if not by_group[group].has_offsets:
                        del by_group[group]


def _store(by_group: dict[str, _Result], group: str, result: _Result) -> None:
    """Store the newest result, and drop the oldest if there are too many."""
    by_group.pop(group, None)
    by_group[group] = result
    if len(by_group) > MAX_REMEMBERED_GROUPS:
        oldest = next(iter(by_group))
        del by_group[oldest]
