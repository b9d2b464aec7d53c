"""The thread that reports the state of a process's consumers to their database, where `pillarbox status` reads it.

The thread does not use the consumers' connections, so it keeps reporting while a handler is stuck. It only samples
their state, so it adds no work for each event. It also looks for the holds and pauses of all consumers with one
statement, so that an idle consumer needs no connection. For a consumer that is behind, it looks for processes with free
workers (``scheduling/backlogs.py``). Only this thread notices `pause` and `resume`, so a consumer does not start until
this thread's connection has read its inbox (`read_pause`).
"""

from __future__ import annotations

import os
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final, TypeVar

from sqlalchemy import Connection

from pillarbox.core.consumer.reporting.error_reporting import is_from_server
from pillarbox.core.consumer.scheduling.sharing import find_max_offer_age
from pillarbox.core.consumer.settings import FailurePolicy
from pillarbox.core.consumer.startup.moved_handlers import digest_handlers
from pillarbox.core.consumer.state.context import WATCH_SECONDS, ConsumerContext
from pillarbox.core.consumer.state.monitoring import LoopState, event_age
from pillarbox.core.inbox.sql import heartbeats, pauses
from pillarbox.core.inbox.sql.claims import find_holds_and_pauses
from pillarbox.core.inbox.sql.own_schema import find_inbox_table
from pillarbox.db.connections.credentials import Database
from pillarbox.db.connections.sharing import Registry, SharedPool, database_key, shared_pool
from pillarbox.db.schema import sanitize_error
from pillarbox.db.sql.home import record_home
from pillarbox.errors import (
    DatabaseBusyError,
    InvalidConsumerError,
    InvalidUrlError,
    PillarboxError,
    TablesMissingError,
)
from pillarbox.support.process.background_work import create_thread
from pillarbox.support.process.periodic import ThreadErrors
from pillarbox.support.text.logs import get_logger

_log = get_logger("pillarbox.consumer")

_SAMPLE_SECONDS: Final = 1.0
_WAIT_SECONDS: Final = 2.0  # how long the first and the last heartbeat may delay the consumer
_HOME_SECONDS: Final = 60.0  # how soon a new identity is recorded, after a failover of the database or the broker

T = TypeVar("T")

_MAX_HOST_LENGTH: Final = 80  # The 100 characters of `instance` also hold a process ID and a random part.
_MAX_DESCRIPTION_LENGTH: Final = 300


@contextmanager
def send_heartbeats(runtime: ConsumerContext, *, offers_workers: bool = False) -> Iterator[None]:
    """Send heartbeats until the block ends.

    The first one precedes the block and the last one follows it. A process that the broker lists as a member therefore
    always has a heartbeat, and `status` can conclude that a member without one uses another database.
    """
    database = runtime.database_for_probe()
    entry = _Entry(runtime, offers_workers=offers_workers)

    with _senders.use(database_key(database), lambda: _Sender(database)) as sender:
        sender.entries.add(entry)
        runtime.send_heartbeat = partial(sender.send_now, entry)
        try:
            runtime.send_heartbeat()
            yield
        except Exception as error:
            entry.sampler.fatal_error = _describe(error)
            raise
        finally:
            entry.is_stopping = True
            sender.wakeup.set()
            entry.stopped.wait(_WAIT_SECONDS)


def read_pause(runtime: ConsumerContext, inbox_table: str) -> pauses.Pause | None:
    """Read the consumer's pause with the heartbeat thread's connection, which proves that it can notice a later one.

    Args:
        runtime: The consumer.
        inbox_table: The result of `find_inbox_table` on a connection of the consumer's engine.

    Raises:
        InvalidConsumerError: The connection finds no inbox, or another one (PB-041).
        PillarboxError: The connection cannot be opened or used.
    """
    try:
        with shared_pool(runtime.database_for_probe()) as pool:
            own_table = pool.run_periodic(find_inbox_table)
            open_pauses = pool.run_periodic(pauses.read_open)
    except TablesMissingError as error:
        # This error advises `pillarbox init`, which would create a second inbox. So keep only its message.
        raise _wrong_inbox_error(runtime.name, inbox_table, f"finds none: {error.message}") from None

    if own_table != inbox_table:
        raise _wrong_inbox_error(runtime.name, inbox_table, f"finds {own_table}.")

    return open_pauses.get(runtime.name)


