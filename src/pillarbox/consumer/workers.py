"""Who runs the handlers: the polling thread itself, or threads of their own, each with a database connection."""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing
from typing import Final, TypeVar
from weakref import WeakSet

from sqlalchemy.engine import Engine

from pillarbox.consumer.handler_timeout import HandlerWatchdog
from pillarbox.consumer.inbox_connection import InboxConnection
from pillarbox.consumer.processor import Process
from pillarbox.consumer.settings import ConsumerSettings
from pillarbox.consumer.work_queue import WorkQueue
from pillarbox.db.sessions import same_engine
from pillarbox.errors import InvalidConsumerError
from pillarbox.logs import get_logger

_log = get_logger("pillarbox.consumer")

WAIT_SECONDS: Final = 0.5
"""How long an idle worker waits before it looks around; news wake it at once."""

JOIN_SECONDS: Final = 2.0
"""How long workers may take to end once they have been told to and have nothing to do."""

T = TypeVar("T")

_open_workers: Final[WeakSet[_WithEngine]] = WeakSet()
"""The workers of all running consumers in this process. Consumers that share an engine also share its pool."""
_open_workers_lock: Final = threading.Lock()


class Workers(ABC):
    """The workers of one run, and the database that they use."""

    one_thread = False
    """Handlers run in the polling thread."""

    def check(self) -> None:
        """Raise TablesMissingError (PB-006), or why the database cannot be reached (PB-004, PB-008)."""
        self.use(InboxConnection.check)

    @abstractmethod
    def use(self, work: Callable[[InboxConnection], T]) -> T:
        """Do something with a connection of its own."""

    @abstractmethod
    def start(self, queue: WorkQueue, process: Process, watchdog: HandlerWatchdog) -> None:
        """Begin to take work."""

    def turn(self, between: Callable[[], bool]) -> None:  # noqa: B027 - most work by themselves
        """The polling thread has time. ``between`` is called after each transaction; False: leave it at that."""

    @abstractmethod
    def interrupt(self) -> None:
        """The drain deadline is over: interrupt handlers that still run."""

    @abstractmethod
    def stop(self) -> None:
        """End, and give connections back. Work in progress is not waited for."""

    @abstractmethod
    def close(self) -> None:
        """Let go of the database."""


class _WithEngine(Workers):
    """A synchronous engine; one that is the consumer's ``own`` is disposed of at the end."""

    def __init__(
        self, engine: Engine, settings: ConsumerSettings, name: str, *, own: bool, connect: type[InboxConnection]
    ) -> None:
        self._engine = engine
        self._settings = settings
        self._name = name
        self._own = own
        self._connect = connect
        with _open_workers_lock:
            in_use = sum(other._settings.workers for other in _open_workers if same_engine(other._engine, engine))
            check_pool(engine, settings.workers, connect, in_use)
            _open_workers.add(self)

    def use(self, work: Callable[[InboxConnection], T]) -> T:
        with closing(self._connect(self._engine)) as inbox:
            return work(inbox)

    def close(self) -> None:
        with _open_workers_lock:
            _open_workers.discard(self)
        if self._own:
            self._engine.dispose()


class PollingThreadWorker(_WithEngine):
    """One worker: the polling thread. No hand-over, no switch of threads, and a signal can interrupt a handler."""

    one_thread = True

    def start(self, queue: WorkQueue, process: Process, watchdog: HandlerWatchdog) -> None:
        self._queue = queue
        self._process = process
        self._inbox = self._connect(self._engine, watchdog if self._settings.handler_timeout else None)

    def turn(self, between: Callable[[], bool]) -> None:
        """Do what can be done now."""
        while jobs := self._queue.take():
            self._queue.settle(self._process(jobs, self._inbox))
            if not between():
                return

    def interrupt(self) -> None:
        """Whoever drains is not in a handler."""

    def stop(self) -> None:
        self._inbox.close()


class ThreadWorkers(_WithEngine):
    """Daemon threads; a handler that never ends must not keep the process."""

    def start(self, queue: WorkQueue, process: Process, watchdog: HandlerWatchdog) -> None:
        self._queue = queue
        self._process = process
        self._watchdog = watchdog
        self._threads = [
            threading.Thread(target=self._main, name=f"pillarbox-worker-{self._name}-{number}", daemon=True)
            for number in range(1, self._settings.workers + 1)
        ]
        for thread in self._threads:
            thread.start()

    def interrupt(self) -> None:
        """By an exception in each thread."""
        self._watchdog.interrupt_all()

    def stop(self) -> None:
        """Wait a moment for the threads; one whose handler hangs is left behind."""
        self._queue.close()
        until = time.monotonic() + JOIN_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, until - time.monotonic()))
            if thread.is_alive():
                _log.error("%s is left behind: its handler does not end", thread.name)

    def _main(self) -> None:
        inbox = self._connect(self._engine, self._watchdog)
        try:
            while not self._queue.closed:
                if jobs := self._queue.take(WAIT_SECONDS):
                    self._queue.settle(self._process(jobs, inbox))
        except BaseException as error:  # noqa: BLE001 - raised again in the polling thread
            self._queue.fail(error)
        finally:
            inbox.close()


def check_pool(engine: Engine, workers: int, connect: type[InboxConnection] = InboxConnection, in_use: int = 0) -> None:
    """Raise InvalidConsumerError (PB-041) for a pool that would keep workers waiting for connections.

    ``in_use`` is the number of connections that the workers of other consumers keep.
    """
    size, needed = connect.get_pool_size(engine), workers + in_use
    if size is not None and size < needed:
        shared = f" ({in_use} of them in other consumers of this process)" if in_use else ""
        raise InvalidConsumerError(
            f"{needed} workers need a connection each{shared}; the connection pool has {size}.",
            fix=f"Set {connect.pool_setting.format(size=needed)}, or use fewer workers.",
        )
