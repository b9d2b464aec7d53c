"""Each database has several INSERT statements. All of them store the same rows, in the order of the events."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import Connection, Engine, select, text

from pillarbox import Event, Exchange, Outbox, Queued
from pillarbox.db.clock import aware
from pillarbox.db.schema import outbox_event, outbox_parked, outbox_ready
from pillarbox.events.partitions import hash_of, partition_of
from tests.support.outbox.shop import on_drivers

pytestmark = pytest.mark.matrix("each_combination")

on_each_dialect = on_drivers("sqlite-pysqlite", "postgres-psycopg", "mysql-pymysql")

PAST = datetime(2020, 1, 2, 3, 4, 5, tzinfo=UTC)
FUTURE = datetime(2100, 1, 2, 3, 4, 5, tzinfo=UTC)

OUTBOX = Outbox(
    routes={"one": "orders", "exchange": Exchange("new orders", "a.b"), "three": ["audit", "orders", "billing"]},
    max_events=2_000,
)
DESTINATIONS = {"one": ["orders"], "exchange": ["new orders"], "three": ["audit", "orders", "billing"]}
STORED_ROUTES = {
    "one": ("orders", None, None),
    "exchange": ("new orders", "a.b", None),
    "three": ("audit", None, '[["orders",null],["billing",null]]'),
}


def make_events(types: Sequence[str], size: int = 1) -> list[Event[Any]]:
    """Return events that are sorted neither by their keys nor by their IDs."""
    return [
        Event(
            b"x" * size,
            id=UUID(int=10_000 - number),
            type=event_type,
            aggregate=("order", str(number)),
            key=f"key-{(2 - number) % 7}",
            content_type="text/plain",
            occurred_at=PAST,
        )
        for number, event_type in enumerate(types)
    ]


def read_deliveries(connection: Connection, table: Any, *columns: str) -> list[tuple[Any, ...]]:
    query = (
        select(outbox_event.c.event_id, table.c["partition_no", "key_hash", "destination_no", *columns])
        .outerjoin_from(table, outbox_event, table.c.id == outbox_event.c.id)
        .order_by(table.c.id, table.c.destination_no)
    )
    return [tuple(row) for row in connection.execute(query)]


def list_expected_deliveries(events: Sequence[Event[Any]], queued: Sequence[Queued]) -> list[tuple[Any, ...]]:
    return [
        (stored.id, partition_of(hash_of(str(event.key))), hash_of(str(event.key)), destination_no)
        for event, stored in zip(events, queued, strict=True)
        for destination_no in range(len(DESTINATIONS[str(event.type)]))
    ]


@on_each_dialect
@pytest.mark.parametrize("available_at", [None, PAST, FUTURE], ids=["immediate", "due", "scheduled"])
@pytest.mark.parametrize("types", ["one", "exchange", "three", "one one one", "one three exchange one"])
def test_each_event_gets_a_row_for_each_of_its_destinations(
    engine: Engine, types: str, available_at: datetime | None
) -> None:
    events = make_events(types.split())
    with engine.connect() as connection:
        queued = OUTBOX.add_all(connection, events, available_at=available_at)

        stored = connection.execute(select(outbox_event).order_by(outbox_event.c.id)).all()
        ready = read_deliveries(connection, outbox_ready)
        parked = read_deliveries(connection, outbox_parked, "state", "attempts", "due_at", "destination_hash")
        connection.rollback()

    for row, event in zip(stored, events, strict=True):
        assert (row.event_type, row.event_key, row.payload) == (event.type, event.key, event.payload)
        assert (row.aggregate_type, row.aggregate_id) == event.aggregate
        assert (row.content_type, aware(row.occurred_at)) == ("text/plain", PAST)
        assert (row.destination, row.routing_key, row.more_destinations) == STORED_ROUTES[row.event_type]

    expected = list_expected_deliveries(events, queued)
    if available_at != FUTURE:
        assert (ready, parked) == (expected, [])
        return

    assert (ready, [row[:4] for row in parked]) == ([], expected)
    assert [(state, attempts, aware(due), name_hash) for *_, state, attempts, due, name_hash in parked] == [
        ("SCHEDULED", 0, FUTURE, hash_of(name)) for event_type in types.split() for name in DESTINATIONS[event_type]
    ]


@on_each_dialect
@pytest.mark.parametrize(("count", "size"), [(1_001, 1), (3, 200_000)], ids=["many events", "large events"])
@pytest.mark.parametrize("available_at", [None, FUTURE], ids=["immediate", "scheduled"])
def test_a_batch_that_needs_several_statements_is_complete_and_in_order(
    engine: Engine, count: int, size: int, available_at: datetime | None
) -> None:
    events = make_events(["one"] * count, size)
    with engine.connect() as connection:
        queued = OUTBOX.add_all(connection, events, available_at=available_at)
        deliveries = read_deliveries(connection, outbox_parked if available_at else outbox_ready)
        connection.rollback()

    assert deliveries == list_expected_deliveries(events, queued)


@on_drivers("mysql-pymysql")
def test_the_row_ids_of_a_batch_may_have_gaps(engine: Engine) -> None:
    events = make_events(["one"] * 3)
    with engine.connect() as connection:
        connection.execute(text("SET auto_increment_increment = 3"))  # as in a Galera cluster
        queued = OUTBOX.add_all(connection, events)
        deliveries = read_deliveries(connection, outbox_ready)
        connection.rollback()

    assert deliveries == list_expected_deliveries(events, queued)


class SafeText(str):
    __slots__ = ()


class FrozenTime(datetime):
    pass


@on_drivers("postgres-psycopg", "postgres-psycopg2")
def test_several_events_keep_line_breaks_quotes_and_values_of_subclasses(engine: Engine) -> None:
    keys = ['a\n"b"\\n', SafeText("null"), "é\u2028😀"]
    events = [Event({}, type="one", key=key, occurred_at=FrozenTime(2020, 1, 2, 3, 4, 5, 6, UTC)) for key in keys]
    with engine.connect() as connection:
        OUTBOX.add_all(connection, events)
        query = select(outbox_event.c.event_key, outbox_event.c.occurred_at).order_by(outbox_event.c.id)
        stored = connection.execute(query).all()
        connection.rollback()

    assert stored == [(key, PAST.replace(microsecond=6)) for key in keys]
