"""A world whose outbox is sent from the database's log; it may lose its position, and move to polling and back."""

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from random import Random

from sqlalchemy import Connection

from pillarbox.cdc.store import ModeSwitchingStore
from pillarbox.cdc.switching import use_log, use_polling
from pillarbox.db import modes
from pillarbox.db.engines import Timeouts, relay_engine
from pillarbox.events.destination import Destination
from pillarbox.events.message import Message
from pillarbox.outbox.sql.insert import ConnectionExecutor, build_row
from pillarbox.outbox.sql.writer import Writer
from tests.property.worlds import UNORDERED, Receipt, Rows, SqlWorld, Writing, _SqlWriting

_steps = threading.local()


class Killed(Exception):
    """`init` ends here, and cleans nothing up."""


def kill_init(point: str) -> None:
    """A hook for the fault points."""
    if point == "source.after-step":
        _steps.left = getattr(_steps, "left", 0) - 1
        if not _steps.left:
            raise Killed


class LogWorld(SqlWorld):
    """``moves``: how many of a round's kinds of faults are moves. A fifth of the transactions is of an application that
    has not heard of the log yet. That and second destinations lead a key through the tables, so every other round is
    without both."""

    lease = 2.0  # one relay claims all partitions, and has to keep them all
    leisure = 5  # the log wakes its reader

    def __init__(self, url: str, moves: int) -> None:
        super().__init__(url)
        self.more_faults = ("move",) * moves
        self._init = relay_engine(self.url, timeouts=Timeouts(statement=100, lock=1))
        self._writer = Writer(self.engine.dialect.name, modes.LOG)
        self._dice = Random(1)
        self._by_log = True
        self._plain = False
        use_log(self._init)

    def empty(self) -> None:
        super().empty()
        self._plain = not self._plain
        with self.engine.begin() as connection:
            connection.exec_driver_sql("DELETE FROM outbox_range")
            connection.exec_driver_sql("DELETE FROM outbox_incident")

    @contextmanager
    def writing(self) -> Iterator[Writing]:
        with self._writers.begin() as connection:
            is_old = not self._plain and self._dice.random() < 0.2
            yield _SqlWriting(connection) if is_old else _Following(connection, self._writer, plain=self._plain)

    def store(self, relay_id: str, lease: float) -> ModeSwitchingStore:
        self._relay_engines.append(relay_engine(self.url, pool_size=4))
        return ModeSwitchingStore(self._relay_engines[-1], relay_id=relay_id, lease=lease)

    def move(self, dice: Random) -> str:
        """To the other source, or to a new position; mostly killed at first. Returns which."""
        loses = self._by_log and dice.random() < 0.4
        if loses:
            with self.engine.begin() as connection:
                connection.exec_driver_sql("UPDATE outbox_log SET lost = 'lost'")
        self._by_log = loses or not self._by_log
        switch = use_log if self._by_log else use_polling
        _steps.left = dice.randint(1, 7)
        with suppress(Killed):
            switch(self._init)
        _steps.left = 0
        time.sleep(dice.random() * 0.2)
        switch(self._init)
        return "position lost" if loses else "moved to the log" if self._by_log else "moved to polling"

    def rows(self) -> Rows:
        """Ranges count as receipts, and what the tables know nothing of as ready."""
        with self.engine.begin() as connection:
            ranges = connection.exec_driver_sql("SELECT first_id, last_id, relay FROM outbox_range").all()
            missed = connection.exec_driver_sql("SELECT * FROM outbox_incident WHERE kind = 'log-incomplete'").all()
        assert not missed, "the reader passed over events, and only its audit found them"
        rows = super().rows()
        for first, last, relay in ranges:
            for number in range(first, last + 1):
                rows.receipts.setdefault((number, 0), Receipt(relay, None, None))
        rows.ready.update({(number, 0) for number in rows.events} - rows.receipts.keys() - rows.parked.keys())
        return rows


class _Following(_SqlWriting):
    def __init__(self, connection: Connection, writer: Writer, *, plain: bool) -> None:
        super().__init__(connection)
        self._writer = writer
        self._plain = plain
        self._mode = modes.POLLING

    def add(self, messages: Sequence[Message], more: Sequence[Destination]) -> None:
        rows = [build_row(one, () if self._plain else more, ordered=one.event_type != UNORDERED) for one in messages]
        self._mode = self._writer.write(ConnectionExecutor(self._connection), rows, self._mode)
