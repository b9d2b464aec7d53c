"""A sample application for the tests: an orders table next to the outbox, on any server and driver."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, Integer, String, create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.pool import NullPool

from pillarbox.db.connections.sqlite import sqlite_engine, use_explicit_begin
from pillarbox.db.migrations.install import install
from pillarbox.events.event import Event


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    __table_args__ = {"mysql_engine": "InnoDB"}  # noqa: RUF012

    id: Mapped[int] = mapped_column(Integer, primary_key=True, autoincrement=True)
    name: Mapped[str] = mapped_column(String(50))


SYNC = {
    "sqlite-pysqlite": ("sqlite", "sqlite+pysqlite"),
    "postgres-psycopg": ("postgres", "postgresql+psycopg"),
    "postgres-psycopg2": ("postgres", "postgresql+psycopg2"),
    "mysql-pymysql": ("mysql", "mysql+pymysql"),
    "mysql-mysqldb": ("mysql", "mysql+mysqldb"),
    "mysql57-pymysql": ("mysql57", "mysql+pymysql"),
    "mariadb-pymysql": ("mariadb", "mariadb+pymysql"),
    "mariadb102-pymysql": ("mariadb102", "mysql+pymysql"),
}
ASYNC = {
    "sqlite-aiosqlite": ("sqlite", "sqlite+aiosqlite"),
    "postgres-asyncpg": ("postgres", "postgresql+asyncpg"),
    "postgres-psycopg": ("postgres", "postgresql+psycopg"),
    "mysql-aiomysql": ("mysql", "mysql+aiomysql"),
    "mysql-asyncmy": ("mysql", "mysql+asyncmy"),
    "mariadb102-aiomysql": ("mariadb102", "mysql+aiomysql"),
}


def on_drivers(*names: str, fixture: str = "engine") -> pytest.MarkDecorator:
    """Run the test with these drivers only."""
    drivers = SYNC if fixture == "engine" else ASYNC
    return pytest.mark.parametrize(fixture, parameters({name: drivers[name] for name in names}), indirect=True)


def parameters(drivers: dict[str, tuple[str, str]]) -> list[Any]:
    return [
        pytest.param(name, marks=() if server == "sqlite" else pytest.mark.services)
        for name, (server, _) in drivers.items()
    ]


_numbers = itertools.count(1)


def unique_order_name() -> str:
    """Return an order name, also used as the aggregate ID, that no other test in this process uses."""
    return f"order-{next(_numbers)}"


def order_created(name: str, **options: Any) -> Event[Any]:
    return Event({"order": name}, type="order.created", aggregate=("order", name), **options)


def with_driver(url: str, drivername: str) -> str:
    return make_url(url).set(drivername=drivername).render_as_string(hide_password=False)


def open_engine(url: str, **options: Any) -> Engine:
    return sqlite_engine(url) if url.startswith("sqlite") and not options else create_engine(url, **options)


def open_async_engine(url: str) -> AsyncEngine:
    """Create an engine without a pool, because each test has its own event loop."""
    engine = create_async_engine(url, poolclass=NullPool)
    if url.startswith("sqlite"):
        use_explicit_begin(engine.sync_engine)
    return engine


@contextmanager
def installed(url: str) -> Iterator[Engine]:
    engine = open_engine(url)
    install(engine)
    Base.metadata.create_all(engine)
    try:
        yield engine
    finally:
        engine.dispose()


def count_orders(engine: Engine, name: str) -> int:
    """Return the number of committed orders with this name."""
    return _count(engine, "SELECT count(*) FROM orders WHERE name = :name", name)


def count_events(engine: Engine, name: str) -> int:
    """Return the number of committed events for this order, and check that each has a ready row."""
    written = _count(engine, "SELECT count(*) FROM pillarbox_event WHERE aggregate_id = :name", name)
    ready = _count(
        engine,
        "SELECT count(*) FROM pillarbox_event e JOIN pillarbox_ready r ON r.id = e.id WHERE e.aggregate_id = :name",
        name,
    )
    assert written == ready
    return written


def _count(engine: Engine, sql: str, name: str) -> int:
    with engine.connect().execution_options(pillarbox_begin="DEFERRED") as connection:
        return int(connection.execute(text(sql), {"name": name}).scalar_one())


def insert_order(connection: Connection, name: str) -> None:
    connection.execute(text("INSERT INTO orders (name) VALUES (:name)"), {"name": name})
