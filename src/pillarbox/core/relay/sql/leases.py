"""Queries on ``pillarbox_partition``: acquiring, renewing and ending leases.

Only the database's clock is used. A partition is free if it has no owner or if its lease has expired.

A lease is identified by its fencing `token` and its `nonce` (a random number). A partition's row also stores progress:

* `low_watermark`: reads start above this event row ID.
* `in_flight_max_id`: an upper bound on the row IDs that are being published, or 0 if nothing is in flight.
* `crashes`: how many owners in a row crashed with events in flight.
* `recovery_max_id`: an upper bound on the row IDs that were in flight during those crashes.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, text
from sqlalchemy.exc import OperationalError

from pillarbox.core.relay.sql.parked import load_holds
from pillarbox.core.relay.sql.statements import LeaseTerms, Statements, sql_list
from pillarbox.core.relay.store import (
    ISOLATION_THRESHOLD,
    Hold,
    Lease,
    Members,
    Partition,
    PartitionState,
    Progress,
)
from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.inspection import check_schema
from pillarbox.db.schema import NEVER

NO_OWNER: Final = f"owner = '', leased_until = '{NEVER}'"
"""The SQL assignments that end a partition's lease."""

_HAS_LEASE: Final = "partition_no = :partition_no AND owner = :owner AND token = :token AND nonce = :nonce"
_NONCE_BITS: Final = 62
_MAX_LOCK_TIMEOUTS: Final = 2
_MAX_STORED_CRASHES: Final = 32_767


def add_missing_partitions(connection: Connection) -> None:
    """Restore the rows of ``pillarbox_partition`` that were deleted by hand.

    This must not lock ``pillarbox_meta``. At SERIALIZABLE, every application transaction that adds an event holds a
    lock on that table until it commits.
    """
    partition_count = connection.scalar(text("SELECT partitions FROM pillarbox_meta WHERE singleton = 1"))
    if partition_count is None:  # The row was deleted, or row-level security hides it.
        check_schema(connection)
        return

    existing = set(connection.scalars(text("SELECT partition_no FROM pillarbox_partition")).all())
    missing = [{"partition_no": number} for number in range(partition_count) if number not in existing]
    if missing:
        on_conflict = dialect_of(connection).on_conflict_ignore("partition_no")  # Other relays may insert them too.
        sql = f"INSERT INTO pillarbox_partition (partition_no) VALUES (:partition_no){on_conflict}"
        connection.execute(text(sql), missing)


def read_members(connection: Connection) -> Members:
    """Read the running relays and the state of all partitions with one query. A relay's row has `partition_no` -1."""
    dialect = dialect_of(connection)
    sql = (
        "SELECT -1 AS partition_no, relay_id, 0 AS free, 0 AS free_in FROM pillarbox_relay"
        f" WHERE wants_partitions AND {clock.is_leased(connection, 'alive_until')}"
        f" UNION ALL SELECT partition_no, owner, CASE WHEN {_is_free_sql(connection)} THEN 1 ELSE 0 END,"
        f" -{dialect.seconds_since('leased_until')} FROM pillarbox_partition"
    )

    relay_ids = []
    states = []
    for partition_no, relay_id, free, free_in in connection.execute(text(sql)).all():
        if partition_no < 0:
            relay_ids.append(relay_id)
        else:
            seconds_left = 0.0 if free else max(0.0, float(free_in))
            states.append(PartitionState(partition_no, owner=relay_id, free=bool(free), free_in=seconds_left))

    return Members(sorted(relay_ids), sorted(states))


# Acquiring


class AcquireRequest(NamedTuple):
    """A request for partitions.

    `nonces` maps each partition number to the nonce of its new lease, which is chosen in advance. If a commit succeeds
    but its reply is lost, the retry uses the nonces to recognize the partitions that it has already acquired.
    """

    nonces: Mapping[int, int]
    terms: LeaseTerms

    @classmethod
    def for_partitions(cls, partition_nos: Sequence[int], terms: LeaseTerms) -> AcquireRequest:
        nonces = {number: secrets.randbits(_NONCE_BITS) for number in sorted(set(partition_nos))}
        return cls(nonces, terms)


class _PartitionRow(NamedTuple):
    partition_no: int
    owner: str
    token: int
    nonce: int
    low_watermark: int
    in_flight_max_id: int
    recovery_max_id: int
    crashes: int


