"""Apply a `pillarbox.core.relay.store.Settlement` to the in-memory tables.

A *settlement* is everything that a relay records after it has published a batch of deliveries (one per event and
destination). A published delivery gets a *receipt*. A failed or blocked one is *parked*: moved from the `ready` table
to the `parked` table. A *hold* blocks the later events of a key, and its `head_id` is the event that caused the hold.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from pillarbox.core.relay.store import (
    DeliveryKey,
    Hold,
    OrderingKey,
    Parked,
    Sent,
    SentParked,
    Settlement,
    SettleResult,
)
from pillarbox.db.schema import MAX_ATTEMPTS, sanitize_error
from tests.support.memory_store.outbox import HoldRow, MemoryReceipt, ParkedDelivery, ReadyRow, Tables


@dataclass(slots=True)
class MemorySettlement:
    """Applies one settlement. The caller must hold the tables' lock.

    ``tokens`` has the fencing token of each partition that the relay still owns.
    """

    tables: Tables
    relay_id: str
    tokens: Mapping[int, int]
    now: datetime
    vanished: list[DeliveryKey] = field(default_factory=list)  # deliveries whose row was deleted or discarded
    # The (row ID, destination hash) of each delivery to park whose row was already moved, deleted or discarded. `write`
    # skips a hold whose head is one of these, because that hold is obsolete or an earlier try has written it.
    missing_heads: set[tuple[int, int]] = field(default_factory=set)

    def write(self, settlement: Settlement) -> SettleResult:
        """Write the outcomes for the partitions that the relay still owns."""
        ready = self.tables.ready
        parked_rows = self.tables.parked
        sent = sum([self._record_sent(outcome, ready) for outcome in settlement.sent if self._is_owned(outcome.key)])
        sent += sum(
            [
                self._record_sent(outcome, parked_rows)
                for outcome in settlement.sent_parked
                if self._is_owned(outcome.key)
            ]
        )
        parked = sum([self._park(outcome, ready) for outcome in settlement.parked if self._is_owned(outcome.key)])
        parked += sum(
            [
                self._park_again(outcome, settlement)
                for outcome in settlement.parked_again
                if self._is_owned(outcome.key)
            ]
        )
        for hold in settlement.holds:
            if (
                hold.ordering_key.partition_no in self.tokens
                and (hold.head_id, hold.ordering_key.destination_hash) not in self.missing_heads
            ):
                self._write_hold(hold)

        holds_still_needed = [
            ordering_key
            for ordering_key in settlement.freed
            if ordering_key.partition_no in self.tokens and not self._release_hold(ordering_key)
        ]
        return SettleResult(sent, parked, (), tuple(sorted(self.vanished)), tuple(holds_still_needed))

    def _is_owned(self, key: DeliveryKey) -> bool:
        return key.partition_no in self.tokens

    def _record_sent(
        self, outcome: Sent | SentParked, rows: dict[DeliveryKey, ReadyRow] | dict[DeliveryKey, ParkedDelivery]
    ) -> bool:
        """Replace the delivery's row with a receipt.

        Return True if the row existed or if an earlier try of this settlement already wrote the receipt.
        """
        token = self.tokens[outcome.key.partition_no]
        existed = rows.pop(outcome.key, None) is not None
        previous = self.tables.receipts.get(outcome.key)
        if not existed and previous is not None and (previous.relay, previous.token) == (self.relay_id, token):
            return True

        self.tables.receipts[outcome.key] = MemoryReceipt(self.relay_id, token, outcome.partition, outcome.offset)
        if not existed:
            self.vanished.append(outcome.key)

        return existed

    def _park(self, outcome: Parked, rows: dict[DeliveryKey, ReadyRow] | dict[DeliveryKey, ParkedDelivery]) -> bool:
        """Park a delivery. Return True if this call or an earlier try of this settlement parked it."""
        due_at = None if outcome.due_in is None else self.now + timedelta(seconds=outcome.due_in)
        row = ParkedDelivery(
            outcome.ordering_key,
            outcome.state,
            due_at,
            min(outcome.attempts, MAX_ATTEMPTS),
            sanitize_error(outcome.error),
        )
        previous = rows.get(outcome.key)
        if previous is not None and not (isinstance(previous, ParkedDelivery) and previous.state == "DISCARDED"):
            del rows[outcome.key]
            self.tables.parked[outcome.key] = row
            return True

        self.missing_heads.add((outcome.key.id, outcome.ordering_key.destination_hash))
        current = self.tables.parked.get(outcome.key)
        if current is not None and (current.state, current.attempts, current.error) == (
            row.state,
            row.attempts,
            row.error,
        ):
            return True

        self.vanished.append(outcome.key)
        return False

    def _park_again(self, outcome: Parked, settlement: Settlement) -> bool:
        """Park a parked delivery again, unless an earlier try of this settlement has done so."""
        row = self.tables.parked.get(outcome.key)
        is_unchanged = settlement.previous_failures.setdefault(outcome.key, row) == row
        if is_unchanged or row is None or row.state == "DISCARDED":
            return self._park(outcome, self.tables.parked)

        self.missing_heads.add((outcome.key.id, outcome.ordering_key.destination_hash))
        return True

    def _write_hold(self, hold: Hold) -> None:
        due_at = None if hold.due_in is None else self.now + timedelta(seconds=hold.due_in)
        self.tables.holds[hold.ordering_key] = HoldRow(
            hold.mode, hold.head_id, due_at, hold.destination, sanitize_error(hold.reason), hold.cause
        )

    def _release_hold(self, ordering_key: OrderingKey) -> bool:
        """Remove a hold and return True, or return False if it still blocks deliveries."""
        if self.tables.parked_under_hold(ordering_key):
            return False
        self.tables.holds.pop(ordering_key, None)
        return True
