"""For an application's tests: the events that its code added, and empty tables after a TransactionTestCase."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from django.db import transaction

from pillarbox.db.schema import inbox_metadata, outbox_meta, outbox_metadata, outbox_partition, outbox_relay
from pillarbox.django import conf, outbox
from pillarbox.django.transactions import joined
from pillarbox.outbox.sql.insert import ConnectionExecutor, Row, find_stored_ids
from pillarbox.testing.recorder import OutboxRecorder, Stored, stored_of


class DjangoRecorder(OutboxRecorder):
    """Nothing commits in a TestCase, so an event counts as committed while it is in the table."""

    def __init__(self) -> None:
        super().__init__()
        self._written: list[tuple[str, Row]] = []

    @contextmanager
    def listening(self) -> Iterator[None]:
        outbox.written.connect(self._note)
        try:
            with super().listening():
                yield
        finally:
            outbox.written.disconnect(self._note)

    def _note(self, sender: str, rows: Sequence[Row], **_: Any) -> None:
        self._written += [(sender, row) for row in rows]

    def _events(self) -> list[Stored]:
        last = {(alias, row.message.event_id): row for alias, row in self._written}
        there: set[tuple[str, str]] = set()
        for alias in {alias for alias, _ in last}:
            with joined(alias) as connection:
                there |= {
                    (alias, one) for one in find_stored_ids(ConnectionExecutor(connection), [one for _, one in last])
                }
        return super()._events() + [
            stored_of(*row.message, row.more_destinations) for key, row in last.items() if key in there
        ]


@contextmanager
def captured_events() -> Iterator[OutboxRecorder]:
    """The events that are added in the block and not rolled back, in any kind of test case and without a broker::

        with captured_events() as events:
            place_order()
        events.one(OrderPlaced)
        events.deliver_to(stock)

    See :class:`.OutboxRecorder`.
    """
    recorder = DjangoRecorder()
    with recorder.listening():
        yield recorder


def clear_tables(using: conf.Using = None) -> None:
    """Delete all events and inbox marks, which a TransactionTestCase leaves: ``self.addCleanup(clear_tables)``."""
    alias = conf.resolve_alias(using)
    with transaction.atomic(alias), joined(alias) as connection:
        for table in (*outbox_metadata.sorted_tables, *inbox_metadata.sorted_tables):
            if table not in (outbox_meta, outbox_partition, outbox_relay):
                connection.execute(table.delete())