def acquire(
    connection: Connection, statements: Statements, request: AcquireRequest, timed_out: set[int], *, skip_locked: bool
) -> list[Partition]:
    """Acquire the free partitions of a request, in ascending order, in the caller's transaction.

    Args:
        connection: A connection with an open transaction.
        statements: The SQL for this database.
        request: The partitions to acquire.
        timed_out: The partitions whose row lock timed out in earlier calls. This function updates the set.
        skip_locked: Whether the server supports ``FOR UPDATE SKIP LOCKED``. Without it, the rows are read without a
            lock, and only the condition of the UPDATE decides which relay gets a partition.
    """
    max_event_id = connection.scalar(text("SELECT MAX(id) FROM pillarbox_event")) or 0
    rows = _select_acquirable(connection, request, skip_locked=skip_locked)
    rows = _without_unrelated_crashes(connection, rows)

    if skip_locked or not statements.dialect.has_row_locks:
        results = [_acquire_row(connection, request, row, max_event_id) for row in rows]
    else:
        results = _acquire_with_lock_timeout(
            connection, statements, request, rows, max_event_id=max_event_id, timed_out=timed_out
        )

    acquired = [partition for partition in results if partition is not None]
    holds: dict[int, list[Hold]] = {partition.lease.partition_no: [] for partition in acquired}
    for hold in load_holds(connection, list(holds)):
        holds[hold.ordering_key.partition_no].append(hold)

    return [partition._replace(holds=holds[partition.lease.partition_no]) for partition in acquired]


def _select_acquirable(connection: Connection, request: AcquireRequest, *, skip_locked: bool) -> list[_PartitionRow]:
    """Select the free partitions, and those that an earlier attempt may have acquired already."""
    dialect = dialect_of(connection)
    lock = dialect.for_update(skip_locked=True) if skip_locked else ""
    sql = (
        f"SELECT {', '.join(_PartitionRow._fields)} FROM pillarbox_partition"
        f" WHERE partition_no IN ({sql_list(request.nonces)}) AND ({_is_free_sql(connection)} OR owner = :owner)"
        f" ORDER BY partition_no{lock}"
    )
    return [_PartitionRow(*row) for row in connection.execute(text(sql), {"owner": request.terms.owner})]


def _without_unrelated_crashes(connection: Connection, rows: list[_PartitionRow]) -> list[_PartitionRow]:
    """Return the rows, with the crash count reset where no event can have caused the last crash. Write nothing.

    A count is reset if it has reached `ISOLATION_THRESHOLD` and the last owner had nothing in flight in any partition.
    """
    if not any(row.crashes >= ISOLATION_THRESHOLD for row in rows):
        return rows

    publishing_owners = set(
        connection.scalars(text("SELECT owner FROM pillarbox_partition WHERE in_flight_max_id > 0"))
    )
    corrected_rows = []
    for row in rows:
        owner_was_idle = bool(row.owner) and row.owner not in publishing_owners
        if row.crashes >= ISOLATION_THRESHOLD and owner_was_idle:
            corrected_rows.append(row._replace(recovery_max_id=0, crashes=0))
        else:
            corrected_rows.append(row)

    return corrected_rows


def _acquire_with_lock_timeout(
    connection: Connection,
    statements: Statements,
    request: AcquireRequest,
    rows: Sequence[_PartitionRow],
    max_event_id: int,
    timed_out: set[int],
) -> list[Partition | None]:
    """Acquire partitions on a server without SKIP LOCKED.

    A relay that hangs may have locked any of the rows. Waiting for that lock would stall the partitions that this relay
    already owns. So each lock wait is short, the attempt ends after two timeouts, and the next attempt skips the rows
    that timed out. The rows must be in ascending order, or two relays could deadlock.
    """
    if all(row.partition_no in timed_out for row in rows):
        timed_out.clear()
    rows_to_try = [row for row in rows if row.partition_no not in timed_out]

    timeouts = 0
    results = []
    with statements.short_lock_timeout(connection):
        for row in rows_to_try:
            try:
                results.append(_acquire_row(connection, request, row, max_event_id))
            except OperationalError as error:
                if not statements.is_lock_timeout(error):
                    raise

                timed_out.add(row.partition_no)
                timeouts += 1
                if timeouts == _MAX_LOCK_TIMEOUTS:
                    break

    return results


def _acquire_row(
    connection: Connection, request: AcquireRequest, row: _PartitionRow, max_event_id: int
) -> Partition | None:
    """Acquire one partition with a compare-and-set. Return None if another relay was faster."""
    partition_no, owner, token, nonce, low_watermark, in_flight_max_id, recovery_max_id, crashes = row
    old_lease = Lease(partition_no, token, nonce)
    if owner == request.terms.owner and nonce == request.nonces[partition_no]:  # An earlier attempt succeeded.
        return Partition(old_lease, low_watermark, recovery_max_id, crashes, holds=())

    if owner and in_flight_max_id:  # The previous owner crashed with events in flight.
        crashes += 1
        recovery_max_id = max(recovery_max_id, min(in_flight_max_id, max_event_id))

    if low_watermark > max_event_id:  # The database was restored and will reuse row IDs.
        low_watermark = 0

    dialect = dialect_of(connection)
    sql = (
        "UPDATE pillarbox_partition SET owner = :new_owner, token = token + 1, nonce = :new_nonce,"
        " lease_ms = :lease_ms,"
        f" leased_until = {dialect.now_plus(f'{request.terms.seconds:f}')}, low_watermark = :low_watermark,"
        " in_flight_max_id = 0, recovery_max_id = :recovery_max_id, crashes = :crashes"
        f" WHERE {_HAS_LEASE} AND {_is_free_sql(connection)}"
    )
    parameters = {
        **_lease_parameters(old_lease, owner),
        "new_owner": request.terms.owner,
        "new_nonce": request.nonces[partition_no],
        "lease_ms": request.terms.milliseconds,
        "low_watermark": low_watermark,
        "recovery_max_id": recovery_max_id,
        "crashes": min(crashes, _MAX_STORED_CRASHES),
    }
    if not connection.execute(text(sql), parameters).rowcount:
        return None

    new_lease = Lease(partition_no, token + 1, request.nonces[partition_no])
    return Partition(new_lease, low_watermark, recovery_max_id, crashes, holds=())


