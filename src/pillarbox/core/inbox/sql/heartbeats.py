"""Read and write ``pillarbox_inbox_consumer``, in which each consumer process reports what it is doing."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Final

import msgspec
from sqlalchemy import Connection, delete, insert, select, update

from pillarbox.brokers.subscriptions import TEMPORARY_PREFIX
from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.inspection import has_table
from pillarbox.db.raw_sql import execute, placeholders
from pillarbox.db.schema import inbox_consumer, inbox_event_type, inbox_pruning, inbox_subscription
from pillarbox.errors import SchemaMismatchError
from pillarbox.events.queue_traits import QueueTraits

INTERVAL_SECONDS: Final = 5.0
HISTORY_MINUTES: Final = 60
CONNECTING: Final = "it is connecting"  # The `Report.problem` in every first heartbeat.
_KEEP_REPLACED: Final = timedelta(minutes=HISTORY_MINUTES)  # The dashboard's graphs include replaced processes.
_MAX_ROWS: Final = 2_000
_columns: Final = inbox_consumer.c


class Minute(msgspec.Struct, frozen=True, array_like=True):
    """The applied events and the failed attempts in the minute that began `age` seconds before the report."""

    age: int
    handled: int
    failed: int


class RunningHandler(msgspec.Struct, frozen=True):
    """A description of a message, its topic or queue, and the seconds for which it has been in a handler."""

    message: str
    source: str
    seconds: float


class Report(msgspec.Struct, frozen=True):
    """What a consumer process reports about itself. Durations are in seconds.

    Attributes:
        broker: The scheme of the broker URL.
        unused_sources: The sources from which the process has not received a message.
        queues: What the process found out about its queues when it connected.
        competing: Whether the consumer has given up the order of each key.
        event_types: The types that have a handler.
        handler_digests: Tells apart handlers that share a name (``moved_handlers.py``).
        ignored: The names and patterns that the process ignores.
        dropped_types: The number of events of each other type that the process has dropped.
        all_atomic: Whether all handlers run in a transaction. `any_atomic` says whether at least one does.
        may_drop: Whether the failure policy can acknowledge such an event without an inbox record or a dead letter.
        borrows_without_transaction: Whether it has handlers without a transaction that use Pillarbox's connections.
        uptime: The time since the process started to consume.
        has_connected: Whether it has reached its broker since then. Until it has, the report says nothing about lag.
        ready_seconds: The time since the process was last paused, connecting, or had a problem.
        interval: The time between scheduled runs. Only the last report of a run that was empty or paused has it.
        paused: Whether the application or an operator has paused the process. Handlers may still be running.
        confirmed_pause: The ID of the operator's pause, once the process runs no handler.
        problem: Why the process cannot consume or has ended, or empty. It has had a problem for `problem_seconds`.
        rate: The events finished per second, over the last two intervals. A parked event is not finished.
        free_workers: The workers that it offers to processes with a backlog, including those that run shared events.
        retried: The failed attempts since the start. `duplicates` also counts from the start.
        buffered: The messages that are fetched, but neither finished nor parked. The oldest has waited for `lag`.
        since_applied: The time since the process last applied an event, or None if it has applied none.
        history: The minutes of the last hour in which a handler has finished.
        max_parked: The process stops fetching at this many parked events, or at `max_parked_bytes`.
        handling: Describes the message that has been in a handler for the longest time, `handling_seconds`.
        time_limited: The longest-running handler that has a transaction or a timeout. Others may run for hours.
    """

    broker: str = ""
    sources: Sequence[str] = ()
    unused_sources: Sequence[str] = ()
    event_types: Sequence[str] = ()
    all_atomic: bool = True
    any_atomic: bool = True
    may_drop: bool = False
    borrows_without_transaction: bool = False
    uptime: float = 0.0
    ready_seconds: float = 0.0
    stopped: bool = False
    interval: float | None = None
    paused: bool = False
    confirmed_pause: str = ""
    problem: str = ""
    problem_seconds: float = 0.0
    rate: float = 0.0
    retried: int = 0
    duplicates: int = 0
    buffered: int = 0
    lag: float = 0.0
    handling: str = ""
    handling_source: str = ""
    handling_seconds: float = 0.0
    time_limited: RunningHandler | None = None
    handler_timeout: float | None = None
    workers: int | None = None
    free_workers: int = 0
    max_parked: int = 0
    max_parked_bytes: int = 0
    since_applied: float | None = None
    history: Sequence[Minute] = ()
    queues: Mapping[str, QueueTraits] = {}
    competing: bool = False
    dropped_types: Mapping[str, int] = {}
    ignored: Sequence[str] = ()
    handler_digests: Mapping[str, str] = {}
    has_connected: bool = True


class Heartbeat(msgspec.Struct, frozen=True):
    """The latest report of one process, which is `age` seconds old. `database` names the database that has it."""

    consumer: str
    instance: str
    age: float
    report: Report
    database: str = ""


def write(connection: Connection, consumer: str, instance: str, report: Report) -> None:
    """Store a report. The first report of a process also deletes the old rows of the processes that it replaces."""
    now = clock.read(connection)
    values = {"seen_at": now, "report": msgspec.json.encode(report).decode()}
    own_rows = _columns.consumer == consumer
    update_own_row = update(inbox_consumer).where(own_rows, _columns.instance == instance).values(values)
    if connection.execute(update_own_row).rowcount:
        return

    # A temporary consumer's successor has another name.
    predecessors = _columns.consumer.startswith(TEMPORARY_PREFIX) if consumer.startswith(TEMPORARY_PREFIX) else own_rows
    replaced = select(_columns.consumer, _columns.instance).where(predecessors, _columns.seen_at < now - _KEEP_REPLACED)

    # Delete by primary key, because a range would lock the rows that other processes are updating.
    for name, old_instance in connection.execute(replaced).all():
        connection.execute(delete(inbox_consumer).where(_columns.consumer == name, _columns.instance == old_instance))

    connection.execute(insert(inbox_consumer).values(consumer=consumer, instance=instance, **values))


def update_all(connection: Connection, rows: Sequence[tuple[str, str, Report]]) -> bool:
    """Do what `write` does for several rows in one statement. Return False if one of them does not exist."""
    consumers, instances, _ = zip(*rows, strict=True)
    reports: list[str] = []
    for _, instance, report in rows:
        reports += (instance, msgspec.json.encode(report).decode())

    cases = " ".join(["WHEN ? THEN ?"] * len(rows))
    sql = f"""
        UPDATE pillarbox_inbox_consumer
        SET seen_at = {clock.now(connection)}, report = CASE instance {cases} END
        WHERE consumer IN ({placeholders(rows)}) AND instance IN ({placeholders(rows)})
    """
    return bool(execute(connection, sql, *reports, *consumers, *instances).rowcount == len(rows))


def read(connection: Connection, database: str = "", *, consumer: str | None = None) -> list[Heartbeat]:
    """Return the heartbeats of one consumer or all, newest first. The list is empty if the database has no inbox."""
    if not has_table(connection, inbox_consumer.name):
        return []

    query = select(inbox_consumer).order_by(_columns.seen_at.desc()).limit(_MAX_ROWS)
    if consumer:
        query = query.where(_columns.consumer == consumer)
    rows = connection.execute(query).all()

    now = clock.read(connection)
    try:
        return [
            Heartbeat(
                consumer=row.consumer,
                instance=row.instance,
                age=abs(now - clock.aware(row.seen_at)).total_seconds(),  # The clock may have been set back.
                report=msgspec.json.decode(row.report, type=Report),
                database=database,
            )
            for row in rows
        ]
    except msgspec.DecodeError as error:
        raise SchemaMismatchError(
            f"A row of pillarbox_inbox_consumer is invalid: {error}.", fix="Delete the row."
        ) from error


def read_newest(connection: Connection, consumer: str, limit: int) -> list[tuple[float, Report]]:
    """Return a consumer's newest reports, each with its age in seconds. Unlike `read`, this requires the table."""
    age = clock.age(connection, "seen_at")
    sql = f"SELECT {age}, report FROM pillarbox_inbox_consumer WHERE consumer = ? ORDER BY seen_at DESC LIMIT {limit}"
    return [(seconds, msgspec.json.decode(text, type=Report)) for seconds, text in execute(connection, sql, consumer)]


