"""``outbox.add(event)``: the event into the caller's ``atomic`` block, over Django's own cursor."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final

from django.db import DatabaseError, transaction
from django.dispatch import Signal

from pillarbox import faultpoints
from pillarbox.db import modes
from pillarbox.db.naming import PLAIN
from pillarbox.db.transaction_state import ends_transaction, rolled_back_transaction
from pillarbox.django import conf, relays
from pillarbox.django.transactions import BrokenAtomicError, in_atomic, is_atomic, joined
from pillarbox.errors import (
    AggregateIdMissingError,
    ConfigError,
    ImplicitCommitError,
    NoDestinationError,
    SchemaMismatchError,
    TablesMissingError,
    TransactionTooLargeError,
)
from pillarbox.events.destination import To
from pillarbox.events.event import Event, to_utc
from pillarbox.outbox import Queued, guards
from pillarbox.outbox.sql.insert import Row, render_sql

written: Final = Signal()
"""Sent with ``rows`` by the alias that they were written to; they are not committed yet."""

_FIXES: Final = {
    AggregateIdMissingError: "Call save() first: it gives the row its primary key.",
    NoDestinationError: 'Pass to="topic", or name the event type in PILLARBOX["ROUTES"].',
    TransactionTooLargeError: 'Use several transactions, or raise "MAX_EVENTS" or "MAX_BYTES" in PILLARBOX.',
    TablesMissingError: "Run `manage.py migrate` for this database. On PostgreSQL, also check the search_path.",
    SchemaMismatchError: "Run `manage.py migrate` with the newest release in use.",
}


def add(
    event: Event[Any], to: To | None = None, *, using: conf.Using = None, available_at: datetime | None = None
) -> Queued:
    """Write one event in the open ``atomic`` block; it is sent if, and after, the outermost one commits.

    ``using`` is an alias, or a model or instance whose database the routers know. Else as :meth:`.Outbox.add`.
    Raises NoTransactionError (PB-020) outside ``atomic``, TransactionAbortedError (PB-029) in a broken one, ConfigError
    (PB-001) for a database without relay. Errors of the database are Django's, and break the block as those of
    ``save()`` do.
    """
    return add_all((event,), to, using=using, available_at=available_at)[0]


def add_all(
    events: Iterable[Event[Any]],
    to: To | None = None,
    *,
    using: conf.Using = None,
    available_at: datetime | None = None,
) -> list[Queued]:
    """Write several events in the order of the list, with a constant number of statements."""
    settings, django = conf.current(), in_atomic(using, "outbox.add()")
    if django.alias not in (served := settings.databases):
        raise ConfigError(
            f"No relay reads the database {django.alias!r}: the event would never be sent.",
            fix=f'Set PILLARBOX["DATABASES"] = {[*served, django.alias]}.',
        )
    if django.vendor == "mysql" and any(one is _undone for _, one, _ in django.run_on_commit):
        raise BrokenAtomicError(
            "A deadlock has rolled this atomic() block back, and its error was swallowed: the rows may be gone.",
            fix="Catch it around the outermost block, and run all of that again.",
        )
    due = None if available_at is None else to_utc("available_at", available_at)
    try:
        drafts = settings.drafter.drafts(events, to)
        tables = _tables(django.alias, django.settings_dict["NAME"])
        rows: Sequence[Row] = [draft.row(tables.partitions, due) for draft in drafts]
        added = _Added.so_far(django, rows)
        settings.limits.check(added.events, added.size)
    except tuple(_FIXES) as error:
        error.how_to_fix = _FIXES[type(error)]
        raise
    if tables.is_utf8mb3:
        guards.check_utf8mb3(rows)
    with transaction.mark_for_rollback_on_error(django.alias), django.cursor() as cursor:
        if due is not None and due <= datetime.now(UTC):
            rows = guards.clear_expired_delay(OverCursor(cursor), django.vendor, rows)
        with django.wrap_database_errors:  # the mode is asked past Django's cursor, as the tables are
            mode = tables.get_writer("").write(OverCursor(cursor), rows, added.mode, OverCursor(cursor.cursor))
    django.on_commit(replace(added, mode=mode))
    written.send(django.alias, rows=rows)
    faultpoints.reach("outbox.before-commit")
    return [Queued(draft.id) for draft in drafts]


@cache
def _tables(alias: str, _name: object) -> guards.TableInfo:
    """Once for each database, and past Django's cursor: ``assertNumQueries`` counts the same in every test."""
    with joined(alias) as connection:
        return guards.inspect_tables(connection, PLAIN)


