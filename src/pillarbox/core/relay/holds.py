"""The in-memory index of a partition's holds.

A hold is due when the relay should try to publish them again. `Hold.mode` is one of:

* "backoff": the failed event, whose row ID is `Hold.head_id`, will be retried.
* "dead": the failed event is a dead letter, so only an operator can release the hold.
* "outage": the destination is unavailable and will be tried again.
* "drain": the hold has been released, and the blocked events are being published. Such a hold is always due.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import NamedTuple

from pillarbox.core.relay.outages import MAX_PROBE_DELAY
from pillarbox.core.relay.store import EVERY_KEY, Hold, OrderingKey


class HoldEntry(NamedTuple):
    """A hold and the monotonic time at which it is due. ``due_at`` is None if only an operator can release it."""

    hold: Hold
    due_at: float | None


class Holds:
    """The holds of one partition, with a schedule of when they are due.

    There may be a million holds in mode "dead". To save memory, each of them keeps only the dead letter's row ID (about
    100 bytes per hold). The destination and reason of every hold are dropped, because the relay never uses them.
    """

    def __init__(self, holds: Iterable[Hold], now: float) -> None:
        self._entries: dict[OrderingKey, HoldEntry] = {}  # All holds except those in mode "dead".
        self.counts: Counter[int] = Counter()  # The number of those holds, by destination hash.
        # For holds in mode "dead": (partition, destination hash) -> key hash -> row ID of the dead letter.
        self._dead_head_ids: dict[tuple[int, int], dict[int, int]] = {}
        self._schedule: list[tuple[float, OrderingKey]] = []  # A heap. It may contain outdated items.
        for hold in holds:
            self.put(hold, now)
        # A due time may be far in the future if the clock was set too far ahead when that time was stored.
        self.reschedule_outage_holds(MAX_PROBE_DELAY, now)

    def __len__(self) -> int:
        return len(self._entries) + sum(map(len, list(self._dead_head_ids.values())))

    def __bool__(self) -> bool:
        return bool(self._entries) or any(self._dead_head_ids.values())

    def __iter__(self) -> Iterator[HoldEntry]:
        yield from self._entries.values()
        for (partition_no, destination_hash), head_ids in self._dead_head_ids.items():
            for key_hash, head_id in head_ids.items():
                yield _dead_entry(OrderingKey(partition_no, key_hash, destination_hash), head_id)

    @property
    def scheduled(self) -> Iterator[HoldEntry]:
        """The holds that have a due time. This includes the holds whose mode is `drain`."""
        return (entry for entry in self._entries.values() if entry.due_at is not None)

    def get(self, key: OrderingKey) -> HoldEntry | None:
        """Return the hold on exactly this ordering key."""
        entry = self._entries.get(key)
        if entry is not None or not self._dead_head_ids:
            return entry
        partition_no, key_hash, destination_hash = key
        head_id = self._dead_head_ids.get((partition_no, destination_hash), {}).get(key_hash)
        return None if head_id is None else _dead_entry(key, head_id)

    def blocking(self, key: OrderingKey) -> Hold | None:
        """Return the hold that blocks this ordering key: a hold on the key itself, or on its whole destination."""
        entry = self.get(key) or self.get(key._replace(key_hash=EVERY_KEY))
        return None if entry is None else entry.hold

    def key_hashes(self, limit: int) -> list[int]:
        """Return up to ``limit`` hashes of keys that have their own hold."""
        key_hashes = chain((key.key_hash for key in self._entries), *self._dead_head_ids.values())
        return list(islice((key_hash for key_hash in key_hashes if key_hash != EVERY_KEY), limit))

    def put(self, hold: Hold, now: float) -> None:
        """Add a hold, or replace the hold on the same ordering key."""
        self.remove(hold.ordering_key)
        if hold.mode == "dead":
            partition_no, key_hash, destination_hash = hold.ordering_key
            self._dead_head_ids.setdefault((partition_no, destination_hash), {})[key_hash] = hold.head_id
            return
        due_at = 0.0 if hold.mode == "drain" else None if hold.due_in is None else now + hold.due_in
        self._entries[hold.ordering_key] = HoldEntry(hold._replace(destination="", reason=""), due_at)
        self.counts[hold.ordering_key.destination_hash] += 1
        if due_at is not None:
            heapq.heappush(self._schedule, (due_at, hold.ordering_key))
            if len(self._schedule) > 2 * len(self._entries) + 64:  # Rebuild the heap without its outdated items.
                self._schedule = [
                    (entry.due_at, key) for key, entry in self._entries.items() if entry.due_at is not None
                ]
                heapq.heapify(self._schedule)

    def reschedule_outage_holds(self, max_delay: float, now: float, destination_hash: int | None = None) -> None:
        """Spread "outage" holds evenly over the next `max_delay` seconds if they would otherwise be due later."""
        late_holds = [
            hold
            for hold, due_at in self._entries.values()
            if hold.mode == "outage" and (due_at or 0) > now + max_delay
            if destination_hash in (None, hold.ordering_key.destination_hash)
        ]
        for position, hold in enumerate(late_holds, start=1):
            self.put(hold._replace(due_in=max_delay * position / len(late_holds)), now)

    def remove(self, key: OrderingKey) -> None:
        partition_no, key_hash, destination_hash = key
        if self._entries.pop(key, None) is not None:
            self.counts[destination_hash] -= 1
            if not self.counts[destination_hash]:
                del self.counts[destination_hash]
        if self._dead_head_ids:
            self._dead_head_ids.get((partition_no, destination_hash), {}).pop(key_hash, None)

    def due(self, now: float, limit: int) -> list[Hold]:
        """Return up to ``limit`` holds that are due. A key's hold is postponed while its destination is failing."""
        due_holds: list[Hold] = []
        items_to_push: list[tuple[float, OrderingKey]] = []
        seen: set[OrderingKey] = set()  # A hold that was put twice with the same due time is in the heap twice.
        while self._schedule and self._schedule[0][0] <= now and len(due_holds) < limit:
            due_at, key = heapq.heappop(self._schedule)
            entry = self._entries.get(key)
            if entry is None or entry.due_at != due_at or key in seen:
                continue
            seen.add(key)
            destination_entry = self.get(key._replace(key_hash=EVERY_KEY)) if key.key_hash != EVERY_KEY else None
            if destination_entry is not None and destination_entry.hold.mode in ("outage", "dead"):
                postponed_to = max(destination_entry.due_at or 0.0, now + 1.0)
                self._entries[key] = entry._replace(due_at=postponed_to)
                items_to_push.append((postponed_to, key))
                continue
            items_to_push.append((due_at, key))  # The hold stays due until it is replaced or removed.
            due_holds.append(entry.hold)
        for item in items_to_push:
            heapq.heappush(self._schedule, item)
        return due_holds


def _dead_entry(key: OrderingKey, head_id: int) -> HoldEntry:
    return HoldEntry(Hold(key, "dead", head_id, None, "", ""), None)
