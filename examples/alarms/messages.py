"""What devices send, as JSON. Nothing in it is taken on trust."""

from typing import Annotated
from uuid import UUID

from msgspec import Meta, Struct

DeviceId = Annotated[int, Meta(ge=0, lt=2**31)]
Celsius = Annotated[float, Meta(ge=-273, le=2_000)]


class Report(Struct, frozen=True):
    """A threshold was crossed. The device makes ``id`` once, and repeats the report until it is answered."""

    id: UUID
    device: DeviceId
    at: float
    temperature: Celsius


class Reading(Struct, frozen=True):
    """A routine measurement. Sent once and never answered: the next one is on its way."""

    device: DeviceId
    at: float
    voltage: Annotated[float, Meta(ge=0, le=1_000)]
    temperature: Celsius
    charge: Annotated[float, Meta(ge=0, le=100)]


def checked_time(claimed: float, arrived: float) -> float:
    """The device's time, unless it is over a day old or a minute ahead; all times are Unix seconds."""
    return claimed if arrived - 86_400 <= claimed <= arrived + 60 else arrived
