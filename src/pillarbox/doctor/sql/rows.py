"""What stands in our own tables: the newest rows, or a count that stops early."""

from __future__ import annotations

import json
from collections import Counter
from typing import Final, NamedTuple

from sqlalchemy import Connection, text

from pillarbox.db import clock
from pillarbox.events.destination import Destination

SAMPLE: Final = 1_000
"""Rows that one question looks at, at most."""

MOST_CONSUMERS: Final = 20


def mode(connection: Connection) -> str:
    """How events leave this outbox."""
    return str(connection.scalar(text("SELECT mode FROM outbox_meta WHERE singleton = 1")))


def destinations(connection: Connection) -> list[Destination]:
    """Those of the newest events, the busiest first."""
    sql = f"SELECT destination, routing_key, more_destinations FROM outbox_event ORDER BY id DESC LIMIT {SAMPLE}"
    found = Counter(
        Destination(*one)
        for name, key, more in connection.execute(text(sql))
        for one in [(name, key), *json.loads(more or "[]")]
    )
    return [one for one, _ in found.most_common()]


def positions(connection: Connection) -> tuple[int, int]:
    """Of the newest receipts: how many there are, and how many name an offset of the broker."""
    newest = f"SELECT broker_offset FROM outbox_receipt ORDER BY id DESC LIMIT {SAMPLE}"
    receipts, placed = connection.execute(text(f"SELECT COUNT(*), COUNT(broker_offset) FROM ({newest}) r")).one()
    return receipts, placed


def sent_within(connection: Connection, seconds: int, most: int) -> int:
    """How many of the ``most`` newest receipts are younger than that."""
    newest = f"SELECT sent_at FROM outbox_receipt ORDER BY id DESC LIMIT {most:d}"
    since = clock.after(connection, str(-seconds))
    return int(connection.scalar(text(f"SELECT COUNT(*) FROM ({newest}) r WHERE sent_at > {since}")))


def oldest_receipt(connection: Connection) -> float | None:
    """Its age in seconds; without those that a pruner leaves: the newest event, and events with a parked delivery."""
    sql = (
        f"SELECT MAX({clock.age(connection, 'sent_at')})"
        f" FROM (SELECT id, sent_at FROM outbox_receipt ORDER BY id LIMIT {SAMPLE}) r"
        " WHERE r.id < (SELECT MAX(id) FROM outbox_event) AND (SELECT COUNT(*) FROM outbox_parked p"
        " WHERE p.state IN ('DEAD', 'DISCARDED', 'HELD', 'RETRY') AND p.id = r.id) = 0"
    )
    range_column = (
        f"SELECT {clock.age(connection, 'sent_at')} FROM (SELECT * FROM outbox_range ORDER BY last_id LIMIT 1) r"
        " WHERE (SELECT MIN(id) FROM outbox_event WHERE id BETWEEN r.first_id AND r.last_id)"
        " < (SELECT MAX(id) FROM outbox_event)"
    )
    ages = [connection.scalar(text(one)) for one in (sql, range_column)]
    return max((max(0.0, float(one)) for one in ages if one is not None), default=None)


def dead_letters(connection: Connection) -> int:
    """How many, up to :data:`SAMPLE`."""
    some = f"SELECT id FROM outbox_parked WHERE state = 'DEAD' LIMIT {SAMPLE}"
    return int(connection.scalar(text(f"SELECT COUNT(*) FROM ({some}) d")))


def writers_ahead(connection: Connection) -> float | None:
    """By how many seconds one of the newest events occurred after it was recorded, at most."""
    newest = f"SELECT occurred_at, recorded_at FROM outbox_event ORDER BY id DESC LIMIT {SAMPLE}"
    ahead = f"{clock.age(connection, 'recorded_at')} - {clock.age(connection, 'occurred_at')}"
    found = connection.scalar(text(f"SELECT MAX({ahead}) FROM ({newest}) e"))
    return None if found is None else float(found)


def relays(connection: Connection) -> dict[str, str]:
    """Those that live, with their versions."""
    sql = f"SELECT relay_id, version FROM outbox_relay WHERE alive_until > {clock.now(connection)} LIMIT {SAMPLE}"
    return {row.relay_id: row.version for row in connection.execute(text(sql))}


class Partition(NamedTuple):
    """``leased``: it has an owner whose lease runs."""

    number: int
    leased: bool
    crashes: int


def partitions(connection: Connection) -> list[Partition]:
    """All of them."""
    sql = f"SELECT partition_no, owner <> '' AND leased_until > {clock.now(connection)}, crashes FROM outbox_partition"
    return sorted(Partition(number, bool(leased), crashes) for number, leased, crashes in connection.execute(text(sql)))


def consumers(connection: Connection) -> dict[str, float]:
    """The first consumers of the inbox, with the age in seconds of the mark with the highest event id.

    Event ids begin with their time. One step in the primary key for each consumer.
    """
    found: dict[str, float] = {}
    following = text("SELECT MIN(consumer) FROM inbox_event WHERE consumer > :name")
    newest = text(
        f"SELECT {clock.age(connection, 'applied_at')} FROM inbox_event WHERE consumer = :name"
        " ORDER BY event_id DESC LIMIT 1"
    )
    name = ""
    while len(found) < MOST_CONSUMERS and (name := connection.scalar(following, {"name": name})) is not None:
        if (seconds := connection.scalar(newest, {"name": name})) is not None:  # else pruned just now
            found[name] = max(0.0, float(seconds))
    return found
