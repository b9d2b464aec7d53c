"""S6d: Debezium on workers of the cell's own, which can be killed and frozen.

A worker has no fault points. It is told to store offsets only when its task ends in good order, so the gap between
the broker's confirmation and the stored offset, a minute by default, stays open until the lab strikes.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from sqlalchemy import Engine

from pillarbox.brokers.registry import topic_reader_class
from pillarbox.cdc.debezium.connect import PLUGIN_CLASS, ConnectClient, Connector
from pillarbox.cdc.debezium.manager import ConnectorManager
from pillarbox.cdc.debezium.receipts import write_receipts
from pillarbox.cdc.debezium.settings import NO_LOCK, NO_LOSS, ConnectorOptions, bootstrap_servers
from pillarbox.db.engines import relay_engine
from pillarbox.db.event_rows import read_highest_id
from pillarbox.db.transactions import Transactions
from pillarbox.errors import LabError
from pillarbox_lab.connect_worker import LocalWorker
from pillarbox_lab.links import Link
from pillarbox_lab.matrix.application_faults import break_applications, serve
from pillarbox_lab.matrix.running_cell import RunningCell
from pillarbox_lab.matrix.schedule import ScheduledAlarm, schedule
from pillarbox_lab.model import Actor, EventId, Freeze, Kill, LoseResponse
from pillarbox_lab.ports import free_port

SESSION: Final = 10
"""Seconds after which a silent worker loses its task."""

_PATIENCE: Final = 180.0
_JVM: Final = ("-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
_WORKER: Final = {"offset.flush.interval.ms": 3_600_000, "session.timeout.ms": SESSION * 1_000}
_ON_POSTGRES: Final = {  # a frozen worker keeps its slot until the server gives up on it
    "driver.options": f"-c wal_sender_timeout={2 * SESSION}s",
    "status.update.interval.ms": "1000",
}


def check_home(home: Path) -> None:
    """Raise LabError (PB-100) unless a worker can be started from there."""
    if not (shutil.which("java") and any(home.glob("libs/connect-runtime-*.jar")) and (home / "plugins").is_dir()):
        raise LabError(
            f"Kafka Connect cannot be started from {home}.",
            fix="It takes java, and a folder with Kafka's jars in libs/ and Debezium's connectors in plugins/.",
        )


def break_connector(cell: RunningCell) -> None:
    """Events of their own go before and behind the cell's: when the last has arrived, the log is read to its end."""
    fault = cell.plan.fault
    *opening, closing = apart = schedule(cell.seed, cell.key, len(cell.alarms) + 4)[-4:]
    cell.apart.update(EventId(one.alarm.event_id) for one in apart)
    with ExitStack() as stack:
        loses_answers = isinstance(fault, LoseResponse) and fault.server == "broker"
        link, url = stack.enter_context(cell.link_to("broker")) if loses_answers else (None, cell.broker.url)
        engine = relay_engine(cell.database.shop_url)
        stack.callback(engine.dispose)
        workers = _Workers(cell)
        workers.register(engine, url, opening)
        match fault:
            case Kill("connector.confirmed"):
                workers.kill()
            case Freeze():
                workers.freeze()
            case _ if link is not None:
                workers.drop_responses(link)
            case _:
                break_applications(cell, cell.key.strategy)
        workers.deliver([closing])
        workers.connector.stop()  # which waits for what is on its way to other partitions
        workers.settle(engine)


