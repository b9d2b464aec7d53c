"""A handler without a transaction may run for hours, so `status` does not report it as a problem."""

import threading
from collections.abc import Iterator

import pytest
from sqlalchemy import Connection, create_engine

from pillarbox import ConsumerSettings, Event, Pillarbox, Received, relay_for
from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.inbox.sql import heartbeats
from pillarbox.ops.sql.findings import Finding
from pillarbox.ops.sql.snapshot import Facts
from pillarbox.ops.status import subscriptions
from pillarbox.ops.status.diagnose import consumers
from pillarbox.ops.status.monitor import Monitor
from services.waiting import wait_until
from tests.support.deadlines import FOREVER

GRACE_SECONDS = 1.0
pytestmark = pytest.mark.parametrize("database_name", ["postgres"], indirect=True)


class Exporter:
    """A consumer with two workers, whose handlers do not return until `released` is set."""

    def __init__(self, url: str) -> None:
        self.engine, self.released = create_engine(url), threading.Event()
        self.broker = f"database+{url}"
        self.app = Pillarbox(self.engine, broker="database")
        self.app.install()
        self.consumer = self.app.consumer("exporter", sources=["jobs"], settings=ConsumerSettings(workers=2))

        @self.consumer.on("export")
        def export(event: Received) -> None:
            self.released.wait(FOREVER)

        @self.consumer.on("update")
        def update(event: Received, connection: Connection) -> None:
            self.released.wait(FOREVER)

    def add(self, event_type: str) -> str:
        with self.engine.begin() as connection:
            return str(self.app.add(connection, Event({}, type=event_type), to="jobs").id)

    def read_transaction_seconds(self) -> float:
        """Return for how long a handler has run in a transaction, according to the heartbeat."""
        with self.engine.connect() as connection:
            handlers = [beat.report.time_limited for beat in heartbeats.read(connection)]
        return max((handler.seconds for handler in handlers if handler), default=0.0)

    def read_findings(self, after_seconds: float = 0.0) -> list[Finding]:
        """Return the findings about consumers, once a heartbeat shows a handler that has run for this long."""

        def is_running() -> bool:
            with self.engine.connect() as connection:
                return any(beat.report.handling_seconds > after_seconds for beat in heartbeats.read(connection))

        wait_until(is_running, 30)
        return [*consumers.check_consumer_health(self.read_facts())]

    def read_facts(self) -> Facts:
        return Monitor(self.engine, resolve_broker=lambda: ResolvedBroker.of(self.broker)).status().facts

    def has_parked_and_acknowledged(self) -> bool:
        return any(consumer.parked and consumer.in_broker == 0 for consumer in self.read_facts().consumers)


@pytest.fixture
def exporter(database_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Exporter]:
    monkeypatch.setattr(heartbeats, "INTERVAL_SECONDS", 0.2)
    monkeypatch.setattr(subscriptions, "CACHE_SECONDS", 0.0)
    monkeypatch.setattr(consumers, "GRACE_SECONDS", GRACE_SECONDS)
    exporter = Exporter(database_url)
    with relay_for(exporter.engine, "database").running(), exporter.consumer.start():
        yield exporter
        exporter.released.set()
    exporter.engine.dispose()


@pytest.mark.long
def test_a_long_handler_is_neither_stuck_nor_lag_and_does_not_hide_a_stuck_transaction(exporter: Exporter) -> None:
    exporter.add("export")
    # This takes up to two seconds, which is within the real grace period but not within this test's.
    wait_until(exporter.has_parked_and_acknowledged, 30, interval=0.2)
    assert exporter.read_findings(after_seconds=2 * GRACE_SECONDS) == []
    event_id = exporter.add("update")
    # The event is older than its handler's run, so it counts as lag slightly before the handler counts as stuck.
    wait_until(lambda: exporter.read_transaction_seconds() > GRACE_SECONDS, 60, interval=0.2)
    (finding,) = exporter.read_findings()
    assert finding.cause == "handler-stuck"
    assert event_id in finding.evidence[0]


def test_events_that_wait_because_long_handlers_use_all_workers_are_lag(exporter: Exporter) -> None:
    for _ in range(3):
        exporter.add("export")
    (finding,) = wait_until(exporter.read_findings, 60, interval=0.2)
    assert finding.cause == "consumer-behind"
