"""Stores a consumer's gaps and positions in its database. ``brokers/gaps.py`` explains both terms."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from pillarbox.brokers.gaps import GapLog
from pillarbox.core.consumer.transactions.shared_connections import SharedConnections
from pillarbox.core.inbox.sql import gaps


class InboxGapLog(GapLog):
    """A `GapLog` in the inbox's tables.

    The methods raise DatabaseError. The consumer sets ``connections`` whenever it opens a source.
    """

    connections: SharedConnections

    def __init__(self, consumer: str) -> None:
        super().__init__(consumer)
        self._unrecorded: dict[str, str] = {}  # the description of each source's latest gap, until it is stored

    def defer_report(self, source: str, description: str) -> None:
        super().defer_report(source, description)
        self._unrecorded[source] = description

    def store_reports(self) -> None:
        for source, description in self._unrecorded.copy().items():
            record = partial(gaps.record, consumer=self.consumer, source=source, description=description)
            self.connections.run_sql(record, writes=True)
            self._unrecorded.pop(source, None)

    def read_positions(self, source: str) -> dict[str, int]:
        read = partial(gaps.read_positions, consumer=self.consumer, source=source)
        return self.connections.run_sql(read, writes=False)

    def advance(self, source: str, positions: Mapping[str, int]) -> None:
        advance = partial(gaps.advance, consumer=self.consumer, source=source, positions=positions)
        self.connections.run_sql(advance, writes=True)
