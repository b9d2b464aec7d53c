"""Measure the backlog, and keep its per-minute history in `pillarbox_stats`. Relays and the operator tools use this.

The backlog is counted in deliveries, not in events.

The queries read only the first and last rows of an index range, so their cost does not grow with the backlog.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from sqlalchemy import Connection, delete, func, select, text

from pillarbox.db import clock
from pillarbox.db.dialects import dialect_of
from pillarbox.db.schema import outbox_event, outbox_meta, outbox_stats
from pillarbox.db.sql.event_rows import destination_of, parse_more_destinations
from pillarbox.events.destination import Destination, is_task

MAX_DESTINATIONS: Final = 50
OTHER_DESTINATIONS: Final = "(other)"
"""All destinations beyond MAX_DESTINATIONS are grouped under this name, to limit the size of tables and metrics."""

PARKED_STATES: Final = ("RETRY", "HELD", "SCHEDULED", "DEAD", "DISCARDED", "CANCELED")
"""All states of parked rows. A query by ID must also filter on these states in order to use the index (state, id)."""
_BACKLOG_STATES: Final = ("READY", "RETRY", "HELD")  # SCHEDULED deliveries are not due yet

ROWS_READ_PER_END: Final = 1_000
"""How many rows are counted at each end of a partition. The number of rows between the two ends is estimated."""
_DESTINATION_SAMPLE_SIZE: Final = 100

_STATS_RETENTION: Final = timedelta(days=14)
_SAMPLED_EVENTS: Final = 100
_MAX_STATS_ROWS: Final = 10_000


class DestinationBacklog(NamedTuple):
    """The backlog of one destination.

    Attributes:
        name: The destination's name.
        waiting: The number of deliveries that are waiting to be published.
        oldest_age: The age of the oldest one, in seconds.
        keys: The number of different ordering keys in a sample of these deliveries.
    """

    name: str
    waiting: int
    oldest_age: float
    keys: int


class IndexRange(NamedTuple):
    """Ready or parked rows that an index stores in ID order.

    `from_clause` is the SQL after FROM, including WHERE. Only the first and last `rows_per_end` rows are counted.
    """

    state: str
    from_clause: str
    rows_per_end: int


class _RangeEnd(NamedTuple):
    rows: int
    min_id: int
    max_id: int

    @property
    def density(self) -> float:
        """The fraction of the IDs from `min_id` to `max_id` that have a row."""
        return self.rows / (self.max_id - self.min_id + 1)


def index_ranges(connection: Connection) -> list[IndexRange]:
    """Return one range for each partition of the ready rows, and one for each state of the parked rows."""
    dialect = dialect_of(connection)
    partitions = connection.execute(select(outbox_meta.c.partitions)).scalar_one()
    ready = f"pillarbox_ready{dialect.force_index()}"
    parked = f"pillarbox_parked{dialect.force_index('pillarbox_parked_state')}"

    ranges = []
    for partition_no in range(partitions):
        ranges.append(IndexRange("READY", f"{ready} WHERE partition_no = {partition_no}", ROWS_READ_PER_END))
    for state in PARKED_STATES:
        ranges.append(IndexRange(state, f"{parked} WHERE state = '{state}'", 10 * ROWS_READ_PER_END))
    return ranges


def first_ready_ids_sql(connection: Connection) -> str:
    """Return SQL for each partition's lowest ID. It uses MIN, because MySQL takes 30 times longer to plan LIMIT 1."""
    partitions = [index_range for index_range in index_ranges(connection) if index_range.state == "READY"]
    return " UNION ALL ".join(
        f"SELECT {number} AS partition_no, MIN(id) AS id FROM {partition.from_clause}"
        for number, partition in enumerate(partitions)
    )


def combine_selects(selects: Iterable[str]) -> str:
    """Combine queries with UNION ALL. Each becomes a derived table, because SQLite forbids LIMIT in a UNION's parts."""
    return " UNION ALL ".join(f"SELECT * FROM ({sql}) u{index}" for index, sql in enumerate(selects))


