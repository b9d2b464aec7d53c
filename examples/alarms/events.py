"""What the services tell each other."""

from dataclasses import dataclass
from typing import Literal

from pillarbox import event_type

State = Literal["raised", "recovered"]


@event_type("alarm.changed", version=1)
@dataclass(frozen=True, slots=True)
class AlarmChanged:
    """A device became too hot, or cool again. The event's id is the one that the device gave its report."""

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
    """One text for the person on call, and the ids of the events that it is about."""

    text: str
    about: list[str]