def _wrong_inbox_error(consumer: str, inbox_table: str, problem: str) -> InvalidConsumerError:
    return InvalidConsumerError(
        f"The consumer {consumer!r} would not notice a pause. Its engine uses the inbox {inbox_table},"
        f" but Pillarbox's own connection {problem}",
        fix="Select the database, search_path and role in the URL, in connect_args or in Django's OPTIONS."
        " Pillarbox's own connections run no `connect` listeners, and ignore PGOPTIONS.",
    )


def _describe(error: Exception) -> str:
    """Describe an error. Only Pillarbox's own errors keep their message, because others may contain a password."""
    return str(error) if isinstance(error, PillarboxError) else type(error).__name__


def _may_drop(policy: FailurePolicy) -> bool:
    actions = {*policy.on_error.values(), policy.on_malformed, policy.on_newer_version}
    return "drop" in actions


class Sampler:
    """Measures how long a state has lasted, by comparing samples of the consumer's loop."""

    def __init__(self, runtime: ConsumerContext, now: float, *, offers_workers: bool) -> None:
        self.fatal_error = ""  # The error that has ended the run, if any.
        self._runtime = runtime
        self._offers_workers = offers_workers
        self._handler_digests = digest_handlers(runtime.handlers)
        self._stop_flag = runtime.stop_flag
        self._started_at = self._empty_at = self._healthy_at = self._unready_at = now
        self._state = LoopState(None, [])
        self._confirmed_pause = ""
        self._running_since: dict[object, float] = {}
        self._finished = deque([(now, self._count_finished())], maxlen=2)
        self._totals = self._read_totals()
        self._applied_at: float | None = None
        self._minutes: dict[int, tuple[int, int]] = {}  # Handled and failed, by the Unix time of the minute's start.

    def sample(self, now: float) -> None:
        pause = self._runtime.operator_pause  # Read this first. If it is set, no handler starts after the snapshot.
        state = self._runtime.loop_state()
        self._state = state
        self._confirmed_pause = pause.id if pause and not state.running else ""

        self._running_since = {attempt: self._running_since.get(attempt, now) for attempt in state.running}
        if not state.buffered:
            self._empty_at = now

        is_healthy = state.seconds_since_poll is not None and not any(state.errors)
        if is_healthy:
            self._healthy_at = now
        if not is_healthy or self._runtime.is_paused:
            self._unready_at = now

        self._count_outcomes(now)

    @property
    def seconds_behind(self) -> float:
        return self._state.seconds_behind

    def _count_finished(self) -> int:
        stats = self._runtime.stats
        return stats.applied + stats.duplicates + stats.unhandled + stats.dropped

    def _read_totals(self) -> tuple[int, int]:
        stats = self._runtime.stats
        return stats.applied, stats.retried + stats.dead

    def _count_outcomes(self, now: float) -> None:
        handled_before, failed_before = self._totals
        self._totals = self._read_totals()
        total_handled, total_failed = self._totals
        handled = total_handled - handled_before
        failed = total_failed - failed_before
        if handled:
            self._applied_at = now

        minute = int(time.time()) // 60 * 60
        if handled or failed:
            handled_in_minute, failed_in_minute = self._minutes.get(minute, (0, 0))
            self._minutes[minute] = (handled_in_minute + handled, failed_in_minute + failed)

        first = minute - 60 * heartbeats.HISTORY_MINUTES
        self._minutes = {start: counts for start, counts in self._minutes.items() if first <= start <= minute}

    def _find_longest(self, now: float, *, atomic_only: bool) -> heartbeats.RunningHandler | None:
        for attempt, since in sorted(self._running_since.items(), key=lambda item: item[1]):  # oldest first
            incoming = self._state.running[attempt]
            if not atomic_only or self._runtime.handlers.mode_of(incoming).atomic:
                description = sanitize_error(str(incoming))[:_MAX_DESCRIPTION_LENGTH]
                return heartbeats.RunningHandler(description, incoming.source, now - since)
        return None

    def report(self, now: float, *, stopped: bool = False) -> heartbeats.Report:
        runtime = self._runtime
        state = self._state
        earlier, earlier_count = self._finished[0]
        count = self._count_finished()
        self._finished.append((now, count))
        longest = self._find_longest(now, atomic_only=False)

        wall_time = runtime.clock.now()
        ages = [event_age(message, wall_time) for message in state.buffered]
        # An event may be old when it arrives, for example if it was scheduled or replayed. That time is not lag.
        lag = min(now - self._empty_at, max([0.0, *ages]))

        errors = [self.fatal_error, *state.errors]
        problem = next((error for error in errors if error), "")
        is_connecting = state.seconds_since_poll is None and not stopped
        if is_connecting and not problem:
            problem = heartbeats.CONNECTING

        can_help = self._offers_workers and not problem and not stopped
        free_workers = state.free_workers if can_help else 0
        since_applied = None if self._applied_at is None else now - self._applied_at

        return heartbeats.Report(
            broker=runtime.broker.scheme,
            sources=runtime.sources,
            unused_sources=sorted(runtime.unused_sources),
            queues=runtime.queue_traits.copy(),
            competing=runtime.settings.competing,
            dropped_types=runtime.unknown_types.count_dropped(),
            event_types=list(runtime.handlers),
            ignored=runtime.handlers.ignored,
            handler_digests=self._handler_digests,
            all_atomic=runtime.handlers.all_atomic,
            any_atomic=runtime.handlers.any_atomic,
            borrows_without_transaction=runtime.borrows_without_transaction,
            may_drop=_may_drop(runtime.failures),
            uptime=now - self._started_at,
            has_connected=runtime.has_connected,
            ready_seconds=now - self._unready_at,
            stopped=stopped and self._stop_flag.is_set(),  # Otherwise an exception ended the run, which is a crash.
            interval=runtime.interval,
            workers=runtime.settings.workers,
            free_workers=free_workers,
            paused=runtime.is_paused,
            confirmed_pause=self._confirmed_pause,
            problem=sanitize_error(problem),
            problem_seconds=now - self._healthy_at,
            since_applied=since_applied,
            history=[heartbeats.Minute(int(time.time()) - start, *counts) for start, counts in self._minutes.items()],
            rate=(count - earlier_count) / max(now - earlier, 1.0),
            retried=runtime.stats.retried,
            duplicates=runtime.stats.duplicates,
            buffered=len(state.buffered),
            lag=lag,
            handling=longest.message if longest else "",
            handling_source=longest.source if longest else "",
            handling_seconds=longest.seconds if longest else 0.0,
            time_limited=self._find_longest(now, atomic_only=runtime.settings.handler_timeout is None),
            handler_timeout=runtime.settings.handler_timeout,
            max_parked=runtime.failures.max_parked,
            max_parked_bytes=runtime.failures.max_parked_bytes,
        )


