"""Helpers for a Django project's tests: capture the added events, and empty Pillarbox's tables."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from typing import Any

from asgiref.sync import sync_to_async
from django.core.exceptions import SynchronousOnlyOperation
from django.db import connections, transaction

from pillarbox.core.consumer.consumer import Consumer
from pillarbox.core.outbox.sql.insert import ConnectionExecutor, Row, find_stored_ids
from pillarbox.frameworks.django import conf, outbox
from pillarbox.frameworks.django.changes import list_declarations
from pillarbox.frameworks.django.consumer import discover
from pillarbox.frameworks.django.rows import create_builders
from pillarbox.frameworks.django.transactions import borrow_connection
from pillarbox.testing.recorder import HasConsumers, OutboxRecorder
from pillarbox.testing.rows import build_events, report_missing_triggers
from pillarbox.testing.sql.stored_events import (
    Schedule,
    StoredEvent,
    delete_all_rows,
    parse_stored_event,
    read_schedule,
)


class DjangoRecorder(OutboxRecorder):
    """Records added events. A TestCase never commits, so an event counts as committed as long as its row exists."""

    def __init__(self) -> None:
        super().__init__()
        self._written: list[tuple[str, Row]] = []  # (database alias, inserted row)

    @contextmanager
    def listening(self) -> Iterator[None]:
        self._build_row_events()  # Earlier changes do not belong to the block.
        outbox.rows_written.connect(self._on_rows_written)
        try:
            with super().listening():
                yield
                self._build_row_events()
        finally:
            outbox.rows_written.disconnect(self._on_rows_written)

    def clear(self) -> None:
        self._build_row_events()
        super().clear()
        self._written = []

    def _list_consumers(self, targets: Sequence[HasConsumers | Consumer]) -> list[Consumer]:
        return super()._list_consumers(targets or list(discover().values()))

    def _on_rows_written(self, sender: str, rows: Sequence[Row], **_: Any) -> None:
        self._on_add([row.message for row in rows])
        self._commit_times |= {row.message.event_id: datetime.now(UTC) for row in rows}
        self._written += [(sender, row) for row in rows]

    def _get_schedule(self) -> Schedule:
        schedule = super()._get_schedule()
        aliases = {alias for alias, row in self._written if row.schedule is not None}
        for alias in aliases:
            with borrow_connection(alias) as connection:
                schedule |= read_schedule(connection)
        return schedule

    def _get_events(self) -> list[StoredEvent]:
        if self._is_listening:
            self._build_row_events()

        rows = {(alias, row.message.event_id): row for alias, row in self._written}
        event_ids = [event_id for _, event_id in rows]
        aliases = {alias for alias, _ in rows}

        stored: set[tuple[str, str]] = set()
        for alias in aliases:
            with borrow_connection(alias) as connection:
                for event_id in find_stored_ids(ConnectionExecutor(connection), event_ids):
                    stored.add((alias, event_id))

        events = super()._get_events()
        for key, row in rows.items():
            if key in stored:
                events.append(parse_stored_event(*row.message, row.more_destinations))

        return events

    def _build_row_events(self) -> None:
        try:
            self._build_in_each_database()
        except SynchronousOnlyOperation:
            _wait_for_sync_thread(self._build_in_each_database)

    def _build_in_each_database(self) -> None:
        """Build the events of published models, in each database that the test may use and has not broken."""
        for alias in conf.current().databases if list_declarations() else ():
            try:
                connections[alias].cursor().close()
            except (AssertionError, RuntimeError):  # This is how Django and pytest-django forbid a database.
                continue

            if connections[alias].needs_rollback:
                continue

            builders = create_builders(alias)
            build_events(builders)
            if alias not in self._missing_triggers:
                with borrow_connection(alias) as connection:
                    self._missing_triggers[alias] = report_missing_triggers(builders, connection)


def _wait_for_sync_thread(work: Callable[[], None]) -> None:
    """Run ``work`` in the thread that has an async test's connections. This blocks the test's loop."""
    outcome = Future[None]()

    def run() -> None:
        try:
            work()
        except BaseException as error:  # noqa: BLE001 - The caller raises it.
            outcome.set_exception(error)
        else:
            outcome.set_result(None)

    with closing(sync_to_async(run)()) as call:
        call.send(None)  # The coroutine's first step hands `run` to that thread.
        outcome.result()


@contextmanager
def captured_events() -> Iterator[OutboxRecorder]:
    """Capture the events that are added in the block and not rolled back.

    This works in every kind of Django test case and needs no broker. It builds the events of published models before it
    answers and when the block ends, so several changes of a row can give one event.

    Yields:
        A `pillarbox.testing.OutboxRecorder`, which you can still use after the block.

    Example:
        In a test method:

            with captured_events() as events:
                place_order()
            events.one(OrderPlaced)
            events.deliver_to(stock)
    """
    recorder = DjangoRecorder()
    with recorder.listening():
        yield recorder


def clear_tables(using: conf.Using = None) -> None:
    """Delete all events and inbox records. A TransactionTestCase does not empty these tables by itself.

    Args:
        using: A database alias, or a model whose database to use. Defaults to the database of Pillarbox's app.

    Example:
        In a TransactionTestCase:

            def setUp(self):
                self.addCleanup(clear_tables)
    """
    alias = conf.resolve_alias(using)
    with transaction.atomic(alias), borrow_connection(alias) as connection:
        delete_all_rows(connection)
