"""A harness for an outbox in CDC mode. Its rounds can lose the log position and switch to polling and back."""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from random import Random

from sqlalchemy import Connection

from pillarbox.cdc.store import ModeSwitchingStore
from pillarbox.cdc.switching import use_log, use_polling
from pillarbox.db import modes
from pillarbox.db.connections.engines import Timeouts, relay_engine
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.outbox.sql.insert import ConnectionExecutor, build_row
from pillarbox.outbox.sql.writer import Writer
from tests.property.harnesses import UNORDERED, Receipt, Rows, SqlHarness, WriterTransaction, _SqlTransaction

_steps = threading.local()


class Killed(Exception):
    """Simulates a crash of `init`, which leaves no time to clean up."""


def kill_init(point: str) -> None:
    """Raise Killed after the chosen number of switching steps. Attach this function to the fault points."""
    if point == "source.after-step":
        _steps.left = getattr(_steps, "left", 0) - 1
        if not _steps.left:
            raise Killed


class CdcRoundHarness(SqlHarness):
    """An outbox in CDC mode.

    One transaction in five comes from an application that still writes in polling mode. Such writes, and events with
    a second destination, route their key through the outbox tables instead of the log. Every second round has neither.

    Args:
        url: The database URL.
        switches: The weight of source switches among the faults of a round.
    """

    lease = 2.0  # longer, because one relay has to claim and renew all partitions
    interval_factor = 5  # the log reader is woken by new events, so it polls less

    def __init__(self, url: str, switches: int) -> None:
        super().__init__(url)
        self.extra_faults = ("switch",) * switches
        self._init_engine = relay_engine(self.url, timeouts=Timeouts(statement=100, lock=1))
        self._writer = Writer(self.engine.dialect.name, modes.LOG)
        self._rng = Random(1)
        self._uses_log = True
        self._log_only = False
        use_log(self._init_engine)

    def empty(self) -> None:
        super().empty()
        self._log_only = not self._log_only
        with self.engine.begin() as connection:
            connection.exec_driver_sql("DELETE FROM outbox_receipt_range")
            connection.exec_driver_sql("DELETE FROM outbox_incident")
            connection.exec_driver_sql("DELETE FROM outbox_state")

    @contextmanager
    def writing(self) -> Iterator[WriterTransaction]:
        with self._writers.begin() as connection:
            writes_in_polling_mode = not self._log_only and self._rng.random() < 0.2
            yield (
                _SqlTransaction(connection)
                if writes_in_polling_mode
                else _ModeAwareTransaction(connection, self._writer, log_only=self._log_only)
            )

    def store(self, relay_id: str, lease: float) -> ModeSwitchingStore:
        self._relay_engines.append(relay_engine(self.url, pool_size=4))
        return ModeSwitchingStore(self._relay_engines[-1], relay_id=relay_id, lease=lease)

    def switch_source(self, rng: Random) -> str:
        """Switch the source or lose the log position, and return which. The first attempt is usually killed."""
        loses_position = self._uses_log and rng.random() < 0.4
        if loses_position:
            with self.engine.begin() as connection:
                connection.exec_driver_sql("UPDATE outbox_cdc SET lost = 'lost'")
        self._uses_log = loses_position or not self._uses_log
        switch = use_log if self._uses_log else use_polling
        _steps.left = rng.randint(1, 7)
        with suppress(Killed):
            switch(self._init_engine)
        _steps.left = 0
        time.sleep(rng.random() * 0.2)
        switch(self._init_engine)
        return "position lost" if loses_position else "switched to CDC" if self._uses_log else "switched to polling"

    def rows(self) -> Rows:
        """Return the tables' contents. Ranges count as receipts, and events without any other row count as ready."""
        with self.engine.begin() as connection:
            ranges = connection.exec_driver_sql("SELECT first_id, last_id, relay FROM outbox_receipt_range").all()
            missed = connection.exec_driver_sql("SELECT * FROM outbox_incident WHERE kind = 'log-incomplete'").all()
        assert not missed, "the reader skipped events, and only the audit found them"
        rows = super().rows()
        for first, last, relay in ranges:
            for row_id in range(first, last + 1):
                rows.receipts.setdefault((row_id, 0), Receipt(relay, None, None))
        rows.ready.update({(row_id, 0) for row_id in rows.events} - rows.receipts.keys() - rows.parked.keys())
        return rows


class _ModeAwareTransaction(_SqlTransaction):
    def __init__(self, connection: Connection, writer: Writer, *, log_only: bool) -> None:
        super().__init__(connection)
        self._writer = writer
        self._log_only = log_only
        self._mode = modes.POLLING

    def add(self, messages: Sequence[Message], more: Sequence[Destination]) -> None:
        rows = [
            build_row(message, () if self._log_only else more, ordered=message.event_type != UNORDERED)
            for message in messages
        ]
        self._mode = self._writer.write(ConnectionExecutor(self._connection), rows, self._mode)
