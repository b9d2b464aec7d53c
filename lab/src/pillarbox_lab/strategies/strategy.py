"""What every way of sending is given, and the shape of what it is."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from sqlalchemy import Engine

from pillarbox.events.destination import Destination
from pillarbox.events.event import to_message
from pillarbox.events.message import to_headers
from pillarbox.outbox import Outbox
from pillarbox_lab.alarms import Alarm
from pillarbox_lab.clients import ClientSender
from pillarbox_lab.model import Impossible
from pillarbox_lab.plans import Column

NO_RELAY: Final = Impossible("There is no relay: whoever commits also sends.")
ONE_COMMIT: Final = Impossible("The broker has no transaction of its own here that could fail to commit.")


@dataclass(frozen=True, slots=True)
class Shop:
    """The application's database, where its messages go, and its client of the broker or its outbox."""

    engine: Engine
    destination: Destination
    sender: ClientSender | None = None
    outbox: Outbox | None = None

    def send(self, alarm: Alarm) -> None:
        """By the broker's own client, as an outbox would send it; returns when the broker has confirmed."""
        assert self.sender is not None
        event: Any = alarm.event
        message = to_message(event, self.destination, event_id=event.id, occurred_at=datetime.now(UTC))
        self.sender.send(alarm.event_id, alarm.device, message.payload, dict(to_headers(message)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Strategy(Column):
    """``program`` serves one request: keep the alarm and see to it that others are told. Its errors end the request.

    ``transactional``: its client begins and commits transactions of the broker. ``check_back`` answers the broker
    whether an event, so many seconds old, has happened; None: ask again.
    """

    program: Callable[[Shop, Alarm], None]
    needs_relay: bool = False
    transactional: bool = False
    check_back: Callable[[Shop, str, float], bool | None] | None = None
