"""Injects faults into Debezium. Each *cell* (one test of one fault) starts its own Kafka Connect workers.

A fault must occur after the broker acknowledges an event but before the worker stores its offset. A worker normally
stores offsets once a minute, and the lab cannot pause it at that step. The lab therefore configures its workers to
store offsets only on a graceful stop.

The test data are *alarms*: each is a database row with one event.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from sqlalchemy import Engine

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.connections.transactions import Transactions
from pillarbox.ops.debezium.connect import PLUGIN_CLASS, ConnectClient, Connector
from pillarbox.ops.debezium.manager import ConnectorManager
from pillarbox.ops.debezium.settings import NO_LOSS, ConnectorOptions, bootstrap_servers
from pillarbox.ops.debezium.sql.receipts import write_receipts
from pillarbox.support.text.i18n import gettext
from pillarbox_lab.connect_worker import LocalWorker
from pillarbox_lab.errors import LabError
from pillarbox_lab.links import Link
from pillarbox_lab.matrix.application_faults import inject_application_faults, send_alarms
from pillarbox_lab.matrix.running_cell import RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm, schedule_alarms
from pillarbox_lab.model import Actor, EventId, Freeze, Kill, LoseResponse
from pillarbox_lab.ports import free_port

SESSION_TIMEOUT: Final = 10
"""Seconds after which Kafka Connect reassigns the task of an unresponsive worker."""

_HELPER_EVENT_COUNT: Final = 4  # events that are left out of the results: three before the fault, one after it
_WORKER_TIMEOUT: Final = 180.0  # seconds for a worker to start, or to publish events
_JVM_OPTIONS: Final = ("-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
_WORKER_CONFIG: Final = {"offset.flush.interval.ms": 3_600_000, "session.timeout.ms": SESSION_TIMEOUT * 1_000}
# A frozen worker keeps its replication slot until the server times out its connection, so shorten that timeout.
_POSTGRES_OVERRIDES: Final = {
    "driver.options": f"-c wal_sender_timeout={2 * SESSION_TIMEOUT}s",
    "status.update.interval.ms": "1000",
}


def check_connect_home(home: Path) -> None:
    """Raise ``LabError`` (PB-100) unless a Kafka Connect worker can be started from ``home``."""
    if not (shutil.which("java") and any(home.glob("libs/connect-runtime-*.jar")) and (home / "plugins").is_dir()):
        raise LabError(
            f"Kafka Connect cannot be started from {home}.",
            fix="Install Java, and use a directory with Kafka's JARs in libs/ and Debezium's connectors in plugins/.",
        )


def inject_connector_faults(cell: RunningCell) -> None:
    """Send the cell's alarms through Debezium with the planned fault.

    Three extra events before the fault show that the connector works. One more event after the fault shows that the
    connector has read the whole transaction log.
    """
    fault = cell.plan.fault
    helpers = schedule_alarms(cell.seed, cell.key, len(cell.alarms) + _HELPER_EVENT_COUNT)[-_HELPER_EVENT_COUNT:]
    *warm_up, final = helpers
    cell.helper_events.update(EventId(scheduled.alarm.event_id) for scheduled in helpers)
    with ExitStack() as stack:
        drops_responses = isinstance(fault, LoseResponse) and fault.server == "broker"
        link, url = stack.enter_context(cell.link_to("broker")) if drops_responses else (None, cell.broker.url)
        engine = create_own_engine(cell.database.shop_url)
        stack.callback(engine.dispose)
        workers = _Workers(cell)
        workers.register_and_warm_up(engine, url, warm_up)
        match fault:
            case Kill("connector.confirmed"):
                workers.deliver_then_kill_and_replace()
            case Freeze():
                workers.freeze()
            case _ if link is not None:
                workers.drop_responses(link)
            case _:
                inject_application_faults(cell, cell.key.strategy)

        workers.deliver([final])
        # Records for partitions other than the final event's may still be in flight. Stopping waits for them.
        workers.connector.stop()
        workers.record_receipts(engine)


class _Workers:
    """The cell's Kafka Connect workers. ``process`` and ``connector`` refer to the newest worker."""

    def __init__(self, cell: RunningCell) -> None:
        self._cell = cell
        self._topic = cell.broker.destination.name
        self._start()

    def register_and_warm_up(self, engine: Engine, broker_url: str, warm_up: Sequence[ScheduledAlarm]) -> None:
        """Register the connector, and return once it streams the transaction log and has stored an offset."""
        overrides = {
            "producer.override.bootstrap.servers": bootstrap_servers(broker_url),
            "schema.history.internal.kafka.topic": f"{self._topic}.history",
            "topic.heartbeat.prefix": f"{self._topic}.heartbeat",
            **(_POSTGRES_OVERRIDES if self._cell.database.name == "postgres" else {}),
        }
        connect = self.connector.connect
        options = ConnectorOptions(
            plugin=PLUGIN_CLASS in connect.plugins(), overrides=overrides, expose_password=True, outbox_is_idle=True
        )
        manager = ConnectorManager(engine, connect, self.connector.name)

        # `register` cannot wait for the snapshot, because these workers store no offset while they run.
        read_from_snapshot, read_from_log, after_restart = warm_up
        send_alarms(self._cell, self._cell.key.strategy, [read_from_snapshot])
        manager.register(ResolvedBroker.of(self._cell.broker.url), options, timeout=None)
        self._wait_for_records([read_from_snapshot])

        settings = {"version": connect.plugins()[manager.table.kind.connector_class], **NO_LOSS, **_WORKER_CONFIG}
        self._cell.connector_settings = {f"connector.{name}": value for name, value in settings.items()}

        self.deliver([read_from_log])

        self.connector.stop()  # This stores the offset.
        self.connector.start()
        self.deliver([after_restart])

    def record_receipts(self, engine: Engine) -> None:
        """Record the events that are in Kafka as sent in the outbox, as `pillarbox debezium confirm` does."""
        transactions = Transactions(engine)
        broker = ResolvedBroker.of(self._cell.broker.url)
        with closing(broker.load("topic_reader")()) as reader:
            write_receipts(transactions, broker, reader)

    def deliver(self, alarms: Sequence[ScheduledAlarm]) -> None:
        """Commit the alarms and wait until they are in Kafka."""
        send_alarms(self._cell, self._cell.key.strategy, alarms)
        self._wait_for_records(alarms)

    def deliver_then_kill_and_replace(self) -> None:
        """Kill the worker after it has sent all events but before it stores an offset, then start another."""
        self._mark_affected(self._cell.alarms)
        self.deliver(self._cell.alarms)
        self._cell.timeline.record_process_fault(self.process, gettext("SIGKILL"))
        self.process.kill()
        self._start()

    def freeze(self) -> None:
        """Freeze the worker after it has sent half of the events, and resume it once a new worker has sent them all.

        The database still streams the second half to the frozen worker, where the data waits in the socket buffer.
        """
        cell = self._cell
        frozen = self.process
        connect = self.connector.connect
        self._mark_affected(cell.alarms)
        half = (len(cell.alarms) + 1) // 2
        self.deliver(cell.alarms[:half])

        frozen.freeze()
        cell.timeline.record_process_fault(
            frozen, gettext("SIGSTOP, for longer than its lease of {seconds:g} s", seconds=SESSION_TIMEOUT)
        )
        send_alarms(cell, cell.key.strategy, cell.alarms[half:])
        self._start()
        self._wait_for_records(cell.alarms)

        frozen.thaw()
        cell.timeline.record_process_fault(frozen, gettext("SIGCONT"))
        self._wait_until(connect.is_ready, "the frozen worker to resume")

    def drop_responses(self, link: Link) -> None:
        """Drop the broker's responses until it has stored some events, then reset the proxy's connections."""
        cell = self._cell
        before = cell.read_published_ids()
        link.drop_responses()
        cell.timeline.record_fault(Actor.BROKER, gettext("start dropping the responses of the broker"))
        send_alarms(cell, cell.key.strategy, cell.alarms)
        self._wait_until(lambda: cell.read_published_ids() > before, "a record whose acknowledgment is dropped")
        cell.affected_events.update(cell.read_published_ids() - before)
        link.cut()
        link.heal()
        cell.timeline.record_fault(Actor.BROKER, gettext("the link to the broker is restored"))

    def _start(self) -> None:
        cell = self._cell
        assert cell.connect_home is not None
        port = free_port()
        worker = LocalWorker(cell.connect_home, bootstrap_servers(cell.broker.url), f"{self._topic}.connect", port)
        self.process = cell.start_connect_worker(
            worker.command(cell.log_path.with_suffix(f".{port}.properties"), _JVM_OPTIONS, _WORKER_CONFIG)
        )
        self.connector = Connector(ConnectClient(worker.url), self._topic.lower())
        self._wait_until(self.connector.connect.is_ready, "Kafka Connect")

    def _mark_affected(self, alarms: Sequence[ScheduledAlarm]) -> None:
        self._cell.affected_events.update(EventId(scheduled.alarm.event_id) for scheduled in alarms)

    def _wait_for_records(self, alarms: Sequence[ScheduledAlarm]) -> None:
        self._wait_until(
            lambda: self._cell.read_published_ids() >= {scheduled.alarm.event_id for scheduled in alarms},
            "the connector's records",
        )

    def _wait_until(self, condition: Callable[[], bool], description: str) -> None:
        succeeded = self._cell.wait_until(lambda: self.process.has_exited or condition(), _WORKER_TIMEOUT, interval=0.3)
        if self.process.has_exited:
            raise LabError(f"{self._cell.key}: the Kafka Connect worker exited: {self.process.exit_reason}.")
        if not succeeded:
            raise LabError(f"{self._cell.key}: timed out after {_WORKER_TIMEOUT:g} s waiting for {description}.")
