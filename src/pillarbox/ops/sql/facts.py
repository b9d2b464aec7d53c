"""Facts for a diagnosis: who works, what is held, what failed and why. Each reads a bounded number of rows."""

from __future__ import annotations

import re
from collections import defaultdict
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import Connection, DateTime, func, select, text

from pillarbox.db import clock
from pillarbox.db.clock import aware
from pillarbox.db.inspection import has_table
from pillarbox.db.ranges import estimate_log_backlog
from pillarbox.db.schema import inbox_effect, inbox_event, outbox_event, outbox_meta, outbox_partition, outbox_relay
from pillarbox.ops.facts import Failures, HoldFacts, InDoubt, PartitionFacts, RelayFacts, SetAside
from pillarbox.ops.sql.backlog import first_ready, ranges, union
from pillarbox.ops.sql.dead import destination_of

SAMPLE: Final = 1_000
"""Rows of one kind that are looked at, the newest; of holds, in each partition."""

_NUMBERS: Final = re.compile(r"\d[\d,.]*")
CALL: Final = timedelta(minutes=5)  # an effect that began longer ago is not at work any more


def mode(connection: Connection) -> str:
    """How events leave this outbox."""
    return str(connection.scalar(select(outbox_meta.c.mode)))


def relays(connection: Connection) -> list[RelayFacts]:
    """Those that live, and after them those that ended without leaving."""
    owned: dict[str, dict[int, datetime]] = defaultdict(dict)
    for row in connection.execute(select(outbox_partition)):
        owned[row.owner][row.partition_no] = aware(row.leased_until) - timedelta(milliseconds=row.lease_ms)
    return [
        RelayFacts(
            row.relay_id, row.host, row.version, aware(row.started_at), aware(row.alive_until), row.state or "working",
            aware(row.state_since or row.started_at), row.reason or "", sorted(owned[row.relay_id]),
            max(owned[row.relay_id].values(), default=None),
        )
        for row in connection.execute(select(outbox_relay).order_by(outbox_relay.c.alive_until.desc()).limit(200))
    ]  # fmt: skip


def partitions(connection: Connection, now: datetime) -> list[PartitionFacts]:
    """Each with the first row of its range in ``outbox_ready``, or in the log, and since when it has work."""
    heads = first_ready(connection)
    if (waits := estimate_log_backlog(connection)).ids:
        both = f"{heads} UNION ALL SELECT partition_no, id FROM {waits.first(SAMPLE)}"
        heads = f"SELECT partition_no, MIN(id) AS id FROM ({both}) b GROUP BY partition_no"
    sql = text(f"SELECT w.partition_no, w.id, e.recorded_at FROM ({heads}) w LEFT JOIN outbox_event e ON e.id = w.id")
    first = {n: (row, at and aware(at)) for n, row, at in connection.execute(sql.columns(recorded_at=DateTime))}
    for number, due in _overdue(connection).items():
        head, recorded = first.get(number, (None, None))
        first[number] = head, min(due, recorded or due)
    return [
        PartitionFacts(
            row.partition_no, row.owner if aware(row.leased_until) > now else "", aware(row.leased_until), row.crashes,
            row.recovery_max_id, *first.get(row.partition_no, (None, None)), row.in_flight_max_id > 0,
        )
        for row in connection.execute(select(outbox_partition).order_by(outbox_partition.c.partition_no))
    ]  # fmt: skip


def _overdue(connection: Connection) -> dict[int, datetime]:
    """Scheduled events whose time has come. Only a relay makes them ready, so without one they would never be late."""
    sql = text(
        "SELECT partition_no, MIN(due_at) AS due_at FROM (SELECT partition_no, key_hash, destination_hash, due_at FROM outbox_parked"
        f" WHERE state = 'SCHEDULED' ORDER BY due_at LIMIT {SAMPLE}) p WHERE due_at <= {clock.now(connection)}"
        " AND NOT EXISTS (SELECT 1 FROM outbox_hold h WHERE h.partition_no = p.partition_no"
        " AND h.key_hash IN (p.key_hash, -1) AND h.destination_hash = p.destination_hash) GROUP BY partition_no"
    )
    return {number: aware(due) for number, due in connection.execute(sql.columns(due_at=DateTime))}