# Using and ending leases


def renew(connection: Connection, statements: Statements, terms: LeaseTerms, leases: Sequence[Lease]) -> list[Lease]:
    """Renew leases, and return those that are lost."""
    if not leases or statements.renew_all(connection, terms, leases):
        return []

    sql = text(
        f"UPDATE pillarbox_partition SET leased_until = {statements.dialect.now_plus(f'{terms.seconds:f}')},"
        f" lease_ms = :lease_ms WHERE {_HAS_LEASE}"
    )
    lost = []
    for lease in sorted(leases):
        parameters = {**_lease_parameters(lease, terms.owner), "lease_ms": terms.milliseconds}
        if not connection.execute(sql, parameters).rowcount:
            lost.append(lease)

    return lost


def lock_lease(connection: Connection, owner: str, lease: Lease) -> bool:
    """Lock the partition so that it cannot be taken over during the transaction. Return False if the lease is lost."""
    sql = f"SELECT 1 FROM pillarbox_partition WHERE {_HAS_LEASE}{dialect_of(connection).for_update()}"
    return connection.execute(text(sql), _lease_parameters(lease, owner)).first() is not None


def release(connection: Connection, owner: str, progress: Sequence[Progress]) -> None:
    """Store the progress of partitions and end their leases. Stale leases change nothing."""
    sql = text(
        f"UPDATE pillarbox_partition SET {NO_OWNER}, low_watermark = :low_watermark, in_flight_max_id ="
        f" :in_flight_max_id, recovery_max_id = :recovery_max_id, crashes = :crashes WHERE {_HAS_LEASE}"
    )
    for state in sorted(progress):
        parameters = state._asdict()
        lease = parameters.pop("lease")
        connection.execute(sql, {**_lease_parameters(lease, owner), **parameters})


def give_up(connection: Connection, owner: str, leases: Sequence[Lease]) -> list[Lease]:
    """End these leases without storing their progress. Return those that were still valid."""
    sql = text(f"UPDATE pillarbox_partition SET {NO_OWNER}, in_flight_max_id = 0 WHERE {_HAS_LEASE}")
    ended = []
    for lease in sorted(leases):
        if connection.execute(sql, _lease_parameters(lease, owner)).rowcount:
            ended.append(lease)

    return ended


def end_leases(connection: Connection, owner: str) -> None:
    """End all leases of a relay whose in-memory progress cannot be trusted.

    Unlike `release`, this does not store the relay's progress, so each partition keeps its stored `low_watermark`.
    """
    sql = f"UPDATE pillarbox_partition SET {NO_OWNER}, in_flight_max_id = 0 WHERE owner = :owner"
    connection.execute(text(sql), {"owner": owner})


def lock_owners(connection: Connection) -> Sequence[str]:
    """Lock all partitions, and return their owners."""
    sql = f"SELECT owner FROM pillarbox_partition ORDER BY partition_no{dialect_of(connection).for_update()}"
    return connection.scalars(text(sql)).all()


def end_all(connection: Connection) -> None:
    """End all leases. Relays can then settle nothing until they have acquired partitions and checked their broker."""
    lock_owners(connection)
    connection.execute(text(f"UPDATE pillarbox_partition SET {NO_OWNER}, in_flight_max_id = 0"))


def take_all(connection: Connection, owner: str, seconds: int) -> None:
    """Take all leases from the relays, which pauses them until `end_leases` or the expiry."""
    lock_owners(connection)
    sql = (
        f"UPDATE pillarbox_partition SET owner = :owner, leased_until = {clock.after(connection, str(seconds))},"
        " lease_ms = :lease_ms, in_flight_max_id = 0"
    )
    connection.execute(text(sql), {"owner": owner, "lease_ms": seconds * 1_000})


def _lease_parameters(lease: Lease, owner: str) -> dict[str, Any]:
    return {**lease._asdict(), "owner": owner}


def _is_free_sql(connection: Connection) -> str:
    return f"(owner = '' OR NOT {clock.is_leased(connection, 'leased_until')})"
