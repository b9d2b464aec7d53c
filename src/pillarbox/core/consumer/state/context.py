"""The settings, handlers, counters and flags that the threads of one consumer share."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from math import inf
from typing import Final

from pillarbox.brokers.resolved import ResolvedBroker
from pillarbox.core.consumer.handlers.registry import HandlerRegistry
from pillarbox.core.consumer.reporting.error_reporting import InternalErrors, is_bug
from pillarbox.core.consumer.reporting.stats import ConsumerStats
from pillarbox.core.consumer.settings import FailurePolicy
from pillarbox.core.consumer.state.gap_log import InboxGapLog
from pillarbox.core.consumer.state.lifecycle import Flag
from pillarbox.core.consumer.state.monitoring import Instruments, LoopState
from pillarbox.core.consumer.state.unknown_types import UnknownTypes
from pillarbox.core.consumer.transactions.handler_sessions import HandlerSessions
from pillarbox.core.inbox.reserved_records import reserve_name
from pillarbox.core.inbox.sql.pauses import Pause
from pillarbox.db.connections.credentials import Database
from pillarbox.db.outages import OutageTracker
from pillarbox.events.queue_traits import QueueTraits
from pillarbox.support.config.consumer import ConsumerSettings
from pillarbox.support.process.clock import Clock, SystemClock
from pillarbox.support.process.cpu_budget import UNLIMITED
from pillarbox.support.process.health import Health
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

MIN_RECONNECT_SECONDS: Final = 1.0

WATCH_SECONDS: Final = 2.0
"""How often the process's heartbeat thread looks for pauses, and for holds on behalf of its idle consumers."""


class ConsumerContext(ABC):
    """The part of `ConsumerRuntime` that its threads use. It lasts longer than a connection or a run."""

    def __init__(
        self,
        name: str,
        sources: tuple[str, ...],
        settings: ConsumerSettings,
        failures: FailurePolicy,
        broker: ResolvedBroker,
    ) -> None:
        self.name = name
        self._name_reservation = reserve_name(name)
        self.sources = sources
        self.unused_sources = frozenset(sources)  # Those that have not delivered a message.
        self.settings = settings  # Each run replaces them with the merged settings.
        self.failures = failures

        self.clock: Clock = SystemClock()
        self.handlers = HandlerRegistry(share_transactions=settings.batch is not None)
        self.sessions = HandlerSessions()  # Replaced by the application's own whenever the consumer connects.
        self.stats = ConsumerStats()
        self.broker = broker
        self.instruments = Instruments(name, broker.scheme)

        self.stop_flag = Flag()
        self.pause_flag = Flag()  # Set by the application's `Consumer.pause()`.
        self.operator_pause: Pause | None = None  # Set by `pillarbox pause`. Neither of the two clears the other.
        self.interval: float | None = None  # The seconds between scheduled runs, for the last heartbeat.
        self.has_connected = False  # Whether the current run has reached its database and broker.
        self.budget = UNLIMITED  # Limited while the consumer runs next to an application's requests.

        self.gaps = InboxGapLog(name)
        self.hold_watch = HoldWatch()
        self.offered_sources: Collection[str] = ()  # While it is behind: the sources that idle processes also read.
        self.unknown_types = UnknownTypes(name, self.handlers, failures, self.stats, self.clock.monotonic)
        self.queue_traits: dict[str, QueueTraits] = {}  # The source updates this whenever it reconnects.
        self.list_broker_names: Callable[[], Collection[str]] = set  # as the source's latest connection reports them
        self.outage = OutageTracker(_log, f"consumer {name}", "its database or broker", self.clock.monotonic)
        self.internal_errors = InternalErrors(name)
        self.send_heartbeat: Callable[[], None] = lambda: None  # During a run, it does not wait for the next interval.
        self.heartbeat_problem = ""  # Set while the heartbeat thread keeps failing, and so cannot notice a pause.

    @property
    def borrows_without_transaction(self) -> bool:
        """Whether the consumer has handlers without a transaction that take connections from Pillarbox's pool."""
        return False

    @property
    def is_paused(self) -> bool:
        return self.pause_flag.is_set() or self.operator_pause is not None

    def set_operator_pause(self, pause: Pause | None) -> None:
        """Apply the pause that the database has for this consumer, and log a change."""
        if pause == self.operator_pause:
            return

        self.operator_pause = pause
        if pause is None:
            _log.info("consumer %s: an operator has ended the pause", self.name)
        else:
            _log.warning("consumer %s is paused by %s until `pillarbox resume`: %s", self.name, pause.by, pause.reason)

    def record_connection_error(self, error: Exception) -> float:
        """Log an error after which the consumer reconnects, and return the seconds to wait before that."""
        if is_bug(error):
            return self.internal_errors.record(error)
        return self.outage.record_failure(error, MIN_RECONNECT_SECONDS)

    @abstractmethod
    def loop_state(self) -> LoopState: ...
    @abstractmethod
    def health(self) -> Health: ...
    @abstractmethod
    def database_for_probe(self) -> Database: ...


class HoldWatch:
    """What the heartbeat thread has found out about a consumer's holds. Without a recent result, the consumer polls.

    Attributes:
        wake: Makes the consumer look for due holds now.
    """

    def __init__(self) -> None:
        self.wake: Callable[[], None] = lambda: None
        self._valid_until = -inf

    @property
    def must_poll(self) -> bool:
        return time.monotonic() >= self._valid_until

    def record(self, *, must_poll: bool) -> None:
        """Record a result. ``must_poll`` is false only if the database has answered that no hold is scheduled."""
        was_polling = self.must_poll
        self._valid_until = -inf if must_poll else time.monotonic() + 2 * WATCH_SECONDS
        if must_poll and not was_polling:
            self.wake()