def holds(connection: Connection) -> list[HoldFacts]:
    """By mode and destination, the oldest first. Those of whole destinations come first in the key."""
    some = union(
        "SELECT mode, destination, since, head_id, SUBSTR(reason, 1, 500) AS reason FROM outbox_hold"
        f" WHERE partition_no = {n} ORDER BY key_hash LIMIT {SAMPLE // 2}"
        for n in range(connection.scalar(select(outbox_meta.c.partitions)) or 1)
    )
    sql = text(
        "SELECT g.mode, g.destination, g.n, g.since, g.reason, e.event_key FROM (SELECT mode,"
        " destination, COUNT(*) AS n,"
        f" MIN(since) AS since, MIN(reason) AS reason, MIN(head_id) AS id FROM ({some}) h GROUP BY mode, destination) g"
        " LEFT JOIN outbox_event e ON e.id = g.id ORDER BY g.since LIMIT 200"
    )
    return [HoldFacts(*row)._replace(since=aware(row.since)) for row in connection.execute(sql.columns(since=DateTime))]


def failures(connection: Connection) -> list[Failures]:
    """Dead letters and retries, the largest group first. Errors that differ in numbers only are one reason."""
    some = union(
        f"SELECT state, id, destination_no, key_hash, attempts, SUBSTR(error, 1, 500) AS error, error_at FROM {one.rows}"
        f" ORDER BY id DESC LIMIT {SAMPLE}"
        for one in ranges(connection)
        if one.state in ("DEAD", "RETRY")
    )
    sql = text(
        "SELECT w.*, e.event_id, e.event_type, e.destination, e.more_destinations, e.recorded_at"
        f" FROM ({some}) w LEFT JOIN outbox_event e ON e.id = w.id"
    )
    groups: dict[tuple[str, ...], list[Any]] = defaultdict(list)
    for row in connection.execute(sql.columns(error_at=DateTime, recorded_at=DateTime)):
        to = destination_of(row.destination_no, row.destination, None, row.more_destinations).name
        outage = row.state == "RETRY" and row.error.startswith(("destination-outage", "every event is refused"))
        if outage or row.attempts or row.state == "DEAD":
            groups["OUTAGE" if outage else row.state, to, row.event_type or "", _NUMBERS.sub("", row.error)].append(row)
    found = []
    for (state, to, event_type, _), rows in groups.items():
        since = min(row.error_at if state == "DEAD" else row.recorded_at or row.error_at for row in rows)
        one, keys = rows[0], len({row.key_hash for row in rows})
        found.append(Failures(state, to, event_type, one.error, len(rows), keys, aware(since), one.event_id))
    return sorted(found, key=lambda one: -one.events)


def written(connection: Connection, now: datetime) -> float:
    """Events a second in the last ten seconds, or in as much of them as the newest 10,000 took."""
    newest = select(outbox_event.c.recorded_at).order_by(outbox_event.c.id.desc()).limit(10 * SAMPLE).subquery()
    recent = select(func.count(), func.min(newest.c.recorded_at)).where(
        newest.c.recorded_at > now - timedelta(seconds=10)
    )
    count, first = connection.execute(recent).one()
    return float(count / (10.0 if count < 10 * SAMPLE else max(0.1, (now - aware(first)).total_seconds())))


def consumers(connection: Connection, within: float | None) -> tuple[list[SetAside], list[InDoubt]]:
    """What the consumers of this database gave up (``within`` so many seconds), and their effects in doubt."""
    if not has_table(connection, inbox_effect.name):
        return [], []
    c, now = inbox_effect.c, clock.read(connection)
    aside: dict[tuple[str, str], list[Any]] = defaultdict(list)
    for row in set_aside(connection, now, within):
        aside[row.consumer, row.answer].append(row)
    doubts: dict[str, list[datetime]] = defaultdict(list)
    for query in (_newest("unknown"), _newest("started", c.started_at < now - CALL)):
        for row in connection.execute(query):
            doubts[row.consumer].append(aware(row.started_at))
    return (
        [SetAside(*place, len(rows), aware(rows[0].started_at), rows[-1].error) for place, rows in aside.items()],
        [InDoubt(name, len(begun), min(begun)) for name, begun in doubts.items()],
    )


def set_aside(connection: Connection, now: datetime, within: float | None) -> list[Any]:
    """Rows of what was given up and not applied since, the oldest first; ``answer`` is the source."""
    young = [] if within is None else [inbox_effect.c.started_at > now - timedelta(seconds=within)]
    dead, mark = _newest("dead", *young).subquery(), inbox_event.c
    marks = dead.outerjoin(inbox_event, (mark.consumer == dead.c.consumer) & (mark.event_id == dead.c.event_id))
    return [
        *connection.execute(select(dead).select_from(marks).where(mark.event_id.is_(None)).order_by(dead.c.started_at))
    ]


def _newest(state: str, *conditions: Any) -> Any:
    c = inbox_effect.c
    columns = c.consumer, c.event_id, c.answer, c.started_at, func.substr(c.error, 1, 500).label("error")
    return select(*columns).where(c.state == state, *conditions).order_by(c.started_at.desc()).limit(SAMPLE)
