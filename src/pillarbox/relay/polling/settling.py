"""Recording the outcomes of one batch in one transaction, fenced by each partition's owner, token and nonce.

The fast way assumes that every partition is still ours and every row still there. Only when the number of rows shows
that this is not so, or a receipt is there already, all is undone and done again the slow way, which finds out row by
row. Lock order: partition, key_hash, ready and parked, receipt.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import DataError, IntegrityError

from pillarbox.db.raw_sql import chunked, fetch
from pillarbox.db.schema import MAX_ATTEMPTS, sanitize_error
from pillarbox.relay.polling import parked as holds
from pillarbox.relay.polling.connection import Database
from pillarbox.relay.polling.immediate_pruning import ImmediatePruner
from pillarbox.relay.polling.statements import HOLDS, PARKED, READY, Key, Receipt, Renewal, Statements
from pillarbox.relay.store import (
    DeliveryKey,
    Hold,
    Lease,
    OrderingKey,
    Parked,
    Progress,
    Sent,
    SentParked,
    Settlement,
    SettleResult,
)

T = TypeVar("T")
_IDS_PER_STATEMENT: Final = 1_000


class _NotAsExpected(Exception):
    """Something was lost or gone: the transaction must be rolled back."""


@dataclass(frozen=True, slots=True)
class Settling:
    """Settlements of one relay."""

    dialect: str
    statements: Statements
    owner: str
    lease: float
    at_once: ImmediatePruner | None = None

    def settle(self, database: Database, settlement: Settlement) -> SettleResult:
        """See ports.Deliveries.settle."""
        batch = _Batch.of(settlement)
        try:
            if (
                batch.only_sent
                and self.at_once is None
                and database.read(_as_expected(lambda connection: self._in_one_statement(connection, batch)))
            ):
                return SettleResult(len(batch.sent), 0)
            return database.write(_as_expected(lambda connection: self._all(connection, batch)))
        except _NotAsExpected:
            return database.write(lambda connection: self._what_is_ours(connection, batch))

    @property
    def _renewal(self) -> Renewal:
        return Renewal(self.owner, self.lease)

    def _in_one_statement(self, connection: Connection, batch: _Batch) -> bool:
        return self.statements.settle_sent(connection, self._renewal, batch.progress, batch.sent)

    def _all(self, connection: Connection, batch: _Batch) -> SettleResult:
        do = self.statements
        _expect(do.advance(connection, self._renewal, batch.progress), len(batch.progress))
        self._write_holds(connection, batch)
        ready, waiting = batch.ready_keys(), batch.parked_keys()
        _expect(len(self._skipped(connection, batch)), 0)
        _expect(do.delete(connection, READY, ready), len(ready))
        _expect(do.delete(connection, PARKED, waiting), len(waiting))
        do.park(connection, [*batch.parked, *batch.parked_again])
        do.add_receipts(connection, self.owner, self._needed(connection, batch.receipts()), again=False)
        kept = holds.remove_empty(connection, do, batch.freed)
        sent, parked = len(batch.sent) + len(batch.sent_parked), len(batch.parked) + len(batch.parked_again)
        return SettleResult(sent, parked, kept=tuple(kept))

    def _what_is_ours(self, connection: Connection, batch: _Batch) -> SettleResult:
        do = self.statements
        lost = self._lost(connection, batch.progress)
        ours = batch.without({one.partition_no for one in lost})
        self._lock_holds(connection, ours, [one.ordering_key for one in ours.holds])
        ready = do.find(connection, READY, ours.ready_keys())
        parked = do.find(connection, PARKED, ours.parked_keys()) - self._skipped(connection, ours)
        there = _There(ready, parked)
        do.hold(connection, there.holds_of(ours))
        before = self._settled_before(connection, ours, there)
        do.delete(connection, READY, sorted(ready))
        do.delete(connection, PARKED, sorted(parked))
        do.park(connection, [*filter(there.ready_row, ours.parked), *filter(there.again, ours.parked_again)])
        new = [one for one in ours.receipts() if one[:2] not in before]
        do.add_receipts(connection, self.owner, self._needed(connection, new), again=True)
        kept = holds.remove_empty(connection, do, ours.freed)
        return _report(ours, there, before, lost, kept)

    def _needed(self, connection: Connection, receipts: list[Receipt]) -> list[Receipt]:
        return receipts if self.at_once is None else self.at_once.remove(connection, receipts)

    def _write_holds(self, connection: Connection, batch: _Batch) -> None:
        self._lock_holds(connection, batch, ())
        self.statements.hold(connection, batch.holds)

    def _lock_holds(self, connection: Connection, batch: _Batch, more: Sequence[OrderingKey]) -> None:
        """Before rows of the key: an operator does it in that order, too."""
        if ordering_keys := {*batch.freed, *more}:
            self.statements.find(connection, HOLDS, sorted(tuple(ordering_key) for ordering_key in ordering_keys))

    def _skipped(self, connection: Connection, batch: _Batch) -> set[Key]:
        """Parked rows that failed, and that an operator discarded while they were tried: they stay discarded."""
        keys = {_parked_key(one.key, one.ordering_key.key_hash) for one in batch.parked_again}
        if not keys:
            return set()
        self.statements.find(connection, PARKED, sorted(keys))  # locked, so that nobody discards them from here on
        hint = " FORCE INDEX (outbox_parked_state)" if self.dialect in {"mysql", "mariadb"} else ""
        sql = f"SELECT partition_no, key_hash, id, destination_no FROM outbox_parked{hint} WHERE state = 'DISCARDED'"
        return _by_ids(connection, sql, [one.key for one in batch.parked_again]) & keys

    def _lost(self, connection: Connection, progress: Sequence[Progress]) -> list[Lease]:
        """Write the progress of the partitions one by one, and return those that are not ours any more."""
        return [one.lease for one in progress if self.statements.advance(connection, self._renewal, [one]) == 0]

    def _settled_before(self, connection: Connection, batch: _Batch, there: _There) -> set[tuple[int, int]]:
        """(id, destination_no) of rows that are gone but carry our own trace: settled by an attempt whose answer was lost."""
        tokens = {one.lease.partition_no: one.lease.token for one in batch.progress}
        gone = [one.key for one in batch.sent if not there.ready_row(one)]
        gone += [one.key for one in batch.sent_parked if not there.parked_sent(one)]
        moved = [one for one in batch.parked if not there.ready_row(one)]
        mysql = self.dialect in {"mysql", "mariadb"}
        hint = " FORCE INDEX (PRIMARY)" if mysql else ""
        receipts = _by_ids(
            connection, f"SELECT id, destination_no, relay, token FROM outbox_receipt{hint} WHERE 1 = 1", gone
        )
        before = {key[1:] for key in gone if (*key[1:], self.owner, tokens[key.partition_no]) in receipts}
        hint = " FORCE INDEX (outbox_parked_state)" if mysql else ""
        sql = f"SELECT id, destination_no, state, attempts, error FROM outbox_parked{hint} WHERE state IN ('RETRY', 'HELD', 'DEAD')"
        parked = _by_ids(connection, sql, [one.key for one in moved])
        return before | {one.key[1:] for one in moved if (*one.key[1:], one.state, one.attempts, one.error) in parked}


@dataclass(frozen=True, slots=True)
class _There:
    """The rows that a settlement names and finds."""

    ready: set[Key]
    parked: set[Key]

    def ready_row(self, one: Sent | Parked) -> bool:
        return tuple(one.key) in self.ready

    def parked_sent(self, one: SentParked) -> bool:
        return _parked_key(one.key, one.key_hash) in self.parked

    def again(self, one: Parked) -> bool:
        return _parked_key(one.key, one.ordering_key.key_hash) in self.parked

    def holds_of(self, batch: _Batch) -> list[Hold]:
        """Without those whose head is gone: it was parked by an attempt whose answer was lost, and an operator may
        have let it go since; a hold written again would wait for a head that nobody has given up."""
        gone = {(one.ordering_key.partition_no, one.key.id) for one in batch.parked if not self.ready_row(one)}
        gone |= {(one.ordering_key.partition_no, one.key.id) for one in batch.parked_again if not self.again(one)}
        return [one for one in batch.holds if (one.ordering_key.partition_no, one.head_id) not in gone]


@dataclass(frozen=True, slots=True)
class _Batch:
    """A settlement in the order of its keys, which is the order in which rows are locked, with storable texts."""

    progress: Sequence[Progress]
    sent: Sequence[Sent]
    parked: Sequence[Parked]
    sent_parked: Sequence[SentParked]
    parked_again: Sequence[Parked]
    holds: Sequence[Hold]
    freed: Sequence[OrderingKey]

    @classmethod
    def of(cls, settlement: Settlement) -> _Batch:
        return cls(
            sorted(settlement.progress),
            sorted(settlement.sent),
            _storable(settlement.parked),
            sorted(settlement.sent_parked),
            _storable(settlement.parked_again),
            [
                one._replace(reason=sanitize_error(one.reason))
                for one in sorted(settlement.holds, key=lambda h: h.ordering_key)
            ],
            sorted(set(settlement.freed)),
        )

    @property
    def only_sent(self) -> bool:
        others = self.parked or self.sent_parked or self.parked_again or self.holds or self.freed
        return bool(self.sent) and not others

    def ready_keys(self) -> list[Key]:
        if not self.parked:
            return [one.key for one in self.sent]
        return sorted([*(one.key for one in self.sent), *(one.key for one in self.parked)])

    def parked_keys(self) -> list[Key]:
        sent = [_parked_key(one.key, one.key_hash) for one in self.sent_parked]
        return sorted([*sent, *(_parked_key(one.key, one.ordering_key.key_hash) for one in self.parked_again)])

    def receipts(self) -> list[Receipt]:
        tokens = {one.lease.partition_no: one.lease.token for one in self.progress}
        found: list[Receipt] = [(i, d, tokens[n], p, o) for (n, i, d), p, o in self.sent]
        found += [(i, d, tokens[n], p, o) for (n, i, d), _, p, o in self.sent_parked]
        return found

    def without(self, lost: set[int]) -> _Batch:
        """The part about other partitions."""
        if not lost:
            return self

        def mine(rows: Sequence[T], partition: Callable[[T], int]) -> list[T]:
            return [one for one in rows if partition(one) not in lost]

        return replace(
            self,
            progress=mine(self.progress, lambda one: one.lease.partition_no),
            sent=mine(self.sent, lambda one: one.key.partition_no),
            parked=mine(self.parked, lambda one: one.key.partition_no),
            sent_parked=mine(self.sent_parked, lambda one: one.key.partition_no),
            parked_again=mine(self.parked_again, lambda one: one.key.partition_no),
            holds=mine(self.holds, lambda one: one.ordering_key.partition_no),
            freed=mine(self.freed, lambda one: one.partition_no),
        )


def _report(
    batch: _Batch, there: _There, before: set[tuple[int, int]], lost: Sequence[Lease], kept: Sequence[OrderingKey]
) -> SettleResult:
    sent = [(one.key, there.ready_row(one)) for one in batch.sent]
    sent += [(one.key, there.parked_sent(one)) for one in batch.sent_parked]
    parked = [(one.key, there.ready_row(one)) for one in batch.parked]
    parked += [(one.key, there.again(one)) for one in batch.parked_again]

    def done(rows: list[tuple[DeliveryKey, bool]]) -> int:
        return sum(found or (key.id, key.destination_no) in before for key, found in rows)

    vanished = [key for key, found in [*sent, *parked] if not found and (key.id, key.destination_no) not in before]
    return SettleResult(done(sent), done(parked), tuple(lost), tuple(sorted(vanished)), tuple(kept))


def _by_ids(connection: Connection, sql: str, keys: Sequence[DeliveryKey]) -> set[tuple[Any, ...]]:
    """The rows that the query ``sql`` gives for the events of these keys."""
    found: set[tuple[Any, ...]] = set()
    for part in chunked(sorted({key.id for key in keys}), _IDS_PER_STATEMENT):
        found.update(map(tuple, fetch(connection, f"{sql} AND id IN ({','.join(map(str, part))})")))
    return found


def _parked_key(key: DeliveryKey, key_hash: int) -> Key:
    return (key.partition_no, key_hash, key.id, key.destination_no)


def _storable(rows: Sequence[Parked]) -> list[Parked]:
    fit = [one._replace(error=sanitize_error(one.error), attempts=min(one.attempts, MAX_ATTEMPTS)) for one in rows]
    return sorted(fit, key=lambda one: one.key)


def _as_expected(work: Callable[[Connection], T]) -> Callable[[Connection], T]:
    """What the server says of the rows is no outage: a receipt that is there, PostgreSQL's division by zero."""

    def run(connection: Connection) -> T:
        try:
            return work(connection)
        except (DataError, IntegrityError) as error:
            raise _NotAsExpected from error

    return run


def _expect(found: int, expected: int) -> None:
    if found != expected:
        raise _NotAsExpected