def measure_ranges(
    connection: Connection, ranges: Sequence[IndexRange]
) -> tuple[dict[IndexRange, int], frozenset[str]]:
    """Return the number of rows in each non-empty range, and the states whose numbers are only estimates."""
    heads = _read_ends(connection, ranges, "ASC")
    sizes = {index_range: head.rows for index_range, head in heads.items()}
    estimated = set()
    long_ranges = [index_range for index_range, size in sizes.items() if size == index_range.rows_per_end]
    for index_range, tail in _read_ends(connection, long_ranges, "DESC").items():
        head = heads[index_range]
        if tail.min_id <= head.max_id:  # The two ends overlap, so the range is short enough to count exactly.
            query = text(f"SELECT COUNT(*) FROM {index_range.from_clause}")
            sizes[index_range] = int(connection.execute(query).scalar_one())
        else:
            ids_between = tail.min_id - head.max_id - 1
            rows_between = round(ids_between * min(head.density, tail.density))
            sizes[index_range] += tail.rows + rows_between
            estimated.add(index_range.state)

    return sizes, frozenset(estimated)


def _read_ends(connection: Connection, ranges: Sequence[IndexRange], order: str) -> dict[IndexRange, _RangeEnd]:
    if not ranges:
        return {}

    sql = " UNION ALL ".join(
        f"SELECT {index}, COUNT(*), MIN(id), MAX(id)"
        f" FROM (SELECT id FROM {index_range.from_clause} ORDER BY id {order} LIMIT {index_range.rows_per_end}) e"
        for index, index_range in enumerate(ranges)
    )
    rows = connection.execute(text(sql))
    return {ranges[index]: _RangeEnd(count, min_id, max_id) for index, count, min_id, max_id in rows if count}


def read_destination_backlogs(
    connection: Connection, sizes: Mapping[IndexRange, int] | None = None
) -> list[DestinationBacklog]:
    """Return each destination's backlog, oldest first. Pass `sizes` from `measure_ranges` to avoid measuring again.

    If an index range has more than 100 rows, only the oldest 100 are read, and the counts are estimated from them.
    """
    if sizes is None:
        to_measure = [index_range for index_range in index_ranges(connection) if index_range.state in _BACKLOG_STATES]
        sizes, _ = measure_ranges(connection, to_measure)

    ranges = [index_range for index_range in sizes if index_range.state in _BACKLOG_STATES]
    if not ranges:
        return []

    sample_sql = combine_selects(
        f"SELECT {index} AS range_no, id, destination_no, key_hash FROM {index_range.from_clause}"
        f" ORDER BY id LIMIT {_DESTINATION_SAMPLE_SIZE}"
        for index, index_range in enumerate(ranges)
    )
    sql = (
        "SELECT s.range_no, s.destination_no, s.key_hash, e.destination, e.more_destinations,"
        f" {clock.age(connection, 'e.recorded_at')} FROM ({sample_sql}) s LEFT JOIN pillarbox_event e ON e.id = s.id"
    )
    age_column = 5  # It is NULL if the event no longer exists.
    rows = [row for row in connection.execute(text(sql)) if row[age_column] is not None]
    rows.sort(key=lambda row: -row[age_column])

    oldest: dict[str, float] = {}
    waiting: dict[str, float] = defaultdict(float)
    keys: dict[str, set[int]] = defaultdict(set)
    for range_no, destination_no, key_hash, first_destination, more_destinations, age in rows:
        name = destination_of(destination_no, first_destination, None, more_destinations).name
        if name not in oldest and len(oldest) >= MAX_DESTINATIONS:
            name = OTHER_DESTINATIONS

        oldest.setdefault(name, max(0.0, float(age)))
        waiting[name] += max(1.0, sizes[ranges[range_no]] / _DESTINATION_SAMPLE_SIZE)
        keys[name].add(key_hash)

    return [
        DestinationBacklog(name=name, waiting=round(waiting[name]), oldest_age=age, keys=len(keys[name]))
        for name, age in oldest.items()
    ]


def oldest_age(connection: Connection, partitions: int) -> float | None:
    """Return the age in seconds of the oldest delivery that is waiting to be published, or None if there is none.

    Only the lowest ID of each partition and state is examined. The age of a scheduled event that is due is measured
    from the time when it was added, not from the time when it became due.
    """
    queries = [f"SELECT MIN(id) AS id FROM pillarbox_ready WHERE partition_no = {no}" for no in range(partitions)]
    queries += [f"SELECT MIN(id) AS id FROM pillarbox_parked WHERE state = '{state}'" for state in ("RETRY", "HELD")]
    lowest_ids = connection.scalars(text(" UNION ALL ".join(queries)))
    row_ids = [row_id for row_id in lowest_ids if row_id is not None]
    if not row_ids:
        return None

    id_list = ",".join(map(str, row_ids))
    age = clock.age(connection, "recorded_at")
    oldest = connection.execute(text(f"SELECT MAX({age}) FROM pillarbox_event WHERE id IN ({id_list})")).scalar_one()
    return None if oldest is None else max(0.0, float(oldest))