class _Entry:
    """One run of a consumer."""

    def __init__(self, runtime: ConsumerContext, *, offers_workers: bool) -> None:
        self.runtime = runtime
        self.sampler = Sampler(runtime, time.monotonic(), offers_workers=offers_workers)
        self.instance = f"{socket.gethostname()[:_MAX_HOST_LENGTH]}-{os.getpid()}-{secrets.token_hex(3)}"
        self.started = threading.Event()
        self.stopped = threading.Event()
        self.is_stopping = False
        self.has_warned = False


class _Sender:
    """The thread for all consumers of one database."""

    def __init__(self, database: Database) -> None:
        self.entries: set[_Entry] = set()
        self.wakeup = threading.Event()
        self._database = database
        self._pool: SharedPool | None = None
        self._stack = ExitStack()
        self._is_closed = False
        self._report_at = 0.0
        self._watch_at = 0.0
        self._record_home_at = time.monotonic() + _HOME_SECONDS
        self._thread = create_thread(target=self._run, name="pillarbox-consumer-heartbeat", daemon=True)
        self._thread.start()

    def send_now(self, entry: _Entry) -> None:
        """Write a heartbeat, and wait a short time for that."""
        entry.started.clear()
        self.wakeup.set()
        entry.started.wait(_WAIT_SECONDS)

    def close(self) -> None:
        self._is_closed = True
        self.wakeup.set()
        self._thread.join(_WAIT_SECONDS / 4)

    def _run(self) -> None:
        errors = ThreadErrors()
        with self._stack:
            while not self._is_closed:
                self.wakeup.clear()
                now = time.monotonic()
                entries = list(self.entries.copy())

                wake_at = now + _SAMPLE_SECONDS
                with errors.catching():
                    self._run_due_tasks(entries, now)
                    wake_at = min(wake_at, self._report_at, self._watch_at)

                for entry in entries:
                    entry.runtime.heartbeat_problem = errors.problem
                self.wakeup.wait(wake_at - time.monotonic())

    def _run_due_tasks(self, entries: Sequence[_Entry], now: float) -> None:
        """Sample, report and watch. A task that raises an exception stays due, so each further round fails too."""
        for entry in entries:
            entry.sampler.sample(now)

        is_report_due = now >= self._report_at
        due = [entry for entry in entries if is_report_due or entry.is_stopping or not entry.started.is_set()]
        if due:
            self._report(due, now)
        if is_report_due:
            self._report_at = now + heartbeats.INTERVAL_SECONDS

        if now >= self._watch_at:
            self._watch_inbox([entry.runtime for entry in entries if not entry.is_stopping])
            for entry in entries:
                entry.runtime.offered_sources = self._find_offered_sources(entry)
            self._watch_at = now + WATCH_SECONDS

    def _report(self, entries: Sequence[_Entry], now: float) -> None:
        stopping = {entry for entry in entries if entry.is_stopping}
        reports = {entry: entry.sampler.report(now, stopped=entry in stopping) for entry in entries}
        rows = [(entry.runtime.name, entry.instance, report) for entry, report in reports.items()]

        try:
            has_rows = all(entry.started.is_set() for entry in entries)
            is_updated = has_rows and self._run_sql(partial(heartbeats.update_all, rows=rows))
            if not is_updated:
                for entry in entries:
                    self._run_sql(entry.runtime.unknown_types.record_handlers)

                for name, instance, report in rows:
                    self._run_sql(partial(heartbeats.write, consumer=name, instance=instance, report=report))

            if now >= self._record_home_at:
                self._record_home_at = now + _HOME_SECONDS
                brokers = {name for entry in self.entries.copy() for name in entry.runtime.list_broker_names()}
                self._run_sql(partial(record_home, part="inbox", brokers=sorted(brokers)))

            for entry in entries:
                entry.has_warned = False
        except Exception as error:  # noqa: BLE001 - a custom connection hook may raise anything
            for entry, report in reports.items():
                _log_failure(entry, report, error)

        for entry in entries:
            entry.started.set()
            if entry in stopping:
                self.entries.discard(entry)
                entry.stopped.set()

    def _watch_inbox(self, runtimes: Sequence[ConsumerContext]) -> None:
        """Tell each consumer about its holds and its pause. A failed read neither starts nor ends a pause."""
        if not runtimes:
            return

        consumers = [(runtime.name, runtime.sources) for runtime in runtimes]
        try:
            has_holds, is_any_paused = self._run_sql(partial(find_holds_and_pauses, consumers=consumers), writes=False)
            open_pauses = self._run_sql(pauses.read_open, writes=False) if is_any_paused else {}
        except Exception as error:  # Each consumer now queries for itself, and reports its own outage.
            for runtime in runtimes:
                runtime.hold_watch.record(must_poll=True)

            is_in_memory = isinstance(error, InvalidUrlError)  # No command can reach such a database to pause it.
            if not (is_from_server(error) or is_in_memory):
                raise

            _log.debug("could not look for the consumers' holds and pauses: %s", type(error).__name__)
            return

        for runtime, must_poll in zip(runtimes, has_holds, strict=True):
            runtime.set_operator_pause(open_pauses.get(runtime.name))
            runtime.hold_watch.record(must_poll=must_poll)

    def _find_offered_sources(self, entry: _Entry) -> set[str]:
        """Return the sources of the consumer's other processes that offer their workers."""
        name = entry.runtime.name
        max_age = find_max_offer_age(entry.sampler.seconds_behind)
        if max_age <= 0:
            return set()

        find = partial(heartbeats.find_offered_sources, consumer=name, instance=entry.instance, max_age=max_age)
        try:
            return self._run_sql(find, writes=False)
        except Exception as error:  # noqa: BLE001 - the consumer continues alone, and `_report` warns of an outage
            _log.debug("consumer %s: could not look for idle processes: %s", name, _describe(error))
            return set()

    def _run_sql(self, work: Callable[[Connection], T], *, writes: bool = True) -> T:
        """Run statements that need no common transaction."""
        if not self._pool:
            self._pool = self._stack.enter_context(shared_pool(self._database))
        return self._pool.run_periodic(work, writes=writes)


_senders: Final = Registry[_Sender]()


def _log_failure(entry: _Entry, report: heartbeats.Report, error: Exception) -> None:
    # The consumer logs its own problems. An in-memory database has no readers, and SQLite is often locked.
    quiet = entry.has_warned or report.problem or isinstance(error, InvalidUrlError | DatabaseBusyError)
    template = "consumer %s: cannot write its heartbeat, so `pillarbox status` may report it as down: %s"
    if quiet:
        _log.debug(template, entry.runtime.name, _describe(error))
    else:
        _log.warning(template, entry.runtime.name, _describe(error))
        entry.has_warned = True
