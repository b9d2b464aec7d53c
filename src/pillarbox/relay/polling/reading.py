"""Reading what is ready, or parked, with its events, in order and within a budget of memory."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, Final, Protocol

from sqlalchemy import Connection

from pillarbox.relay.polling import events
from pillarbox.relay.polling.rows import Found, Rows, fit, rows_of
from pillarbox.relay.store import EVERY_KEY, OrderingKey, ReadResult, Span

_FIRST_GUESS: Final = 65_536  # bytes of an average payload, before any was read
_WAITING: Final = "('HELD', 'RETRY')"


class Spans(Protocol):
    """How a kind of server reads several ordered ranges of the ready table in one statement."""

    def source(self, spans: Sequence[Span], limit: int, owner: str) -> tuple[str, tuple[Any, ...]]:
        """What stands behind FROM, with its parameters: ``r`` ordered by (partition_no, id, destination_no), LEFT JOIN ``e``.

        Without partitions that ``owner`` does not own in the statement's own snapshot.
        """
        ...


class RowReader:
    """Reads for one relay. It remembers how large payloads were lately, and reads fewer rows when they were large.

    Each read is fenced by the owner's name in its own snapshot. That suffices: a name belongs to one living relay,
    which acquires and reads on one thread, so what it has lost and taken back since is known to it.
    """

    def __init__(self, dialect: str, spans: Spans, owner: str) -> None:
        self._rows: Rows = rows_of(dialect)
        self._spans = spans
        self._owner = owner
        self._mine = "(SELECT p.owner FROM outbox_partition p WHERE p.partition_no = {number:d}) = " + (
            "?" if dialect == "sqlite" else "%s"
        )
        self._one_statement = dialect != "sqlite"
        self._hint = " FORCE INDEX (PRIMARY)" if dialect in {"mysql", "mariadb"} else ""
        self._mean = float(_FIRST_GUESS)

    def read(
        self, connection: Connection, spans: Sequence[Span], limit: int, budget: int, held_hashes: Collection[int]
    ) -> ReadResult:
        """See ports.Deliveries.read."""
        at_most, spans = self._at_most(limit, budget), sorted(spans)
        if not spans or at_most < 1:
            return ReadResult((), (), False)
        found = Found([], [], True)
        for together in [spans] if self._one_statement else [[span] for span in spans]:
            source, parameters = self._spans.source(together, at_most - len(found.rows), self._owner)
            found = found.and_then(self._rows.read(connection, source, parameters, held_hashes))
            if len(found.rows) >= at_most:
                break
        return self._reading(connection, found, at_most, budget)

    def read_parked(self, connection: Connection, ordering_key: OrderingKey, limit: int, budget: int) -> ReadResult:
        """See ports.Deliveries.read_parked."""
        at_most = self._at_most(limit, budget)
        if at_most < 1:
            return ReadResult((), (), False)
        source = (self._of_destination if ordering_key.key_hash == EVERY_KEY else self._of_key)(ordering_key)
        order = f"ORDER BY r.partition_no, r.key_hash, r.id, r.destination_no LIMIT {at_most:d}"
        fenced = f"{source} AND {self._mine.format(number=ordering_key.partition_no)} {order}"
        found = self._rows.read(connection, fenced, (self._owner,), ())
        return self._reading(connection, found, at_most, budget)

    def _at_most(self, limit: int, budget: int) -> int:
        return min(limit, max(1, int(budget / max(self._mean, 1.0) * 1.25)))

    def _reading(self, connection: Connection, found: Found, at_most: int, budget: int) -> ReadResult:
        fitting = fit(found, budget, lambda number: events.payload_of(connection, number))
        if found.rows:
            self._mean = max(fitting.bytes / len(found.rows), self._mean / 4)
        return ReadResult(fitting.deliveries, fitting.orphans, bool(fitting.left) or len(found.rows) >= at_most)

    def _of_key(self, ordering_key: OrderingKey) -> str:
        """A range of the primary key (partition_no, key_hash, id, destination_no)."""
        return (
            f"outbox_parked r{self._hint} LEFT JOIN outbox_event e ON e.id = r.id"
            f" WHERE r.partition_no = {ordering_key.partition_no:d} AND r.key_hash = {ordering_key.key_hash:d}"
            f" AND r.destination_hash = {ordering_key.destination_hash:d} AND r.state IN {_WAITING}"
        )

    def _of_destination(self, ordering_key: OrderingKey) -> str:
        """The partition's other parked rows, by key; those of keys with a hold of their own are passed over."""
        return (
            f"outbox_parked r{self._hint} LEFT JOIN outbox_hold h{self._hint}"
            " ON h.partition_no = r.partition_no AND h.key_hash = r.key_hash AND h.destination_hash = r.destination_hash"
            " LEFT JOIN outbox_event e ON e.id = r.id"
            f" WHERE r.partition_no = {ordering_key.partition_no:d}"
            f" AND r.destination_hash = {ordering_key.destination_hash:d} AND r.state IN {_WAITING} AND h.key_hash IS NULL"
        )