class _Workers:
    """``process`` and ``connector`` are of the one that was started last."""

    def __init__(self, cell: RunningCell) -> None:
        self._cell = cell
        self._topic = cell.broker.destination.name
        self._start()

    def register(self, engine: Engine, broker_url: str, opening: Sequence[ScheduledAlarm]) -> None:
        """Afterwards it reads the log, and has stored an offset in it."""
        overrides = {
            "producer.override.bootstrap.servers": bootstrap_servers(broker_url),
            "schema.history.internal.kafka.topic": f"{self._topic}.history",
            "topic.heartbeat.prefix": f"{self._topic}.heartbeat",
            **(_ON_POSTGRES if self._cell.database.name == "postgres" else NO_LOCK),
        }
        connect = self.connector.connect
        choices = ConnectorOptions(plugin=PLUGIN_CLASS in connect.plugins(), overrides=overrides)
        capture = ConnectorManager(engine, connect, self.connector.name)
        capture.register(self._cell.broker.url, choices)
        shown = {"version": connect.plugins()[capture.table.kind.connector_class], **NO_LOSS, **_WORKER}
        self._cell.connector = {f"connector.{name}": value for name, value in shown.items()}
        by_snapshot, by_log, after_restart = opening
        self.deliver([by_snapshot])
        self.deliver([by_log])
        self.connector.stop()
        self.connector.start()
        self.deliver([after_restart])

    def settle(self, engine: Engine) -> None:
        """Write receipts for the events that are in Kafka, as `pillarbox cdc settle` does."""
        url, tables = self._cell.broker.url, Transactions(engine)
        open_browser = topic_reader_class(url)
        assert open_browser is not None
        with closing(open_browser(url)) as browser:
            write_receipts(tables, browser, tables.read(read_highest_id))

    def deliver(self, alarms: Sequence[ScheduledAlarm]) -> None:
        """Have them committed, and wait until the broker has them."""
        serve(self._cell, self._cell.key.strategy, alarms)
        self._await(alarms)

    def kill(self) -> None:
        """When all is sent and no offset stored."""
        self.deliver(self._strike(self._cell.alarms))
        self._cell.timeline.fault(self.process, "SIGKILL")
        self.process.kill()
        self._start()

    def freeze(self) -> None:
        """With half of the events sent; the others reach its socket while it stands still."""
        cell, frozen, connect = self._cell, self.process, self.connector.connect
        half = (len(self._strike(cell.alarms)) + 1) // 2
        self.deliver(cell.alarms[:half])
        frozen.freeze()
        cell.timeline.fault(frozen, f"SIGSTOP, for longer than its lease of {SESSION} s")
        serve(cell, cell.key.strategy, cell.alarms[half:])
        self._start()
        self._await(cell.alarms)
        frozen.thaw()
        cell.timeline.fault(frozen, "SIGCONT")
        self._until(connect.is_ready, "the frozen worker's return")

    def drop_responses(self, link: Link) -> None:
        """Until the broker has stored some of the events; then the link is cut."""
        cell, before = self._cell, self._arrived()
        link.drop_responses()
        cell.timeline.note(Actor.BROKER, "from here on the answers of the broker are lost")
        serve(cell, cell.key.strategy, cell.alarms)
        self._until(lambda: self._arrived() > before, "a record whose answer is lost")
        cell.hit.update(self._arrived() - before)
        link.cut()
        link.heal()
        cell.timeline.note(Actor.BROKER, "the link to the broker is whole again")

    def _start(self) -> None:
        cell = self._cell
        assert cell.debezium is not None
        port = free_port()
        worker = LocalWorker(cell.debezium, bootstrap_servers(cell.broker.url), f"{self._topic}.connect", port)
        self.process = cell.worker(worker.command(cell.log.with_suffix(f".{port}.properties"), _JVM, _WORKER))
        self.connector = Connector(ConnectClient(worker.url), self._topic.lower())
        self._until(self.connector.connect.is_ready, "Kafka Connect")

    def _strike(self, alarms: Sequence[ScheduledAlarm]) -> Sequence[ScheduledAlarm]:
        self._cell.hit.update(EventId(one.alarm.event_id) for one in alarms)
        return alarms

    def _arrived(self) -> set[EventId]:
        return {record.event_id for record in self._cell.broker.records()}

    def _await(self, alarms: Sequence[ScheduledAlarm]) -> None:
        self._until(lambda: self._arrived() >= {one.alarm.event_id for one in alarms}, "the connector's records")

    def _until(self, condition: Callable[[], bool], what: str) -> None:
        came = self._cell.comes_true(lambda: self.process.has_exited or condition(), _PATIENCE, pause=0.3)
        if self.process.has_exited:
            raise LabError(f"{self._cell.key}: the worker has ended: {self.process.exit_reason}.")
        if not came:
            raise LabError(f"{self._cell.key}: {what} did not come within {_PATIENCE:g} s.")
