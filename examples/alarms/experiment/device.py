"""A simulated battery pack with a slightly inaccurate clock, a decreasing charge, and optional faults."""

import random
from dataclasses import dataclass
from typing import Literal
from uuid import UUID

from msgspec.json import encode

from ..messages import Reading, Report

Profile = Literal["normal", "overheating", "wrong_clock", "broken"]
"""``overheating`` gets hot often, ``wrong_clock`` has its clock set to 1970, and ``broken`` sends NaN and garbage."""

PROFILES: dict[int, Profile] = {7: "overheating", 31: "overheating", 58: "wrong_clock", 83: "broken"}
"""The faulty devices, by device number modulo 97. All of them overheat more often than normal devices."""

DISCHARGE_SECONDS = 600


@dataclass(frozen=True, slots=True)
class Device:
    """A device whose behavior depends only on its number, so it survives restarts. ``now`` is always the real time."""

    number: int

    @property
    def profile(self) -> Profile:
        return PROFILES.get(self.number % 97, "normal")

    def clock(self, now: float) -> float:
        """Return the time that the device's clock shows."""
        if self.profile == "wrong_clock":
            return now % 86_400
        return now + self.number % 9 - 4

    def reading(self, now: float, hot: bool) -> bytes:
        """Return an encoded routine measurement."""
        if self.profile == "broken" and random.random() < 0.1:
            return self.corrupt_message()

        charge = round(100 - (100 * now / DISCHARGE_SECONDS + self.number) % 100, 1)
        reading = Reading(
            device=self.number,
            at=self.clock(now),
            voltage=round(42 + 0.12 * charge, 2),
            temperature=_temperature(hot),
            charge=charge,
        )
        return encode(reading)

    def report(self, key: UUID, now: float, hot: bool) -> bytes:
        """Return an encoded report that the device has overheated or cooled down."""
        return encode(Report(key, self.number, self.clock(now), _temperature(hot)))

    def corrupt_message(self) -> bytes:
        """Return a corrupt message, as a failed sensor or a loose wire would produce."""
        return random.choice([b'{"device":%d,"temperature":NaN}' % self.number, random.randbytes(24)])


def _temperature(hot: bool) -> float:
    celsius = random.uniform(70, 95) if hot else random.uniform(20, 40)
    return round(celsius, 1)
