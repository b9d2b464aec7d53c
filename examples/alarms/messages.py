"""The JSON messages that devices send. They are untrusted input and are validated."""

from typing import Annotated
from uuid import UUID

from msgspec import Meta, Struct

DeviceId = Annotated[int, Meta(ge=0, lt=2**31)]
Celsius = Annotated[float, Meta(ge=-273, le=2_000)]


class Report(Struct, frozen=True):
    """A threshold was crossed. The device generates ``id`` once and resends the report until it gets a reply."""

    id: UUID
    device: DeviceId
    at: float
    temperature: Celsius


class Reading(Struct, frozen=True):
    """A routine measurement. It is sent once and gets no reply, because the next reading soon replaces it."""

    device: DeviceId
    at: float
    voltage: Annotated[float, Meta(ge=0, le=1_000)]
    temperature: Celsius
    charge: Annotated[float, Meta(ge=0, le=100)]


def checked_time(claimed: float, arrived: float) -> float:
    """Return the device's time, or the arrival time if it is over a day behind or a minute ahead (Unix seconds)."""
    return claimed if arrived - 86_400 <= claimed <= arrived + 60 else arrived
