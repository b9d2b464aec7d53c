"""The harness that runs a mistake's program with two databases and a broker, and measures the result."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from typing import Final
from uuid import uuid4

from sqlalchemy import Engine, Table, func, insert, select
from sqlalchemy.orm import Session

from pillarbox import FailurePolicy, Received
from pillarbox.core.relay import RelaySettings
from pillarbox.db.connections.sqlite import sqlite_engine
from pillarbox.db.schema import inbox_parked
from pillarbox.support.config import Config
from pillarbox.support.config.retry import RetryPolicy
from pillarbox.wiring.relays import create_embedded_relay
from pillarbox_lab.alarms import Alarm, AlarmRaised, create_plain_engine, lab_alarm, lab_notification
from pillarbox_lab.errors import LabError
from pillarbox_lab.isolated_consumer import IsolatedConsumer
from pillarbox_lab.model import Model
from pillarbox_lab.processes.child import InjectedError
from pillarbox_lab.sandboxes import BrokerSandbox, DatabaseSandbox

_TIMEOUT: Final = 300.0  # Seconds allowed for publishing or consuming all events.
_CONSUMER_NAME: Final = "notifications"


class Measurements(Model, frozen=True):
    """Measured values by label, and a short description of the harm done, which is empty if there was none."""

    figures: Mapping[str, float | str]
    harm: str


def notify(event: Received[AlarmRaised], session: Session) -> None:
    """Insert a notification for an alarm. This is the default handler."""
    session.execute(insert(lab_notification).values(consumer=_CONSUMER_NAME, event_id=event.id))


class Harness(ExitStack):
    """Provides database engines and sample events (device alarms), and plans a fault for half of the alarms.

    `shop` is the application's database. Leaving the ``with`` block disposes of the engines and stops the relays.
    """

    def __init__(self, database: DatabaseSandbox, broker: BrokerSandbox, rounds: int) -> None:
        super().__init__()
        self.database = database
        self.broker = broker
        self.shop = self._engine(database.shop_url)
        self.consumer_engine = self._engine(database.consumers_url)
        self.alarms = [Alarm(str(uuid4()), f"sensor-{number}", 90) for number in range(rounds)]
        self.pending_faults = {alarm.event_id for alarm in self.alarms[::2]}

    def inject_fault(self, alarm: Alarm) -> None:
        """Raise ``InjectedError`` if a fault is planned for this alarm. Each fault is raised only once."""
        if alarm.event_id in self.pending_faults:
            self.pending_faults.remove(alarm.event_id)
            raise InjectedError

    def serve(self, request: Callable[[Alarm], None]) -> None:
        """Call ``request`` for each alarm, and continue with the next alarm after an injected fault."""
        for alarm in self.alarms:
            with suppress(InjectedError):
                request(alarm)

    def start_relay(self, database: DatabaseSandbox) -> None:
        """Start a Pillarbox relay in a background thread."""
        config = Config(database=database.shop_url, broker=self.broker.url, relay=RelaySettings(poll_max=0.05))
        self.enter_context(create_embedded_relay(config).running())

    def drain(self, database: DatabaseSandbox) -> None:
        """Wait until the relay has published all events."""
        _wait_until(lambda: database.count_pending() == 0, "sent")

    def deliver_and_measure(
        self, outbox_database: DatabaseSandbox, handler: Callable[[Received[AlarmRaised], Session], None] = notify
    ) -> Measurements:
        """Publish the outbox's events, consume them with an inbox, and compare alarms with notifications."""
        self.start_relay(outbox_database)
        self.drain(outbox_database)
        sources = [self.broker.source(_CONSUMER_NAME)]
        retry = RetryPolicy(base=0.05, cap=0.1)
        consumer = IsolatedConsumer(
            _CONSUMER_NAME,
            database=self.consumer_engine,
            broker=self.broker.url,
            sources=sources,
            failures=FailurePolicy(retry=retry),
        )
        consumer.on(AlarmRaised)(handler)
        with consumer.start():
            _wait_until(lambda: self.broker.consumer_position(_CONSUMER_NAME)["lag"] == 0, "consumed")
            _wait_until(lambda: _count_rows(self.consumer_engine, inbox_parked) == 0, "retried")

        rows = _count_rows(self.shop, lab_alarm)
        notified = _count_rows(self.consumer_engine, lab_notification)
        figures = {
            "requests": len(self.alarms),
            "alarm rows": rows,
            "messages": len(self.broker.records()),
            "notifications": notified,
        }
        harm = f"{rows - notified} never notified" if notified < rows else f"{notified - rows} notified twice"
        return Measurements(figures, "" if notified == rows else harm)

    def _engine(self, url: str) -> Engine:
        engine = sqlite_engine(url) if url.startswith("sqlite") else create_plain_engine(url)
        self.callback(engine.dispose)
        return engine


def _count_rows(engine: Engine, table: Table) -> int:
    with engine.connect() as connection:
        return connection.execute(select(func.count()).select_from(table)).scalar_one()


def _wait_until(condition: Callable[[], bool], expected_state: str) -> None:
    deadline = time.monotonic() + _TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise LabError(f"Not all events were {expected_state} within {_TIMEOUT:g} s.", fix="Use fewer --rounds.")
        time.sleep(0.05)