@dataclass(frozen=True, slots=True)
class _Added:
    """What a transaction holds after an add. It waits among the ``on_commit`` functions, where Django forgets it with
    a savepoint that is rolled back; the first one wakes the relay."""

    alias: str
    test_savepoint: str | None
    events: int
    size: int
    first: bool
    mode: str

    @classmethod
    def so_far(cls, django: Any, rows: Sequence[Row]) -> _Added:
        # Within a TestCase, what would be a transaction is the first savepoint that is not the test's own.
        of_test = sum(block._from_testcase for block in django.atomic_blocks)
        savepoint = django.savepoint_ids[of_test - 1] if of_test else None
        last = next((one for _, one, _ in reversed(django.run_on_commit) if isinstance(one, cls)), None)
        events, size = (last.events, last.size) if last and last.test_savepoint == savepoint else (0, 0)
        mode = last.mode if last else modes.POLLING
        return cls(
            django.alias, savepoint, events + len(rows), size + guards.total_size(rows), first=not events, mode=mode
        )

    def __call__(self) -> None:
        if self.first:
            faultpoints.reach("outbox.after-commit")
            relays.wake(self.alias)


def watch(connection: Any, **_: Any) -> None:
    """For each new connection: MySQL ends transactions without Django's knowledge, and goes on in a new one."""
    if connection.vendor == "mysql" and _watched not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _watched)  # others pop theirs from the end


def _watched(execute: Any, sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    django = context["connection"]
    if is_atomic(django) and ends_transaction(str(sql), "mysql") and _has_events(django):
        raise ImplicitCommitError(
            f"{' '.join(str(sql).split()[:2])} would commit the events of this atomic() block early."
        )
    try:
        return execute(sql, parameters, many, context)
    except DatabaseError as error:
        if django.in_atomic_block and rolled_back_transaction(error):
            django.on_commit(_undone)
            django.needs_rollback |= _has_events(django)  # later rows must not commit without them
        raise


def _has_events(django: Any) -> bool:
    return any(isinstance(one, _Added) for _, one, _ in django.run_on_commit)


def _undone() -> None:
    """Among the ``on_commit`` functions, it marks a transaction that the server has rolled back."""


class OverCursor:
    """Django's cursor as an :class:`.Executor`."""

    bytes_as_hex = False

    def __init__(self, cursor: Any) -> None:
        self._cursor = cursor

    def inserted(self, sql: str, parameters: Sequence[object]) -> int:
        self._cursor.execute(render_sql(sql, "format", PLAIN), tuple(parameters))
        return int(self._cursor.lastrowid or 0)

    def counted(self, sql: str, parameters: Sequence[object]) -> int:
        self._cursor.execute(render_sql(sql, "format", PLAIN), tuple(parameters))
        if self._cursor.rowcount < 0:  # in psycopg's pipeline mode, where a nested block waits for the answers
            with self._cursor.connection.pipeline():
                pass
        return int(self._cursor.rowcount)

    def insert_each(self, sql: str, parameters: Sequence[Sequence[object]]) -> None:
        self._cursor.executemany(render_sql(sql, "format", PLAIN), [tuple(one) for one in parameters])

    def returned(self, sql: str, parameters: Sequence[object]) -> Sequence[Sequence[Any]]:
        self._cursor.execute(render_sql(sql, "format", PLAIN), tuple(parameters))
        return list(self._cursor.fetchall())
