"""One simulated battery pack: a clock that is a little off, a charge that runs down, and a mood."""

import random
from dataclasses import dataclass
from typing import Literal
from uuid import UUID

from msgspec.json import encode

from ..messages import Reading, Report

Mood = Literal["calm", "feverish", "amnesiac", "broken"]
"""Feverish: overheats often. Amnesiac: so does this one, and it thinks it is 1970. Broken: sends NaN and garbage."""

MOODS: dict[int, Mood] = {7: "feverish", 31: "feverish", 58: "amnesiac", 83: "broken"}
"""By the device's number modulo 97."""

DISCHARGE_SECONDS = 600


@dataclass(frozen=True, slots=True)
class Device:
    """All that it is follows from its number, so it is the same after a restart. ``now`` is the true time."""

    number: int

    @property
    def mood(self) -> Mood:
        return MOODS.get(self.number % 97, "calm")

    def clock(self, now: float) -> float:
        """What time it thinks it is."""
        return now % 86_400 if self.mood == "amnesiac" else now + self.number % 9 - 4

    def reading(self, now: float, hot: bool) -> bytes:
        """A routine measurement."""
        if self.mood == "broken" and random.random() < 0.1:
            return self.nonsense()
        charge = round(100 - (100 * now / DISCHARGE_SECONDS + self.number) % 100, 1)
        return encode(Reading(self.number, self.clock(now), round(42 + 0.12 * charge, 2), _temperature(hot), charge))

    def report(self, key: UUID, now: float, hot: bool) -> bytes:
        """It has become hot, or cool again."""
        return encode(Report(key, self.number, self.clock(now), _temperature(hot)))

    def nonsense(self) -> bytes:
        """What a dead sensor or a loose wire makes of a message."""
        return random.choice([b'{"device":%d,"temperature":NaN}' % self.number, random.randbytes(24)])


def _temperature(hot: bool) -> float:
    return round(random.uniform(70, 95) if hot else random.uniform(20, 40), 1)
