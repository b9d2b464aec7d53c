"""Destinations in trouble while their broker answers: a topic without leader, without the right to write, or missing.

Their events would stand in front of all others at every claim. They are parked, uncharged, for about as long as the
trouble has lasted, so that the longer it goes on, the more of them are out of the way, and the rarer each is tried.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from pillarbox.events.message import Message

SHORTEST: Final = 1.0
LONGEST: Final = 15.0
"""Seconds of a pause; the longest is also how late the last event goes out once the destination is well again."""

_PROBES: Final = 200
"""Keys that are tried in a second, at most: a hundred thousand that wait for a queue must not hold up the others."""

MOST_DEAD: Final = 20
"""Events of a destination that are given up in a row. Where it took none in between, it is not they that are wrong."""

_MOST_KNOWN: Final = 10_000


def route_of(message: Message) -> str:
    """The destination together with what brokers route by."""
    return f"{message.destination} ({message.routing_key or message.event_type})"


def part_of(destination: str) -> str:
    """Some keys of it: another partition of the topic goes on."""
    return f"{destination} (some keys)"


class Outages:
    """Which destinations, or parts of them, are in trouble, and since when, in seconds of one monotonic clock that is
    passed in.

    ``refused`` counts events that were refused for good since the destination last took one. ``keys``: how many wait.
    """

    def __init__(self) -> None:
        self.keys = 0
        self._since: dict[str, float] = {}
        self._last: dict[str, float] = {}
        self.refused: Counter[str] = Counter()

    def __bool__(self) -> bool:
        return bool(self._since or self.refused)

    def pause(self, place: str, now: float, chance: float) -> float:
        """Seconds for which an event waits; ``chance`` in [0, 1) spreads them over the upper half."""
        lasted = now - self._since.get(place, now)
        return min(max(lasted, SHORTEST), max(LONGEST, self.keys / _PROBES)) * (0.5 + chance / 2)

    def trouble(self, place: str, now: float) -> bool:
        """Note trouble. Returns True when it is new."""
        new = place not in self._since
        if len(self._since) >= _MOST_KNOWN:  # routes made up per event would fill the memory
            self._since.clear()
            self._last.clear()
        self._since.setdefault(place, now)
        self._last[place] = now
        return new

    def took(self, messages: Iterable[Message], now: float) -> set[str]:
        """These got through. Returns the places whose trouble has ended, with that or because nothing fails there."""
        places = {place for one in messages for place in (one.destination, route_of(one))}
        for place in places & self.refused.keys():
            del self.refused[place]
        ended = places & self._since.keys()
        ended |= {place for place in self._since if now - self._last.get(place, now) > 2 * LONGEST}
        for place in ended:
            del self._since[place]
            self._last.pop(place, None)
        return ended
