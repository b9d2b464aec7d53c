"""An outbox and its connector: handing over to Debezium, looking at both, settling, and taking the outbox back."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from sqlalchemy import Connection, Engine

from pillarbox.brokers.consuming import TopicReader
from pillarbox.cdc import state
from pillarbox.cdc.debezium import plugin
from pillarbox.cdc.debezium import sql as capture
from pillarbox.cdc.debezium.checks import (
    OVERDUE,
    SYNCHRONOUS_STANDBY,
    Problem,
    Status,
    events_overdue,
    events_skipped,
    problems,
)
from pillarbox.cdc.debezium.connect import Connect, Connector
from pillarbox.cdc.debezium.receipts import missing_from_kafka, write_receipts
from pillarbox.cdc.debezium.settings import Choices, connector_name, connector_settings, essential
from pillarbox.cdc.sources import source_of
from pillarbox.cdc.switching import use_connector, use_polling
from pillarbox.db import modes
from pillarbox.db.transactions import Transactions
from pillarbox.errors import (
    ConfigError,
    ConnectorFailedError,
    EventsSkippedError,
    LogMisconfiguredError,
    LogPositionLostError,
    SourceMismatchError,
    UnsupportedWithDebeziumError,
)


def identify(connection: Connection, name: str | None) -> tuple[capture.CapturedTable, str]:
    """The event table and its connector's name: the registered one, or ``name``, or one made of the table's."""
    table, stored = capture.captured_table(connection), capture.registered(connection)
    if stored is not None and name not in (None, stored.slot):
        raise ConfigError(f"This outbox has the connector {stored.slot}.", fix="Leave --name out.")
    return table, connector_name(table, connection.engine.url, stored.slot if stored else name)


class Capture:
    """``engine`` is a :func:`.relay_engine`. Every step can be repeated after a failure.

    Calls raise KafkaConnectUnavailableError (PB-112), ConnectorFailedError (PB-113), and what is wrong with the database.
    """

    def __init__(self, engine: Engine, connect: Connect, name: str | None = None) -> None:
        self._engine = engine
        self._tables = Transactions(engine)
        self._outside = Transactions(engine.execution_options(isolation_level="AUTOCOMMIT")).read
        self.table, self.name = self._tables.read(partial(identify, name=name))
        self._source = source_of(engine)
        self.connector = Connector(connect, self.name)

    def register(self, broker: str, choices: Choices, *, snapshot: bool = False) -> None:
        """Start or restart the connector; once it runs, relays stand by and ``add`` writes the event alone.

        ``snapshot``: give up its position, and begin with the events that have no receipt. Raises LogMisconfiguredError (PB-101),
        LogPositionLostError (PB-102), SourceMismatchError (PB-103), UnsupportedWithDebeziumError (PB-114) before anything is changed.
        """
        settings = connector_settings(self.name, self.table, self._engine.url, broker, choices)
        self._outside(self._source.check)
        _refuse_to_register(self.status(), snapshot=snapshot)
        _check_plugins(self.connector.connect, settings)
        if self.connector.settings() is None:
            self.connector.create(settings)
            snapshot = True  # Connect keeps the offset of a connector that was deleted
        else:
            self.connector.configure(settings)
        self.connector.stop()
        if snapshot:
            self.connector.forget_offset()
            self._drop_slot()
        self.connector.start()
        use_connector(self._engine, self.name)

    def status(self) -> Status:
        """What Connect and the database say now."""
        settings = self.connector.settings()
        running, offset = (None, None) if settings is None else (self.connector.state(), self.connector.offset())
        wanted = essential(self.name, self.table)
        changed = {key: value for key, value in wanted.items() if settings and settings.get(key) != value}

        def look(connection: Connection) -> Status:
            stored, unfit = capture.registered(connection), self._unfit(connection)
            log = capture.LogKept() if unfit else capture.log_kept(connection, self.name, offset)
            unsettled = max(0, state.highest_id(connection) - stored.first_id) if stored else 0
            mode, needs_relay = state.mode_of(connection), capture.needs_relay(connection)
            skipped = capture.load_skipped(connection)
            is_standby = capture.counts_as_standby(connection)
            return Status(
                self.name, mode, running, offset, log, unsettled, changed, needs_relay, unfit, skipped, is_standby
            )

        return self._outside(look)

    def check(self, browser: TopicReader) -> list[Problem]:
        """List the problems, the fatal ones first. If none is fatal, also look for the newest events in Kafka."""
        reported = problems(self.status())
        if not any(problem.fatal for problem in reported):
            sample = self._tables.read(partial(capture.overdue_sample, seconds=OVERDUE))
            if missing := missing_from_kafka(browser, sample):
                reported.append(events_overdue(missing))
        return reported

    def settle(self, browser: TopicReader, seconds: float) -> int:
        """Wait for the connector to pass all events committed so far, and write receipts for those that are in Kafka.

        Returns the number of new receipts. Raises EventsSkippedError (PB-135) after writing them if events are missing.
        """
        self._trusted_offset()
        highest = self._tables.read(state.highest_id)
        self._outside(lambda connection: self._source.await_writers(connection, seconds))  # they may have lower ids
        self._await_offset(self._outside(self._source.end), seconds)
        written, skipped = write_receipts(self._tables, browser, highest)
        if skipped:
            problem = events_skipped(skipped)
            raise EventsSkippedError(problem.message, fix=problem.fix)
        return written

    def remove(self) -> list[str]:
        """Delete connector, offset and slot; events without a receipt are queued for relays. Says what it did."""
        said = []
        if self.connector.settings() is not None:
            self.connector.delete()
            said.append(f"Removed the connector {self.name}.")
        self._drop_slot()
        return said + ([] if self._tables.read(state.mode_of) == modes.LOG else use_polling(self._engine))

    def _await_offset(self, end: int, seconds: float) -> None:
        """Connect stores an offset only behind Kafka's acknowledgements. One beyond the log is another server's."""
        deadline = time.monotonic() + seconds
        while not end <= (capture.position_of(self._trusted_offset()) or -1) <= self._outside(self._source.end):
            if time.monotonic() > deadline:
                raise ConnectorFailedError(
                    f"The connector {self.name} has not caught up within {seconds:g} s; nothing was settled.",
                    fix="Allow more with --timeout. If its offset stands still, see Kafka and the worker's log.",
                )
            self._tables.write(capture.stir)
            time.sleep(1.0)

    def _trusted_offset(self) -> capture.Offset | None:
        status = self.status()
        if problem := _fatal(replace(status, skipped=None)):  # settling is how skipped events are cleared
            raise ConnectorFailedError(problem.message, fix=problem.fix)
        return status.offset

    def _drop_slot(self) -> None:
        self._outside(lambda connection: self._source.remove(connection, self.name))

    def _unfit(self, connection: Connection) -> str:
        try:
            self._source.check(connection)
        except LogMisconfiguredError as error:
            return f"{error.message} {error.how_to_fix}"
        return ""


def _fatal(status: Status) -> Problem | None:
    return next((one for one in problems(status) if one.fatal), None)


def _refuse_to_register(status: Status, *, snapshot: bool) -> None:
    if status.mode in modes.RELAY_READS_LOG:
        raise SourceMismatchError(
            "Relays read this outbox from the log.", fix="Run `pillarbox init --source polling` first."
        )
    if status.counts_as_standby:
        raise LogMisconfiguredError(SYNCHRONOUS_STANDBY.message, fix=SYNCHRONOUS_STANDBY.fix)
    if status.mode != modes.CDC and status.needs_relay:
        raise UnsupportedWithDebeziumError(
            "The outbox has events that are scheduled, have failed, or wait for a second destination.",
            fix="Let a relay send them first, and replay or discard the dead ones.",
        )
    if status.log.lost and not snapshot:
        raise LogPositionLostError(
            status.log.lost, fix="Add --snapshot: it sends every event without a receipt, some again."
        )


def _check_plugins(connect: Connect, settings: Mapping[str, str]) -> None:
    installed = connect.plugins()
    if (wanted := settings["connector.class"]) not in installed:
        raise ConnectorFailedError(f"The workers lack {wanted}.", fix="Put Debezium 3.6 on their plugin.path.")
    if plugin.CLASS in settings.values() and plugin.CLASS not in installed:
        raise ConnectorFailedError(
            f"The workers lack the transform {plugin.CLASS}.",
            fix="Build it with `pillarbox cdc plugin` and restart them, or register with --no-plugin.",
        )
