"""The events that the services exchange."""

from dataclasses import dataclass
from typing import Literal

from pillarbox import event_type

State = Literal["raised", "recovered"]


@event_type("alarm.changed", version=1)
@dataclass(frozen=True, slots=True)
class AlarmChanged:
    """A device overheated or cooled down. The event ID is the ID of the device's report."""

    device: int
    state: State
    temperature: float
    at: float


@event_type("alarm.escalated", version=1)
@dataclass(frozen=True, slots=True)
class AlarmEscalated:
    """A device raised its second alarm within a minute."""

    device: int


@event_type("sms.requested", version=1)
@dataclass(frozen=True, slots=True)
class SmsRequested:
    """A text for the person on call. ``about`` lists the IDs of the events that it reports."""

    text: str
    about: list[str]
