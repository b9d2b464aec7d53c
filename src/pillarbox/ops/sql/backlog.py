"""What waits in the outbox. Each statement reads the edges of an index, however long the backlog is."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from sqlalchemy import Connection, text

from pillarbox.db import clock
from pillarbox.db.ranges import estimate_log_backlog
from pillarbox.ops.facts import MOST_DESTINATIONS, OTHER, Backlog, DestinationInfo
from pillarbox.ops.sql.events import destination_of

WAITING: Final = ("RETRY", "HELD")
"""Parked states that count as late; SCHEDULED waits by intent, DEAD and DISCARDED do not wait."""

PARKED: Final = (*WAITING, "SCHEDULED", "DEAD", "DISCARDED")

EDGE: Final = 1_000
"""Rows read at each end of a partition, ten times as many of a parked state. What lies between is estimated."""

_SAMPLE: Final = 100  # rows of each range whose destinations are looked up


class Range(NamedTuple):
    """Work rows that an index has in the order of their ids. ``rows`` stands behind FROM."""

    state: str
    rows: str
    edge: int


def ranges(connection: Connection) -> list[Range]:
    """Each partition of the ready rows, and each state of the parked ones."""
    mysql = connection.dialect.name in ("mysql", "mariadb")
    primary, by_state = (" FORCE INDEX (PRIMARY)", " FORCE INDEX (outbox_parked_state)") if mysql else ("", "")
    partitions = _number(connection, "SELECT partitions FROM outbox_meta WHERE singleton = 1")
    return [
        *(Range("READY", f"outbox_ready{primary} WHERE partition_no = {n}", EDGE) for n in range(partitions)),
        *(Range(state, f"outbox_parked{by_state} WHERE state = '{state}'", 10 * EDGE) for state in PARKED),
    ]


def first_ready(connection: Connection) -> str:
    """SQL for each partition's lowest id, or NULL. By MIN: MySQL takes thirty times as long to plan a LIMIT 1."""
    ready = [one for one in ranges(connection) if one.state == "READY"]
    return " UNION ALL ".join(
        f"SELECT {n} AS partition_no, MIN(id) AS id FROM {one.rows}" for n, one in enumerate(ready)
    )


def union(selects: Iterable[str]) -> str:
    """Each in a derived table: SQLite takes no LIMIT inside a compound SELECT otherwise."""
    return " UNION ALL ".join(f"SELECT * FROM ({one}) u{n}" for n, one in enumerate(selects))


def backlog(connection: Connection) -> Backlog:
    """Deliveries by state and by destination, living relays and unowned partitions; without the holds."""
    sizes, estimated = _sizes(connection, ranges(connection))
    states = Counter({"READY": 0})
    for one, size in sizes.items():
        states[one.state] += size
    destinations = _destinations(connection, sizes)
    now = clock.now(connection)
    return Backlog(
        states=dict(states),
        holds={},
        oldest_age=max((one.oldest_age for one in destinations), default=None),
        relays=_number(connection, f"SELECT COUNT(*) FROM outbox_relay WHERE alive_until > {now}"),
        unowned=_number(connection, f"SELECT COUNT(*) FROM outbox_partition WHERE owner = '' OR leased_until <= {now}"),
        destinations=destinations,
        estimated=estimated,
    )


def by_destination(connection: Connection) -> list[DestinationInfo]:
    """What is late, the oldest first. Beyond a hundred rows a partition, the shares are those of its oldest."""
    late = [one for one in ranges(connection) if one.state in ("READY", *WAITING)]
    return _destinations(connection, _sizes(connection, late)[0])


class _Edge(NamedTuple):
    rows: int
    low: int
    high: int

    @property
    def density(self) -> float:
        return self.rows / (self.high - self.low + 1)


