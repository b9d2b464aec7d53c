"""Which relays live, and who owns which partition: looking, claiming, renewing, letting go.

A claim is one short transaction on the partition table. It locks what is free and passes over what others hold locked
(``FOR UPDATE SKIP LOCKED``); where the server cannot do that, the condition of the update alone decides.

Judged by the database's clock alone. A partition is free when it has no owner, when its lease ended, or when the end is
further away than its lease is long, which no clock that ran on can have written.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, text
from sqlalchemy.exc import OperationalError

from pillarbox.db.clock import after, age, now
from pillarbox.db.inspection import check_schema
from pillarbox.relay.polling import parked as holds
from pillarbox.relay.store import ISOLATION_THRESHOLD, Lease, Members, Partition, PartitionState, Progress

FORGOTTEN_AFTER: Final = 86_400.0  # seconds after its end that a registration is deleted


@dataclass(frozen=True, slots=True)
class Registration:
    """One relay's row. Times are seconds of the database's clock."""

    relay_id: str
    version: str = ""
    host: str = ""

    def enter(self, connection: Connection, seconds: float) -> None:
        """Register in the open transaction, and forget those that ended long ago."""
        add_missing_partitions(connection)
        self.renew(connection, seconds)
        self.want_share(connection, wanted=True)
        # Looked for first: a DELETE that searches would wait for the rows of relays that are frozen while they renew.
        old = f"SELECT relay_id FROM outbox_relay WHERE alive_until < {after(connection, str(-FORGOTTEN_AFTER))}"
        if forgotten := [{"relay": relay_id} for relay_id in connection.scalars(text(old))]:
            connection.execute(text("DELETE FROM outbox_relay WHERE relay_id = :relay"), forgotten)

    def renew(self, connection: Connection, seconds: float) -> None:
        """Write the row. Its column ``lease`` is read by relays of the second schema, which may still run."""
        if self.renew_at_once(connection, seconds):
            return
        row = {"relay": self.relay_id, "version": self.version[:32], "host": self.host[:255]}
        connection.execute(
            text(
                "INSERT INTO outbox_relay (relay_id, alive_until, lease, version, host, started_at) VALUES"
                f" (:relay, {after(connection, f'{seconds:f}')}, 'partition', :version, :host, {now(connection)})"
            ),
            row,
        )

    def renew_at_once(self, connection: Connection, seconds: float) -> bool:
        """The same in one statement that needs no transaction; False when there is no row."""
        sql = f"UPDATE outbox_relay SET alive_until = {after(connection, f'{seconds:f}')} WHERE relay_id = :relay"
        return connection.execute(text(sql), {"relay": self.relay_id}).rowcount == 1

    def want_share(self, connection: Connection, *, wanted: bool) -> None:
        """Others leave partitions only to a relay that wants some."""
        sql = "UPDATE outbox_relay SET lease = :kind WHERE relay_id = :relay AND lease <> :kind"
        connection.execute(text(sql), {"relay": self.relay_id, "kind": "partition" if wanted else "none"})

    def leave(self, connection: Connection) -> None:
        """Delete the row."""
        connection.execute(text("DELETE FROM outbox_relay WHERE relay_id = :relay"), {"relay": self.relay_id})


def add_missing_partitions(connection: Connection) -> None:
    """A partition table that somebody emptied is filled again.

    Without a lock on ``outbox_meta``: at SERIALIZABLE each writer's first ``add`` holds one there until it commits.
    """
    partitions = connection.execute(text("SELECT partitions FROM outbox_meta WHERE singleton = 1")).scalar()
    if partitions is None:  # emptied, or hidden from us, while relays run
        check_schema(connection)
        return
    there = set(connection.scalars(text("SELECT partition_no FROM outbox_partition")).all())
    missing = [{"number": number} for number in range(partitions) if number not in there]
    if missing:
        insert = "INSERT INTO outbox_partition (partition_no) VALUES (:number)"
        unless_there = (
            insert.replace("INSERT", "INSERT IGNORE")
            if connection.dialect.name in {"mysql", "mariadb"}
            else f"{insert} ON CONFLICT DO NOTHING"
        )
        connection.execute(text(unless_there), missing)  # another relay may do the same just now


_FENCE: Final = "partition_no = :number AND owner = :owner AND token = :token AND nonce = :nonce"
NONCE_BITS: Final = 62
_LOCK_WAIT_TIMEOUT: Final = 1205
_MAX_REFUSED: Final = 2


class Wanted(NamedTuple):
    """Partitions to take, each with the nonce it will have: by it a repeated attempt knows what the first one took."""

    nonces: Mapping[int, int]
    owner: str
    lease: float

    @classmethod
    def of(cls, partition_nos: Sequence[int], owner: str, lease: float) -> Wanted:
        """With fresh nonces."""
        return cls({number: secrets.randbits(NONCE_BITS) for number in sorted(set(partition_nos))}, owner, lease)


def members(connection: Connection) -> Members:
    """One statement. Primary keys of two small tables."""
    rows = connection.execute(
        text(
            f"SELECT -1 AS n, relay_id AS who, 0 AS free, 0 AS left_for FROM outbox_relay"
            f" WHERE lease = 'partition' AND alive_until > {now(connection)}"
            f" UNION ALL SELECT partition_no, owner, CASE WHEN {_free(connection)} THEN 1 ELSE 0 END,"
            f" -{age(connection, 'leased_until')} FROM outbox_partition"
        )
    ).all()
    states = [
        PartitionState(n, who, bool(free), 0.0 if free else max(0.0, float(s))) for n, who, free, s in rows if n >= 0
    ]
    return Members(sorted(who for n, who, _, _ in rows if n < 0), sorted(states))


def owners(connection: Connection, partition_nos: Sequence[int]) -> dict[int, tuple[str, int]]:
    """Owner ('' for none) and token by partition; locks nothing."""
    numbers = ", ".join(str(int(number)) for number in partition_nos) or "-1"
    sql = f"SELECT partition_no, owner, token FROM outbox_partition WHERE partition_no IN ({numbers})"
    return {number: (owner, token) for number, owner, token in connection.execute(text(sql))}


def acquire(connection: Connection, wanted: Wanted, locked: set[int], *, skip_locked: bool) -> list[Partition]:
    """Take what is free of the wanted partitions, in the open transaction, in their order.

    ``locked`` remembers, from one call to the next, those that were waited for in vain.
    """
    last_event = connection.execute(text("SELECT MAX(id) FROM outbox_event")).scalar() or 0
    rows = _free_ones(connection, wanted, " FOR UPDATE SKIP LOCKED" if skip_locked else "")
    if any(row.crashes >= ISOLATION_THRESHOLD for row in rows):
        at_work = set(connection.scalars(text("SELECT owner FROM outbox_partition WHERE in_flight_max_id > 0")))
        rows = [row if row.owner in at_work else _cleared(row) for row in rows]
    if skip_locked or connection.dialect.name == "sqlite":
        taken = [found for row in rows if (found := _take(connection, wanted, row, last_event))]
    else:
        taken = _take_unlocked(connection, wanted, rows, last_event, locked)
    held = holds.of_partitions(connection, [one.lease.partition_no for one in taken]) if taken else []
    return [
        one._replace(holds=[hold for hold in held if hold.ordering_key.partition_no == one.lease.partition_no])
        for one in taken
    ]


def _take_unlocked(
    connection: Connection, wanted: Wanted, rows: Sequence[Any], last_event: int, locked: set[int]
) -> list[Partition]:
    """Where no statement can pass over locked rows: a frozen relay may hold any of them, and what we own must not wait
    for it. So each is waited for a second, two at most, and the next attempt leaves those out. Always in ascending
    order, or two relays would deadlock."""
    if all(row[0] in locked for row in rows):
        locked.clear()
    refused = 0
    taken: list[Partition] = []
    connection.exec_driver_sql("SET @before = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = 1")
    try:
        for row in [row for row in rows if row[0] not in locked]:
            try:
                found = _take(connection, wanted, row, last_event)
            except OperationalError as error:  # a lock's time-out undoes the statement alone
                if error.orig is None or error.orig.args[0] != _LOCK_WAIT_TIMEOUT:
                    raise
                locked.add(row[0])
                refused += 1
                if refused == _MAX_REFUSED:
                    break
            else:
                taken += [found] if found else []
    finally:
        if not connection.invalidated:  # else it is lost, and its settings with it
            connection.exec_driver_sql("SET innodb_lock_wait_timeout = @before")
    return taken


def extend(connection: Connection, owner: str, lease: float, leases: Sequence[Lease]) -> list[Lease]:
    """Renew the leases; returns those that are lost."""
    if extend_all(connection, owner, lease, leases):
        return []
    until = after(connection, f"{lease:f}")
    sql = text(f"UPDATE outbox_partition SET leased_until = {until}, lease_ms = :lease_ms WHERE {_FENCE}")
    milliseconds = lease_ms(lease)
    return [
        one
        for one in sorted(leases)
        if not connection.execute(sql, {**_fence(one, owner), "lease_ms": milliseconds}).rowcount
    ]


def extend_all(connection: Connection, owner: str, lease: float, leases: Sequence[Lease]) -> bool:
    """All of them in one statement, where it can be told to lock them in the order of the key, as a settlement does.

    False: some are lost, or this server cannot (there is nothing to renew, too).
    """
    dialect = connection.dialect.name
    if not leases or dialect == "sqlite":
        return False
    fences = " OR ".join(
        f"(partition_no = {one.partition_no:d} AND token = {one.token:d} AND nonce = {one.nonce:d})" for one in leases
    )
    mine = f"owner = :owner AND ({fences})"
    hint = " FORCE INDEX (PRIMARY)"
    if dialect == "postgresql":
        # An UPDATE alone locks in the order in which it meets the rows.
        hint = ""
        locked = f"SELECT partition_no FROM outbox_partition WHERE {mine} ORDER BY partition_no FOR NO KEY UPDATE"
        mine = f"{mine} AND partition_no = ANY(ARRAY({locked}))"
    return connection.execute(
        text(
            f"UPDATE outbox_partition{hint} SET leased_until = {after(connection, f'{lease:f}')},"
            f" lease_ms = :lease_ms WHERE {mine}"
        ),
        {"lease_ms": lease_ms(lease), "owner": owner},
    ).rowcount == len(leases)


def release(connection: Connection, owner: str, progress: Sequence[Progress]) -> None:
    """Give partitions up; stale leases change nothing."""
    sql = text(
        "UPDATE outbox_partition SET owner = '', leased_until = '1970-01-01 00:00:00', low_watermark = :low,"
        f" in_flight_max_id = :handed, recovery_max_id = :careful, crashes = :crashes WHERE {_FENCE}"
    )
    for one in sorted(progress):
        state = {
            "low": one.low_watermark,
            "handed": one.in_flight_max_id,
            "careful": one.recovery_max_id,
            "crashes": one.crashes,
        }
        connection.execute(sql, {**_fence(one.lease, owner), **state})


def end_leases(connection: Connection, owner: str) -> None:
    """Free all partitions of an owner, with the marks that the database has: its own are not to be trusted."""
    free = "owner = '', leased_until = '1970-01-01 00:00:00', in_flight_max_id = 0"
    connection.execute(text(f"UPDATE outbox_partition SET {free} WHERE owner = :owner"), {"owner": owner})


def lease_ms(lease: float) -> int:
    """The length that no end may exceed."""
    return -int(-lease * 1_000 // 1)


def _fence(lease: Lease, owner: str) -> dict[str, Any]:
    return {"number": lease.partition_no, "owner": owner, "token": lease.token, "nonce": lease.nonce}


def _free(connection: Connection) -> str:
    impossible = after(connection, "lease_ms / 1000.0")
    return f"(owner = '' OR leased_until <= {now(connection)} OR leased_until > {impossible})"


def _free_ones(connection: Connection, wanted: Wanted, lock: str) -> Sequence[Any]:
    """Free partitions, and those that an earlier attempt took whose commit went through unheard."""
    numbers = ", ".join(map(str, wanted.nonces)) or "-1"
    return connection.execute(
        text(
            "SELECT partition_no, owner, token, nonce, low_watermark, in_flight_max_id, recovery_max_id, crashes FROM outbox_partition"
            f" WHERE partition_no IN ({numbers}) AND ({_free(connection)} OR owner = :me) ORDER BY partition_no{lock}"
        ),
        {"me": wanted.owner},
    ).all()


def _cleared(row: Any) -> Any:
    """Its owner died, or left, while nothing of any partition was on its way: no event kills relays here."""
    return (*row[:6], 0, 0) if row.owner and row.crashes >= ISOLATION_THRESHOLD else row


def _take(connection: Connection, wanted: Wanted, row: Any, last_event: int) -> Partition | None:
    number, owner, token, nonce, low_watermark, in_flight_max_id, recovery_max_id, crashes = row
    if owner == wanted.owner and nonce == wanted.nonces[number]:
        return Partition(Lease(number, token, nonce), low_watermark, recovery_max_id, crashes, ())
    if owner and in_flight_max_id:  # not released, with events on their way: the owner crashed
        crashes, recovery_max_id = crashes + 1, max(recovery_max_id, min(in_flight_max_id, last_event))
    low_watermark = low_watermark if low_watermark <= last_event else 0  # ids are used again after a restore
    lease = Lease(number, token + 1, wanted.nonces[number])
    sql = (
        f"UPDATE outbox_partition SET owner = :me, token = token + 1, nonce = :fresh, lease_ms = :lease_ms,"
        f" leased_until = {after(connection, f'{wanted.lease:f}')}, low_watermark = :low, in_flight_max_id = 0,"
        f" recovery_max_id = :careful, crashes = :crashes WHERE {_FENCE} AND {_free(connection)}"
    )
    state = {"low": low_watermark, "careful": recovery_max_id, "crashes": min(crashes, 32_767), "fresh": lease.nonce}
    found = {**_fence(Lease(number, token, nonce), owner), "me": wanted.owner, "lease_ms": lease_ms(wanted.lease)}
    if not connection.execute(text(sql), {**state, **found}).rowcount:
        return None  # another relay was quicker
    return Partition(lease, low_watermark, recovery_max_id, crashes, ())
