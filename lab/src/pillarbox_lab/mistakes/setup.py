"""What the program of a mistake is given: two databases, a log, requests; and how what it leaves is counted."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from typing import Final
from uuid import uuid4

from sqlalchemy import Engine, Table, func, insert, select
from sqlalchemy.orm import Session

from pillarbox.consumer import Consumer, FailurePolicy, Received
from pillarbox.db.engines import sqlite_engine
from pillarbox.errors import LabError
from pillarbox.relay import RelaySettings
from pillarbox.relay_factory import relay_for
from pillarbox.retry import RetryPolicy
from pillarbox_lab.alarms import Alarm, AlarmRaised, lab_alarm, lab_notification, plain_engine
from pillarbox_lab.model import Model
from pillarbox_lab.processes.child import InjectedError
from pillarbox_lab.sandboxes import BrokerSandbox, DatabaseSandbox

_PATIENCE: Final = 300.0  # seconds until everything is sent, or consumed
_NAME: Final = "notifications"


class Counted(Model, frozen=True):
    """Figures by what they count, and the harm in a few words: empty where there is none."""

    figures: Mapping[str, float | str]
    harm: str


def notify(event: Received[AlarmRaised], session: Session) -> None:
    """What the consumer does about an alarm."""
    session.execute(insert(lab_notification).values(consumer=_NAME, event_id=event.id))


class Setup(ExitStack):
    """Every second one of ``alarms`` is ``unlucky``. Engines and relays end with the ``with`` block."""

    def __init__(self, database: DatabaseSandbox, broker: BrokerSandbox, rounds: int) -> None:
        super().__init__()
        self.database, self.broker = database, broker
        self.shop, self.elsewhere = self._engine(database.shop_url), self._engine(database.consumers_url)
        self.alarms = [Alarm(str(uuid4()), f"sensor-{number}", 90) for number in range(rounds)]
        self.unlucky = {one.event_id for one in self.alarms[::2]}

    def fault(self, alarm: Alarm) -> None:
        """Raises InjectedError for an unlucky alarm, the first time."""
        if alarm.event_id in self.unlucky:
            self.unlucky.remove(alarm.event_id)
            raise InjectedError

    def serve(self, request: Callable[[Alarm], None]) -> None:
        """A request for each alarm; one that fails is over, and the next is served."""
        for alarm in self.alarms:
            with suppress(InjectedError):
                request(alarm)

    def start_relay(self, database: DatabaseSandbox) -> None:
        """The product's, in a thread."""
        self.enter_context(relay_for(database.shop_url, self.broker.url, RelaySettings(poll_max=0.05)).started())

    def drain(self, database: DatabaseSandbox) -> None:
        """Wait until the relay has sent everything."""
        _until(lambda: database.count_pending() == 0, "sent")

    def count(
        self, outbox: DatabaseSandbox, handler: Callable[[Received[AlarmRaised], Session], None] = notify
    ) -> Counted:
        """Send what ``outbox`` holds, let a consumer with an inbox handle it, and compare rows and notifications."""
        self.start_relay(outbox)
        self.drain(outbox)
        sources, retry = [self.broker.source(_NAME)], RetryPolicy(base=0.05, cap=0.1)
        consumer = Consumer(
            _NAME, database=self.elsewhere, broker=self.broker.url, sources=sources, failures=FailurePolicy(retry=retry)
        )
        consumer.on(AlarmRaised)(handler)
        with consumer.start():
            _until(lambda: self.broker.consumer_position(_NAME)["lag"] == 0, "consumed")
        rows, told = _rows(self.shop, lab_alarm), _rows(self.elsewhere, lab_notification)
        figures = {
            "requests": len(self.alarms),
            "alarm rows": rows,
            "messages": len(self.broker.records()),
            "notifications": told,
        }
        harm = f"{rows - told} never notified" if told < rows else f"{told - rows} notified twice"
        return Counted(figures, "" if told == rows else harm)

    def _engine(self, url: str) -> Engine:
        engine = sqlite_engine(url) if url.startswith("sqlite") else plain_engine(url)
        self.callback(engine.dispose)
        return engine


def _rows(engine: Engine, table: Table) -> int:
    with engine.connect() as connection:
        return connection.execute(select(func.count()).select_from(table)).scalar_one()


def _until(condition: Callable[[], bool], done: str) -> None:
    end = time.monotonic() + _PATIENCE
    while not condition():
        if time.monotonic() > end:
            raise LabError(f"Not everything was {done} within {_PATIENCE:g} s.", fix="Give fewer --rounds.")
        time.sleep(0.05)