def _edges(connection: Connection, among: Sequence[Range], order: str) -> dict[Range, _Edge]:
    sql = " UNION ALL ".join(
        f"SELECT {n}, COUNT(*), MIN(id), MAX(id) FROM (SELECT id FROM {one.rows} ORDER BY id {order}"
        f" LIMIT {one.edge}) e"
        for n, one in enumerate(among)
    )
    return {among[n]: _Edge(*edge) for n, *edge in (connection.execute(text(sql)) if among else ()) if edge[0]}


def _sizes(connection: Connection, among: Sequence[Range]) -> tuple[dict[Range, int], frozenset[str]]:
    """Of the ranges that are not empty, and of the log; and the states for which that is an estimate."""
    heads = _edges(connection, among, "ASC")
    sizes, estimated = {one: head.rows for one, head in heads.items()}, set()
    for one, tail in _edges(connection, [one for one in heads if sizes[one] == one.edge], "DESC").items():
        head = heads[one]
        if tail.low <= head.high:
            sizes[one] = _number(connection, f"SELECT COUNT(*) FROM {one.rows}")
        else:
            sizes[one] += tail.rows + round((tail.low - head.high - 1) * min(head.density, tail.density))
            estimated.add(one.state)
    if (waits := estimate_log_backlog(connection)).ids:
        sizes[Range("READY", waits.first(_SAMPLE), EDGE)] = waits.events
        estimated.update(["READY"] if waits.more else [])
    return sizes, frozenset(estimated)


def _destinations(connection: Connection, sizes: dict[Range, int]) -> list[DestinationInfo]:
    late = [one for one in sizes if one.state in ("READY", *WAITING)]
    if not late:
        return []
    heads = union(
        f"SELECT {n} AS n, id, destination_no, key_hash FROM {one.rows} ORDER BY id LIMIT {_SAMPLE}"
        for n, one in enumerate(late)
    )
    sql = (
        f"SELECT w.n, w.destination_no, w.key_hash, e.destination, e.more_destinations, {clock.age(connection, 'e.recorded_at')}"
        f" FROM ({heads}) w LEFT JOIN outbox_event e ON e.id = w.id"
    )
    rows = sorted((row for row in connection.execute(text(sql)) if row[5] is not None), key=lambda row: -row[5])
    oldest: dict[str, float] = {}
    waiting: dict[str, float] = defaultdict(float)
    keys: dict[str, set[int]] = defaultdict(set)
    for n, destination_no, key, first, more, age in rows:
        name = destination_of(destination_no, first, None, more).name
        name = name if name in oldest or len(oldest) < MOST_DESTINATIONS else OTHER
        oldest.setdefault(name, max(0.0, float(age)))
        waiting[name] += max(1.0, sizes[late[n]] / _SAMPLE)
        keys[name].add(key)
    return [DestinationInfo(name, round(waiting[name]), age, len(keys[name])) for name, age in oldest.items()]


def oldest_age(connection: Connection, partitions: int) -> float | None:
    """Seconds since the oldest delivery that could have been sent was recorded; None when none waits.

    The lowest id of each partition and state is one step at the edge of an index; the oldest is among them. One that
    was scheduled counts from its recording, too, from when it is due until it is sent.
    """
    edges = [f"SELECT MIN(id) AS id FROM outbox_ready WHERE partition_no = {n}" for n in range(partitions)]
    edges += [f"SELECT MIN(id) AS id FROM outbox_parked WHERE state = '{state}'" for state in WAITING]
    found = [number for number in connection.scalars(text(" UNION ALL ".join(edges))) if number is not None]
    found += estimate_log_backlog(connection).ids[:1]
    if not found:
        return None
    age = clock.age(connection, "recorded_at")
    among = ",".join(map(str, found))
    oldest = connection.execute(text(f"SELECT MAX({age}) FROM outbox_event WHERE id IN ({among})")).scalar_one()
    return None if oldest is None else max(0.0, float(oldest))


def _number(connection: Connection, statement: str) -> int:
    return int(connection.execute(text(statement)).scalar_one())