def read_running_processes(connection: Connection) -> list[list[Report]]:
    """Return the reports of each running process's consumers."""
    reports_by_process: dict[str, list[Report]] = {}
    for heartbeat in read(connection):
        if not heartbeat.report.stopped and heartbeat.age < 3 * INTERVAL_SECONDS:
            host_and_pid = heartbeat.instance.rpartition("-")[0]
            reports_by_process.setdefault(host_and_pid, []).append(heartbeat.report)

    return list(reports_by_process.values())


def count_processes_with_effects(connection: Connection) -> int:
    """Return how many running processes may record an effect in this database during a handler's transaction."""
    if execute(connection, "SELECT 1 FROM pillarbox_inbox_effect LIMIT 1").first() is None:
        return 0

    return sum(any(report.any_atomic for report in reports) for reports in read_running_processes(connection))


def find_offered_sources(connection: Connection, consumer: str, instance: str, max_age: float) -> set[str]:
    """Return the sources of the processes other than ``instance`` that have recently offered free workers."""
    sql = f"""
        SELECT report
        FROM pillarbox_inbox_consumer
        WHERE consumer = ? AND instance <> ?
            AND {dialect_of(connection).seconds_since("seen_at")} BETWEEN -1 AND {max_age:.3f}
        LIMIT {_MAX_ROWS}
    """
    sources: set[str] = set()
    for text in execute(connection, sql, consumer, instance).scalars():
        report = msgspec.json.decode(text, type=Report)
        if report.free_workers:
            sources.update(report.sources)

    return sources


def remove(connection: Connection, consumer: str) -> None:
    """Delete a retired consumer's heartbeats, and let a later consumer of that name start at the latest event."""
    if has_table(connection, inbox_consumer.name):
        connection.execute(delete(inbox_consumer).where(_columns.consumer == consumer))
        connection.execute(delete(inbox_pruning).where(inbox_pruning.c.consumer == consumer))
        connection.execute(delete(inbox_event_type).where(inbox_event_type.c.consumer == consumer))
        connection.execute(delete(inbox_subscription).where(inbox_subscription.c.consumer == consumer))