# Per-minute statistics


class MinuteStats(NamedTuple):
    """A row of `pillarbox_stats`: the statistics of one destination for one minute. `oldest_age` is in seconds."""

    at: datetime
    destination: str
    waiting: int
    oldest_age: float
    sent: int
    dead: int


def read_stats(connection: Connection, since: datetime) -> list[MinuteStats]:
    """Return the newest rows (at most 10,000), sorted oldest first.

    A minute has no row if no events were published or waiting, or if no relay was running.
    """
    start = outbox_stats.c.period_start
    rows = connection.execute(select(outbox_stats).where(start >= since).order_by(start.desc()).limit(_MAX_STATS_ROWS))
    return [
        MinuteStats(
            at=clock.aware(at),
            destination=destination,
            waiting=waiting,
            oldest_age=oldest_ms / 1000,
            sent=sent,
            dead=dead,
        )
        for at, destination, waiting, oldest_ms, sent, dead in reversed(rows.all())
    ]


def read_known_destinations(connection: Connection) -> list[str]:
    """Return the destinations that accepted events, according to the newest statistics."""
    stats = outbox_stats.c
    newest = select(stats.destination, stats.sent).order_by(stats.period_start.desc()).limit(_MAX_STATS_ROWS).subquery()
    names = connection.scalars(select(newest.c.destination).where(newest.c.sent > 0).distinct())
    return sorted(set(names) - {OTHER_DESTINATIONS})


def record_counts(connection: Connection, sent: Mapping[str, int], dead: Mapping[str, int]) -> None:
    """Add a relay's counts of published deliveries and dead letters, by destination, to the current minute's rows."""
    counts = {name: {"sent": sent.get(name, 0), "dead": dead.get(name, 0)} for name in {*sent, *dead}}
    _upsert_stats(connection, counts)


def record_backlog(connection: Connection) -> None:
    """Record each destination's current backlog. The highest values within a minute are kept."""
    values = {
        backlog.name: {"waiting": backlog.waiting, "oldest_ms": round(backlog.oldest_age * 1000)}
        for backlog in read_destination_backlogs(connection)
    }
    _upsert_stats(connection, values)


def delete_old_stats(connection: Connection) -> None:
    """Delete expired statistics, at most three hours' worth per call."""
    oldest = connection.scalar(select(func.min(outbox_stats.c.period_start)))
    if oldest is not None:
        cutoff = min(clock.read(connection) - _STATS_RETENTION, clock.aware(oldest) + timedelta(hours=3))
        connection.execute(delete(outbox_stats).where(outbox_stats.c.period_start < cutoff))


def _upsert_stats(connection: Connection, values: Mapping[str, Mapping[str, int]]) -> None:
    if not values:
        return

    dialect = dialect_of(connection)
    current = outbox_stats.c
    minute = clock.read(connection).replace(second=0, microsecond=0)
    defaults = {"period_start": minute, "waiting": 0, "oldest_ms": 0, "sent": 0, "dead": 0}
    # Sorting makes all relays lock the rows in the same order.
    rows = [{**defaults, "destination": name, **values[name]} for name in sorted(values)]

    def merge(new: Any) -> dict[str, Any]:
        return {
            "sent": current.sent + new.sent,
            "dead": current.dead + new.dead,
            "waiting": dialect.greatest(current.waiting, new.waiting),
            "oldest_ms": dialect.greatest(current.oldest_ms, new.oldest_ms),
        }

    connection.execute(dialect.upsert(outbox_stats, rows, merge))


def sample_destinations(connection: Connection) -> set[Destination]:
    """Return the destinations of the events that are pruned next, and those in the statistics."""
    columns = outbox_event.c["destination", "routing_key", "more_destinations"]
    oldest = select(*columns).order_by(outbox_event.c.id).limit(_SAMPLED_EVENTS)

    destinations = {Destination(name) for name in read_known_destinations(connection)}
    for name, routing_key, more in connection.execute(oldest):
        destinations.update([Destination(name, routing_key), *(parse_more_destinations(more) or ())])

    return {destination for destination in destinations if not is_task(destination.name)}
