"""The holds of a partition: keys and destinations whose later events wait."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import NamedTuple

from pillarbox.relay.outages import LONGEST
from pillarbox.relay.store import EVERY_KEY, Hold, OrderingKey


class Waiting(NamedTuple):
    """A hold, and when something is to be done about it, in seconds of the relay's monotonic clock (None: never)."""

    hold: Hold
    due: float | None


class Holds:
    """The holds of one partition, and which of them is due next.

    There may be a million dead keys: of their holds only the head's id is kept, about 100 bytes each. Destination and
    reason are in the table, and no decision needs them.
    """

    def __init__(self, holds: Iterable[Hold], now: float) -> None:
        self._by_key: dict[OrderingKey, Waiting] = {}  # all but the dead ones
        self._dead: dict[tuple[int, int], dict[int, int]] = {}  # partition, destination: key: row id of the head
        self._agenda: list[tuple[float, OrderingKey]] = []
        for hold in holds:
            self.put(hold, now)
        self.hurry(LONGEST, now)  # their times may be of a clock that was ahead, which was the very trouble

    def __len__(self) -> int:
        return len(self._by_key) + sum(map(len, list(self._dead.values())))

    def __bool__(self) -> bool:
        return bool(self._by_key) or any(self._dead.values())

    def __iter__(self) -> Iterator[Waiting]:
        yield from self._by_key.values()
        for (number, destination_hash), heads in self._dead.items():
            for key_hash, head_id in heads.items():
                yield _dead(OrderingKey(number, key_hash, destination_hash), head_id)

    @property
    def coming(self) -> Iterator[Waiting]:
        """Those that come due by themselves, or drain."""
        return (one for one in self._by_key.values() if one.due is not None)

    def get(self, key: OrderingKey) -> Waiting | None:
        """The hold on exactly this key."""
        found = self._by_key.get(key)
        if found is not None or not self._dead:
            return found
        number, key_hash, destination_hash = key
        head_id = self._dead.get((number, destination_hash), {}).get(key_hash)
        return None if head_id is None else _dead(key, head_id)

    def over(self, key: OrderingKey) -> Hold | None:
        """The hold that makes an event of this key wait: on its destination, or on itself."""
        waiting = self.get(key) or self.get(key._replace(key_hash=EVERY_KEY))
        return None if waiting is None else waiting.hold

    def key_hashes(self, limit: int) -> list[int]:
        """Up to ``limit`` hashes of keys with a hold of their own."""
        key_hashes = chain((key.key_hash for key in self._by_key), *self._dead.values())
        return list(islice((key_hash for key_hash in key_hashes if key_hash != EVERY_KEY), limit))

    def put(self, hold: Hold, now: float) -> None:
        """Add or replace."""
        self.drop(hold.ordering_key)
        if hold.mode == "dead":
            number, key_hash, destination_hash = hold.ordering_key
            self._dead.setdefault((number, destination_hash), {})[key_hash] = hold.head_id
            return
        due = 0.0 if hold.mode == "drain" else None if hold.due_in is None else now + hold.due_in
        self._by_key[hold.ordering_key] = Waiting(hold._replace(destination="", reason=""), due)
        if due is not None:
            heapq.heappush(self._agenda, (due, hold.ordering_key))
            if len(self._agenda) > 2 * len(self._by_key) + 64:
                self._agenda = [(w.due, k) for k, w in self._by_key.items() if w.due is not None]
                heapq.heapify(self._agenda)

    def hurry(self, latest: float, now: float) -> None:
        """What waits for a destination in trouble is due within ``latest`` seconds: one of them is well again."""
        late = [one for one in self._by_key.values() if one.hold.mode == "outage" and (one.due or 0) > now + latest]
        for place, waiting in enumerate(late, start=1):
            self.put(waiting.hold._replace(due_in=latest * place / len(late)), now)

    def drop(self, key: OrderingKey) -> None:
        """It is free."""
        number, key_hash, destination_hash = key
        self._by_key.pop(key, None)
        if self._dead:
            self._dead.get((number, destination_hash), {}).pop(key_hash, None)

    def due(self, now: float, limit: int) -> list[Hold]:
        """Up to ``limit`` holds to work on now; a key whose destination waits is none of them."""
        found: list[Hold] = []
        later: list[tuple[float, OrderingKey]] = []
        seen: set[OrderingKey] = set()  # a hold that was put again with the same due is on the agenda twice
        while self._agenda and self._agenda[0][0] <= now and len(found) < limit:
            due, key = heapq.heappop(self._agenda)
            waiting = self._by_key.get(key)
            if waiting is None or waiting.due != due or key in seen:
                continue
            seen.add(key)
            above = self.get(key._replace(key_hash=EVERY_KEY)) if key.key_hash != EVERY_KEY else None
            if above is not None and above.hold.mode != "drain":
                again = max(above.due or 0.0, now + 1.0)
                self._by_key[key] = waiting._replace(due=again)
                later.append((again, key))
                continue
            later.append((due, key))  # it stays on the agenda until it is put anew or dropped
            found.append(waiting.hold)
        for entry in later:
            heapq.heappush(self._agenda, entry)
        return found


def _dead(key: OrderingKey, head_id: int) -> Waiting:
    return Waiting(Hold(key, "dead", head_id, None, "", ""), None)
