"""Add rows to Pillarbox's tables, make them older, and read what pruning has left."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import Column, Engine, insert, select, update

from pillarbox import Event, Outbox, install
from pillarbox.db.connections.engines import create_own_engine
from pillarbox.db.schema import inbox_event


def open_database(url: str) -> Iterator[Engine]:
    install(engine := create_own_engine(url))
    yield engine
    engine.dispose()


def days_ago(days: float) -> datetime:
    return datetime.now(UTC) - timedelta(days=days)


def add_records(engine: Engine, days_by_id: dict[str, int], consumer: str = "stock") -> None:
    rows = [{"consumer": consumer, "event_id": name, "applied_at": days_ago(days)} for name, days in days_by_id.items()]
    with engine.begin() as connection:
        connection.execute(insert(inbox_event), rows)


def set_age(engine: Engine, days: float, *columns: Column[Any]) -> None:
    with engine.begin() as connection:
        for column in columns:
            connection.execute(update(column.table).values({column: days_ago(days)}))


def read(engine: Engine, column: Column[Any] = inbox_event.c.event_id) -> set[Any]:
    with engine.connect() as connection:
        return set(connection.scalars(select(column)))


def add_event(engine: Engine, prefix: str = "") -> str:
    with engine.begin() as connection:
        return str(Outbox(table_prefix=prefix).add(connection, Event({}, type="order.placed"), to="orders").id)
